//! Owns what searches keep in a state directory: a snapshot each, with the recording and the finding of a crash test. Without a
//! finding the snapshot goes with its search, even if that is killed.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::answer::FileRecording;
use super::snapshot;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::Client;
use crate::disk::write_log;
use crate::model::crash::{FindingRecord, recording_bytes};
use crate::model::spec::Name;
use crate::store::format::Format;
use crate::store::lock::{self, Lock};
use crate::store::optional;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::sys::nofollow;

/// So many findings stay: those that were used last.
const FINDINGS_KEPT: usize = 10;
const FORMAT: Format = Format {
    field: "format",
    newest: FindingRecord::FORMAT,
    kind: ErrorKind::SnapshotUnusable,
    upgrade: |_, _| (),
};

/// Makes the snapshot of this name one that goes after the lock.
pub(super) fn claim(paths: &Paths, name: &Name) -> Result<Lock> {
    sweep(paths)?;
    lock::lock_briefly(&paths.searches().join(name))
}

pub(super) fn sweep(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut ended = Vec::new();
    for entry in optional::entries(&paths.searches())? {
        let saved = SnapshotPaths::at(paths.snapshots().join(entry.file_name()));
        ended.extend(lock::try_lock(&entry.path())?.map(|lock| (saved, entry.path(), lock)));
    }
    ended.sort_by_cached_key(|(saved, ..)| {
        std::cmp::Reverse((saved.finding().exists(), snapshot::last_used(saved)))
    });
    let mut removed = Vec::new();
    for (place, (saved, claim, _lock)) in ended.into_iter().enumerate() {
        if place < FINDINGS_KEPT && saved.finding().exists() {
            continue;
        }
        if saved.dir().exists() {
            match snapshot::remove(&saved) {
                Err(e) if e.kind() == ErrorKind::Conflict => continue,
                gone => gone?,
            }
            removed.push(saved.dir().to_owned());
        }
        optional::remove_file(&claim)?;
    }
    Ok(removed)
}

impl FileRecording {
    pub(super) async fn begin(
        client: Client,
        (vm, disk): (&Name, &str),
        path: &Path,
        limit_mib: u32,
    ) -> Result<Self> {
        let bytes_max = recording_bytes(limit_mib)?;
        let file = nofollow::open_file(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)
            .map_err(|e| Error::io("write", path, e))?;
        Ok(Self { hold: client.record(vm, disk, bytes_max, file.as_fd()).await?, file })
    }

    /// Waits for the last mark, and returns the number of entries.
    pub(crate) async fn ended(self) -> Result<u64> {
        let entries = self.hold.ended().await?;
        write_log::finish(&self.file, entries).map(|()| entries)
    }
}

pub(super) fn finding(paths: &Paths, name: &Name) -> Result<FindingRecord> {
    FORMAT
        .read(&paths.snapshot(name).finding(), &format!("fleetbox snapshot rm {name}"))?
        .ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                format!("the snapshot {name} was not created by a crash test"),
            )
            .hint("use the name that the crash test printed")
        })
}
