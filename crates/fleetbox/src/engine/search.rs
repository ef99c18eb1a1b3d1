//! Stores the snapshots of crash tests and fault searches, and cleans them up.
//!
//! Each search forks its VMs from a temporary snapshot. A crash test also keeps its recording of disk writes and its
//! *finding* (a saved failure) in that snapshot's directory. While the search runs, it *claims* the snapshot by locking
//! a file of the same name. The kernel releases the lock even if the search is killed, and [`sweep`] then removes the
//! snapshot unless it has a finding.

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

/// The number of snapshots with findings that are kept. The most recently used ones stay.
const FINDINGS_KEPT: usize = 10;
const FORMAT: Format = Format {
    field: "format",
    newest: FindingRecord::FORMAT,
    kind: ErrorKind::SnapshotUnusable,
    upgrade: |_, _| (),
};

/// Marks the snapshot with this name as temporary. It is protected until the returned lock is dropped.
pub(super) fn claim(paths: &Paths, name: &Name) -> Result<Lock> {
    sweep(paths)?;
    lock::lock_briefly(&paths.searches().join(name))
}

/// The claim of a search that has ended, locked by the sweep.
struct EndedSearchClaim {
    snapshot: SnapshotPaths,
    lock_path: PathBuf,
    _lock: Lock,
}

/// Removes the snapshots of searches that have ended, except for the latest findings. Returns the removed directories.
pub(super) fn sweep(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut ended = Vec::new();
    for entry in optional::entries(&paths.searches())? {
        let lock_path = entry.path();
        // A running search still holds its lock.
        let Some(lock) = lock::try_lock(&lock_path)? else { continue };
        let snapshot = SnapshotPaths::at(paths.snapshots().join(entry.file_name()));
        ended.push(EndedSearchClaim { snapshot, lock_path, _lock: lock });
    }

    // Snapshots with findings come first, the most recently used at the front.
    ended.sort_by_cached_key(|claim| {
        let has_finding = claim.snapshot.finding().exists();
        std::cmp::Reverse((has_finding, snapshot::last_used(&claim.snapshot)))
    });

    let mut removed = Vec::new();
    for (rank, claim) in ended.into_iter().enumerate() {
        // The claim's file stays too, so that a later sweep removes this snapshot once newer findings displace it.
        if rank < FINDINGS_KEPT && claim.snapshot.finding().exists() {
            continue;
        }
        if claim.snapshot.dir().exists() {
            match snapshot::remove(&claim.snapshot) {
                Ok(()) => removed.push(claim.snapshot.dir().to_owned()),
                // A VM is still running from the snapshot. Keep the claim's file, so that a later sweep tries again.
                Err(e) if e.kind() == ErrorKind::Conflict => continue,
                Err(e) => return Err(e),
            }
        }
        optional::remove_file(&claim.lock_path)?;
    }
    Ok(removed)
}

impl FileRecording {
    /// Creates the file at `path`, and asks the holder (the process that runs the VM) to record the disk's writes into
    /// it.
    pub(super) async fn begin(
        client: Client,
        (vm, disk): (&Name, &str),
        path: &Path,
        limit_mib: u32,
    ) -> Result<Self> {
        let bytes_max = recording_bytes(limit_mib)?;
        let file = nofollow::open_file(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)
            .map_err(|e| Error::io("write", path, e))?;
        let hold = client.record(vm, disk, bytes_max, file.as_fd()).await?;
        Ok(Self { hold, file })
    }

    /// Waits until the workload under test writes its end marker to the recording, completes the file, and returns the
    /// number of entries.
    pub(crate) async fn ended(self) -> Result<u64> {
        let entries = self.hold.ended().await?;
        write_log::finish(&self.file, entries)?;
        Ok(entries)
    }
}

/// Reads the finding that a crash test stored in this snapshot.
pub(super) fn finding(paths: &Paths, name: &Name) -> Result<FindingRecord> {
    let remove_command = format!("fleetbox snapshot rm {name}");
    let finding = FORMAT.read(&paths.snapshot(name).finding(), &remove_command)?;
    finding.ok_or_else(|| {
        let message = format!("the snapshot {name} was not created by a crash test");
        Error::new(ErrorKind::NotFound, message).hint("use the name that the crash test printed")
    })
}
