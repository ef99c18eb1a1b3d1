//! Owns the settings of a live mount: a directory that host and guest both use. It must not look at the directory.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::fixture::{self, FixtureSpec};
use crate::base::error::{Error, Result};

/// The most live mounts of a VM. They are the functions of one PCI device.
const MOUNTS_MAX: usize = 8;

/// A directory of the host that a guest has [mounted](crate::VmBuilder::mount).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LiveMount {
    /// The absolute path on the host.
    pub host: PathBuf,
    /// The absolute path in the guest.
    pub guest: String,
    /// Whether the guest is kept from changing anything.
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
        let message = format!("{} mounts are too many: at most {MOUNTS_MAX} fit", mounts.len());
        return Err(Error::refused(message, "mount a directory that has several of them"));
    }
    let mut taken: Vec<&String> = fixtures.iter().map(|fixture| &fixture.guest).collect();
    for LiveMount { host, guest, .. } in mounts {
        fixture::check_host("mount", host)?;
        fixture::check_guest("mount", guest)?;
        if taken.contains(&guest) {
            let message = format!("two directories would be at {guest:?} in the guest");
            return Err(Error::refused(message, "give each a path of its own"));
        }
        taken.push(guest);
    }
    Ok(())
}
