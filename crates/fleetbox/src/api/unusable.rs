//! Owns [`Unusable`].

use std::path::PathBuf;
use std::time::SystemTime;

use crate::base::error::{Error, Result};
use crate::engine::Engine;
use crate::engine::answer::{UnusableEntry, UnusableKind};
use crate::model::file_name::FileWord;
use crate::model::record::VmId;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;

/// Something in the state root whose record is damaged, has an unknown field or is of a newer release; or a golden machine
/// that no warm start can use any more. Except for a golden machine, it and all that it may need stay until it is
/// [removed](Unusable::remove).
#[derive(Debug)]
#[non_exhaustive]
pub struct Unusable {
    /// What it is.
    pub kind: UnusableKind,
    /// Its name.
    pub name: String,
    /// The cluster of a VM.
    pub cluster: Option<String>,
    /// Its directory, or the record of an image.
    pub path: PathBuf,
    /// The space that it takes on the host's disk, in bytes.
    pub disk_bytes: u64,
    /// When it was last used or changed.
    pub last_used: SystemTime,
    /// Why it cannot be used.
    pub error: Error,
    /// The name by which only it is removed.
    alias: String,
    engine: Engine,
}

impl Unusable {
    pub(super) fn of(engine: Engine, entry: UnusableEntry) -> Self {
        let UnusableEntry { kind, name, cluster, path, disk_bytes, last_used, error, alias } =
            entry;
        Self { kind, name, cluster, path, disk_bytes, last_used, error, alias, engine }
    }

    /// The remote host or pod that stores it; `None` for this host.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        self.engine.host_name()
    }

    /// Deletes it. A VM that runs is ended first.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a VM runs on the snapshot, or if something is based on the image.
    pub async fn remove(&self) -> Result<()> {
        let (alias, golden) = (self.alias.clone(), self.kind == UnusableKind::Golden);
        match self.kind {
            UnusableKind::Vm => {
                let cluster = Name::new(self.cluster.as_deref().unwrap_or_default())?;
                self.engine.destroy(VmId { cluster, name: Name::new(&alias)? }).await
            }
            UnusableKind::Snapshot | UnusableKind::Golden => {
                self.engine.remove_snapshot(SnapshotId { name: FileWord(alias), golden }).await
            }
            UnusableKind::Image => self.engine.remove_image(alias, false).await.map(drop),
        }
    }
}
