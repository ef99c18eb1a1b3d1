//! Owns [`Unusable`]: the list of what is stored but cannot be used, and its removal without a record. It must not change
//! anything by itself.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::base::error::{Error, Result};
use crate::base::untrusted::credentials::without_credentials;
use crate::control::client::Client;
use crate::engine::{images, launch, snapshot};
use crate::model::spec::Name;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::{optional, record};

/// What an [`Unusable`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum UnusableKind {
    /// A VM.
    Vm,
    /// A snapshot that has a name.
    Snapshot,
    /// A golden machine. It is a cache: a warm start makes another one.
    Golden,
    /// A cached or derived image.
    Image,
}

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
}

impl Unusable {
    fn at(kind: UnusableKind, name: String, path: &Path, error: Error) -> Self {
        let modified = path.metadata().and_then(|metadata| metadata.modified());
        Self {
            kind,
            alias: name.clone(),
            name,
            cluster: None,
            path: path.to_owned(),
            disk_bytes: snapshot::disk_bytes(path, &mut HashSet::new()).unwrap_or_default(),
            last_used: modified.unwrap_or(SystemTime::UNIX_EPOCH),
            error,
        }
    }

    /// Deletes it. A VM that runs is ended first.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a VM runs on the snapshot, or if something is based on the image.
    pub async fn remove(&self) -> Result<()> {
        match self.kind {
            UnusableKind::Vm => {
                let cluster = Name::new(self.cluster.as_deref().unwrap_or_default())?;
                let cluster = Paths::from_env()?.cluster(&cluster);
                launch::destroy(&cluster, &Client::new(cluster.socket()), &Name::new(&self.alias)?)
                    .await
            }
            UnusableKind::Snapshot | UnusableKind::Golden => {
                snapshot::remove(&SnapshotPaths::at(self.path.clone()))
            }
            UnusableKind::Image => images::remove(&self.alias, false).await.map(drop),
        }
    }
}

/// Lists what is stored in the state root but cannot be used.
///
/// # Errors
/// If the state root cannot be read.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for found in fleetbox::unusable()? {
///     println!("{}: {}", found.name, found.error);
///     if found.kind == fleetbox::UnusableKind::Golden {
///         found.remove().await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub fn unusable() -> Result<Vec<Unusable>> {
    let (paths, mut found) = (Paths::from_env()?, Vec::new());
    for name in record::clusters(&paths)? {
        let cluster = paths.cluster(&name);
        for error in record::members(&cluster)?.into_iter().filter_map(Result::err) {
            let vm = Name::new(error.vm_name().unwrap_or_default())?;
            let vm =
                Unusable::at(UnusableKind::Vm, vm.to_string(), cluster.member(&vm).dir(), error);
            found.push(Unusable { cluster: Some(name.to_string()), ..vm });
        }
    }
    for (dir, kind) in
        [(paths.snapshots(), UnusableKind::Snapshot), (paths.goldens(), UnusableKind::Golden)]
    {
        for name in optional::subdirectories(&dir)? {
            let saved = SnapshotPaths::at(dir.join(&name));
            if let Err(error) = snapshot::read(&saved, kind == UnusableKind::Golden) {
                let last_used = snapshot::last_used(&saved);
                found.push(Unusable { last_used, ..Unusable::at(kind, name, saved.dir(), error) });
            }
        }
    }
    for image in images::all_unusable(&paths) {
        let name = without_credentials(&image.reference).into_owned();
        let unusable = Unusable::at(UnusableKind::Image, name, &image.record, image.error);
        found.push(Unusable { alias: image.alias, disk_bytes: image.disk_bytes, ..unusable });
    }
    Ok(found)
}
