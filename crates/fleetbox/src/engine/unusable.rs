//! Owns the list of what is stored but cannot be used. It must not change anything.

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

pub(super) fn all(paths: &Paths) -> Result<Vec<UnusableEntry>> {
    let mut found = Vec::new();
    for name in record::clusters(paths)? {
        let cluster = paths.cluster(&name);
        for error in record::members(&cluster)?.into_iter().filter_map(Result::err) {
            let vm = Name::new(error.vm_name().unwrap_or_default())?;
            let vm = UnusableEntry::new(
                UnusableKind::Vm,
                vm.to_string(),
                cluster.member(&vm).dir(),
                error,
            );
            found.push(UnusableEntry { cluster: Some(name.to_string()), ..vm });
        }
    }
    for (dir, kind) in
        [(paths.snapshots(), UnusableKind::Snapshot), (paths.goldens(), UnusableKind::Golden)]
    {
        for name in optional::subdirectories(&dir)? {
            let saved = SnapshotPaths::at(dir.join(&name));
            if let Err(error) = snapshot::read(&saved, kind == UnusableKind::Golden) {
                let last_used = snapshot::last_used(&saved);
                found.push(UnusableEntry {
                    last_used,
                    ..UnusableEntry::new(kind, name, saved.dir(), error)
                });
            }
        }
    }
    for image in images::all_unusable(paths) {
        let name = without_credentials(&image.reference).into_owned();
        let unusable = UnusableEntry::new(UnusableKind::Image, name, &image.record, image.error);
        found.push(UnusableEntry { alias: image.alias, disk_bytes: image.disk_bytes, ..unusable });
    }
    Ok(found)
}
