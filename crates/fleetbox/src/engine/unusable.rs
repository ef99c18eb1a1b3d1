//! Lists the stored VMs, snapshots and images that cannot be used, for example because their records are damaged or
//! come from a newer release. Nothing here changes any state.

use std::collections::HashSet;
use std::path::Path;
use std::time::SystemTime;

use super::answer::{UnusableEntry, UnusableKind};
use crate::base::error::{Error, Result};
use crate::base::untrusted::credentials::without_credentials;
use crate::engine::{images, snapshot};
use crate::model::spec::Name;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::{optional, record};

impl UnusableEntry {
    /// Describes the object at `path`. Its size and time of last use are best-effort, and callers may override them.
    fn new(kind: UnusableKind, name: String, path: &Path, error: Error) -> Self {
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
}

/// Lists all unusable objects, each with the error that reading it produced.
pub(super) fn all(paths: &Paths) -> Result<Vec<UnusableEntry>> {
    let mut found = Vec::new();

    for cluster_name in record::clusters(paths)? {
        let cluster = paths.cluster(&cluster_name);
        for error in record::members(&cluster)?.into_iter().filter_map(Result::err) {
            let vm = Name::new(error.vm_name().unwrap_or_default())?;
            let member = cluster.member(&vm);
            let entry = UnusableEntry::new(UnusableKind::Vm, vm.to_string(), member.dir(), error);
            found.push(UnusableEntry { cluster: Some(cluster_name.to_string()), ..entry });
        }
    }

    let snapshot_dirs =
        [(paths.snapshots(), UnusableKind::Snapshot), (paths.goldens(), UnusableKind::Golden)];
    for (dir, kind) in snapshot_dirs {
        for name in optional::subdirectories(&dir)? {
            let saved = SnapshotPaths::at(dir.join(&name));
            // A golden snapshot, the cached first boot of a VM, also fails here if its image or VMM has changed.
            if let Err(error) = snapshot::read(&saved, kind == UnusableKind::Golden) {
                let last_used = snapshot::last_used(&saved);
                let entry = UnusableEntry::new(kind, name, saved.dir(), error);
                found.push(UnusableEntry { last_used, ..entry });
            }
        }
    }

    for image in images::all_unusable(paths) {
        // The reference may be a URL that contains a password. `name` is only for display, and `alias` is what selects
        // this image for removal.
        let name = without_credentials(&image.reference).into_owned();
        let entry = UnusableEntry::new(UnusableKind::Image, name, &image.record, image.error);
        found.push(UnusableEntry { alias: image.alias, disk_bytes: image.disk_bytes, ..entry });
    }
    Ok(found)
}
