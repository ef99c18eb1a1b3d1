//! Owns how a VMM of root, which runs as another user, gets to open `/dev/kvm`. It must not change the host's device.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::sys::linux::confine::{self, DeviceNode};

pub(super) const PATH: &str = "/dev/kvm";

/// The way to the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvmAccess {
    /// Everybody may open the host's device, or the VMM needs none.
    Open,
    /// The VMM's root directory has a node of its own with this device number, which its user may open.
    OwnNode(u64),
    /// The VMM is in the device's group.
    Group(u32),
    /// Only root may open the device, and cannot make nodes. The VMM stays root, without any capability.
    AsRoot,
}

impl KvmAccess {
    pub(super) fn detect() -> Self {
        let Ok(device) = Path::new(PATH).metadata() else { return Self::Open };
        let can_make = || {
            confine::can_make_device(DeviceNode {
                at: c"/kvm".into(),
                number: device.rdev(),
                uid: 0,
            })
        };
        if device.mode() & 0o006 == 0o006 {
            Self::Open
        } else if can_make() {
            Self::OwnNode(device.rdev())
        } else if device.mode() & 0o060 == 0o060 {
            Self::Group(device.gid())
        } else {
            Self::AsRoot
        }
    }
}
