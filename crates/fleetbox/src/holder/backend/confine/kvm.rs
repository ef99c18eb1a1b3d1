//! Decides how a VMM gets access to `/dev/kvm` when fleetbox runs as root and the VMM runs as an unprivileged user.
//!
//! That user usually may not open the host's device, and fleetbox never changes the device's owner or mode.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::sys::linux::confine::{self, DeviceNode};

pub(super) const PATH: &str = "/dev/kvm";

const OTHERS_READ_WRITE: u32 = 0o006;
const GROUP_READ_WRITE: u32 = 0o060;

/// The ways to reach the device, in order of preference. Each gives the VMM more rights than the one before: a node
/// only opens this device, whereas a group may open other files too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvmAccess {
    /// Nothing needs to be done: everybody may open the host's device, or the VMM does not use it.
    Open,
    /// The VMM's private root directory gets a new node with this device number, which belongs to the VMM's user.
    OwnNode(u64),
    /// The VMM joins the device's group, which has this ID.
    Group(u32),
    /// Only root may open the device, and root cannot create nodes here. The VMM stays root, without any capability.
    AsRoot,
}

impl KvmAccess {
    /// Returns the first way that works on this host.
    pub(super) fn detect() -> Self {
        // Without a device, there is nothing to arrange.
        let Ok(device) = Path::new(PATH).metadata() else { return Self::Open };
        if device.mode() & OTHERS_READ_WRITE == OTHERS_READ_WRITE {
            return Self::Open;
        }

        // Even root may be forbidden to create device nodes, so find out by trying.
        let trial_node = DeviceNode { at: c"/kvm".into(), number: device.rdev(), uid: 0 };
        if confine::can_make_device(trial_node) {
            Self::OwnNode(device.rdev())
        } else if device.mode() & GROUP_READ_WRITE == GROUP_READ_WRITE {
            Self::Group(device.gid())
        } else {
            Self::AsRoot
        }
    }
}
