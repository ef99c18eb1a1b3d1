//! Defines and validates live mounts: host directories that a guest shares with the host while it runs.
//!
//! A *fixture*, in contrast, is a read-only copy of a directory. The checks here only examine the paths, and never the
//! directory itself.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::fixture::{self, FixtureSpec};
use crate::base::error::{Error, Result};

/// The maximum number of live mounts per VM. Each is a function of the same PCI device, which can have eight.
const MOUNTS_MAX: usize = 8;

/// A host directory that is [mounted](crate::VmBuilder::mount) live in a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LiveMount {
    /// The absolute path on the host.
    pub host: PathBuf,
    /// The absolute path in the guest.
    pub guest: String,
    /// Whether the mount is read-only for the guest.
    pub read_only: bool,
}

impl LiveMount {
    /// Returns the tag by which the guest finds this mount. `index` is its position among the VM's mounts. The guest's
    /// `mount.py` parses the tag.
    pub(crate) fn tag(&self, index: usize) -> String {
        let access = if self.read_only { "ro" } else { "rw" };
        format!("live-{index}-{access}")
    }
}

/// Validates the number and the paths of a VM's mounts. A mount may not share its guest path with another mount or a
/// fixture.
pub(super) fn check(mounts: &[LiveMount], fixtures: &[FixtureSpec]) -> Result<()> {
    if mounts.len() > MOUNTS_MAX {
        let message = format!("too many mounts: {} (the maximum is {MOUNTS_MAX})", mounts.len());
        return Err(Error::refused(
            message,
            "mount a parent directory that contains several of them",
        ));
    }
    let mut used_paths: Vec<&String> = fixtures.iter().map(|fixture| &fixture.guest).collect();
    for LiveMount { host, guest, .. } in mounts {
        fixture::check_host_path("mount", host)?;
        fixture::check_guest_path("mount", guest)?;
        if used_paths.contains(&guest) {
            let message = format!("two directories would be mounted at {guest:?} in the guest");
            return Err(Error::refused(message, "give each one a different guest path"));
        }
        used_paths.push(guest);
    }
    Ok(())
}
