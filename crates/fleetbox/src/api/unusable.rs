//! [`Unusable`], the handle to a VM, snapshot or image that is stored but cannot be used, usually because its record is
//! unreadable.
//!
//! The ordinary handles need a readable record, so this one exists to list and remove such items.
//!
//! A *golden* snapshot is the cached result of a first boot, which a *warm start* restores instead of booting.

use std::path::PathBuf;
use std::time::SystemTime;

use crate::base::error::{Error, Result};
use crate::engine::Engine;
use crate::engine::answer::{UnusableEntry, UnusableKind};
use crate::model::file_name::SafeFileName;
use crate::model::record::VmId;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;

/// An item in the state directory that cannot be used.
///
/// Either its record is corrupt, contains an unknown field or comes from a newer release, or it is a golden snapshot
/// that no warm start can use any more. Except for golden snapshots, the item and everything it may depend on are kept
/// until you [remove](Unusable::remove) it.
///
/// ```no_run
/// # fn example() -> fleetbox::Result<()> {
/// for item in fleetbox::unusable()? {
///     println!("{}: {}", item.name, item.error);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct Unusable {
    /// The kind of item.
    pub kind: UnusableKind,
    /// Its name.
    pub name: String,
    /// Its cluster, if the item is a VM.
    pub cluster: Option<String>,
    /// Its directory or, for an image, its record file.
    pub path: PathBuf,
    /// Its disk usage on the host, in bytes.
    pub disk_bytes: u64,
    /// When it was last used or changed.
    pub last_used: SystemTime,
    /// Why it cannot be used.
    pub error: Error,
    /// The name that selects exactly this item for removal. It differs from `name` only for an image, where `name` is
    /// the reference that the user knows, and this one is derived from the image's file names.
    alias: String,
    engine: Engine,
}

impl Unusable {
    pub(super) fn from_entry(engine: Engine, entry: UnusableEntry) -> Self {
        let UnusableEntry { kind, name, cluster, path, disk_bytes, last_used, error, alias } =
            entry;
        Self { kind, name, cluster, path, disk_bytes, last_used, error, alias, engine }
    }

    /// The remote host or pod that stores it; `None` for this host.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        self.engine.host_name()
    }

    /// Deletes the item. A running VM is killed first.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a running VM is using the snapshot, or if something
    /// depends on the image.
    pub async fn remove(&self) -> Result<()> {
        let alias = self.alias.clone();
        match self.kind {
            UnusableKind::Vm => {
                let cluster = Name::new(self.cluster.as_deref().unwrap_or_default())?;
                self.engine.destroy(VmId { cluster, name: Name::new(&alias)? }).await
            }
            UnusableKind::Snapshot | UnusableKind::Golden => {
                let golden = self.kind == UnusableKind::Golden;
                self.engine.remove_snapshot(SnapshotId { name: SafeFileName(alias), golden }).await
            }
            // `false` means without force, so an image that is still in use is not removed.
            UnusableKind::Image => self.engine.remove_image(alias, false).await.map(drop),
        }
    }
}
