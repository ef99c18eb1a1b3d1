//! Owns the settings of a live mount: a directory that host and guest both use. It must not look at the directory.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::fixture::{self, FixtureSpec};
use crate::base::error::{Error, Result};

/// The most live mounts of a VM. They are the functions of one PCI device.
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
    /// The name by which the guest finds this mount, which has that place among those of its VM. `mount.py` reads it.
    pub(crate) fn tag(&self, place: usize) -> String {
        format!("live-{place}-{}", if self.read_only { "ro" } else { "rw" })
    }
}

/// Refuses mounts that no guest with these fixtures can have.
pub(super) fn check(mounts: &[LiveMount], fixtures: &[FixtureSpec]) -> Result<()> {
    if mounts.len() > MOUNTS_MAX {
        let message = format!("too many mounts: {} (the maximum is {MOUNTS_MAX})", mounts.len());
        return Err(Error::refused(
            message,
            "mount a parent directory that contains several of them",
        ));
    }
    let mut taken: Vec<&String> = fixtures.iter().map(|fixture| &fixture.guest).collect();
    for LiveMount { host, guest, .. } in mounts {
        fixture::check_host_path("mount", host)?;
        fixture::check_guest_path("mount", guest)?;
        if taken.contains(&guest) {
            let message = format!("two directories would be mounted at {guest:?} in the guest");
            return Err(Error::refused(message, "give each one a different guest path"));
        }
        taken.push(guest);
    }
    Ok(())
}
