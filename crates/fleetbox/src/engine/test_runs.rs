//! The files through which test processes cooperate: setup notes, setup memos and breakpoints. A *setup* is test
//! preparation that runs once, and is cached as a snapshot.
//!
//! - A setup's *family* is one setup function with one set of VM options (see `api/setup_cache.rs`). Each family has
//!   two *notes*, the list of the setup's inputs and its last failure, and a lock (`Turn`) that lets one test at a time
//!   run the setup. They are stored on the same host as its snapshots.
//! - A *memo* is what a caller remembers about its own input files. It is stored in the caller's state directory.
//! - A test at a *breakpoint* holds a shared lock on a file in each VM's directory, and continues when one is removed.
//!   It does not wait for a key press, because nextest gives a test no standard input.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use super::answer::MemoGuard;
use super::{Engine, snapshot};
use crate::base::backoff::Backoff;
use crate::base::error::Result;
use crate::base::progress::{Progress, ProgressSink};
use crate::model::check::Requirement;
use crate::model::record::VmId;
use crate::model::request::SetupFile;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::whole::{make_private_dir, write_json};
use crate::store::{expiry, lock, optional};

/// A memo is removed when it has not been written for this long.
const MEMO_AGE_MAX: Duration = Duration::from_hours(30 * 24);
/// The delays between checks of whether a test may leave its breakpoint.
const BREAKPOINT_POLL: Backoff = Backoff::from_millis(10, 200);

/// The path of one of a family's files.
pub(super) fn setup_file(paths: &Paths, family: &str, file: SetupFile) -> PathBuf {
    let name = match file {
        SetupFile::Inputs => "inputs.json",
        SetupFile::Failure => "failure.json",
        SetupFile::Turn => "turn.lock",
    };
    paths.setups().join(format!("{family}{name}"))
}

impl Engine {
    /// Why this caller cannot use the feature on this host, or `None` if it can.
    pub(crate) async fn why_unmet(&self, requirement: Requirement) -> Result<Option<String>> {
        // A host command joins the cluster's network namespace, so it needs local VMs. `link` is only set for a remote
        // host, whose engine would answer for itself and not for this caller.
        if requirement == Requirement::HostCommand && self.link().is_some() {
            return Ok(Some("the VMs run on another host".to_owned()));
        }
        self.unmet(requirement).await
    }
}

fn memo_lock_path(name: &str) -> Option<PathBuf> {
    Some(Paths::from_env().ok()?.open().ok()?.setup_memos().join(format!("{name}.lock")))
}

/// These use the caller's own state directory, even if its VMs run elsewhere.
impl Engine {
    pub(crate) fn own_state_dir() -> Option<PathBuf> {
        Some(Paths::from_env().ok()?.root().to_owned())
    }

    pub(crate) fn own_clusters_dir() -> Option<PathBuf> {
        Some(Paths::from_env().ok()?.clusters())
    }

    pub(crate) fn own_setup_memo(name: &str) -> Option<Value> {
        optional::read_json(&Paths::from_env().ok()?.setup_memos().join(name))
    }

    /// Locks a memo for an update, and waits for other processes that are updating it. A failure returns `None`:
    /// without the lock an update may be lost, which only costs time.
    pub(crate) fn lock_own_setup_memo(name: &str) -> Option<MemoGuard> {
        Some(Box::new(lock::lock_briefly(&memo_lock_path(name)?).ok()?))
    }

    /// Takes a shared lock on a memo, which other processes can detect with `is_own_setup_memo_shared`.
    pub(crate) fn share_own_setup_memo(name: &str) -> Option<MemoGuard> {
        Some(Box::new(lock::share(&memo_lock_path(name)?).ok()?))
    }

    pub(crate) fn is_own_setup_memo_shared(name: &str) -> bool {
        memo_lock_path(name).is_some_and(|path| lock::is_shared(&path).unwrap_or(false))
    }

    /// Writes a memo, after removing all expired ones.
    pub(crate) fn write_own_setup_memo(name: &str, memo: &Value) -> Result<()> {
        let directory = Paths::from_env()?.open()?.setup_memos();
        make_private_dir(&directory)?;
        for entry in optional::entries(&directory)? {
            if optional::is_older(&entry.path(), MEMO_AGE_MAX) {
                optional::remove_file(&entry.path())?;
            }
        }
        write_json(&directory.join(name), memo)
    }
}

/// Removes the setup snapshots that no test has used for a long time, along with their families' files.
pub(super) fn remove_old_setups(paths: &Paths) -> Result<()> {
    for name in optional::subdirectories(&paths.snapshots())? {
        // The name of a setup's snapshot is its family, which ends with a dash, followed by a suffix.
        let family = name.trim_end_matches(|c| c != '-');
        let saved = SnapshotPaths::at(paths.snapshots().join(&name));
        let inputs = setup_file(paths, family, SetupFile::Inputs);
        let failure = setup_file(paths, family, SetupFile::Failure);
        let turn = setup_file(paths, family, SetupFile::Turn);

        // Setups share the directory with the user's own snapshots, but only a setup has a manifest of inputs.
        let is_old_setup =
            inputs.exists() && optional::is_older(&saved.used(), expiry::UNUSED_LIMIT);
        if !is_old_setup {
            continue;
        }
        // If the lock is taken, a test is running this setup right now.
        let Some(_lock) = lock::try_lock(&turn)? else { continue };

        snapshot::remove_unless_in_use(&saved)?;
        // A remaining snapshot needs the manifest, either to be reused or to expire later.
        let remaining = optional::subdirectories(&paths.snapshots())?;
        if remaining.iter().any(|other| other.starts_with(family)) {
            continue;
        }
        for path in [&inputs, &failure, &turn] {
            optional::remove_file(path)?;
        }
    }
    Ok(())
}

/// Waits at a breakpoint until the user resumes the test through any of its VMs. Sends [`Progress::Ready`] as soon as
/// that is possible.
pub(super) async fn stand_still(
    paths: &Paths,
    vms: &[VmId],
    progress: &ProgressSink,
) -> Result<()> {
    let mut shares = Vec::new();
    for vm in vms {
        shares.push(lock::share(&paths.member(vm).breakpoint())?);
    }
    progress.send(Progress::Ready);

    // `leave_breakpoint` resumes the test by removing one of the files.
    let mut backoff = BREAKPOINT_POLL;
    while shares.iter().all(lock::FileShare::is_current) {
        backoff.pause().await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::SystemTime;

    use super::*;
    use crate::model::spec::Name;

    #[test]
    fn a_manifest_stays_until_the_last_snapshot_of_its_family_has_expired() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::at(root.path()).unwrap();
        let manifest = setup_file(&paths, "setup-a-", SetupFile::Inputs);
        fs::create_dir_all(paths.setups()).unwrap();
        fs::write(&manifest, "{}").unwrap();
        let save = |name: &str, unused: Duration| {
            let saved = SnapshotPaths::at(paths.snapshots().join(name));
            let memory = saved.member(&Name::new("vm").unwrap()).memory();
            fs::create_dir_all(memory.parent().unwrap()).unwrap();
            fs::write(&memory, "").unwrap();
            File::create(saved.used()).unwrap().set_modified(SystemTime::now() - unused).unwrap();
            memory
        };

        let old = save("setup-a-old", 2 * expiry::UNUSED_LIMIT);
        let running_vm = lock::share(&old).unwrap();
        remove_old_setups(&paths).unwrap();
        assert!(old.exists() && manifest.exists());

        drop(running_vm);
        let current = save("setup-a-new", Duration::ZERO);
        remove_old_setups(&paths).unwrap();
        assert!(!old.exists() && current.exists() && manifest.exists());

        save("setup-a-new", 2 * expiry::UNUSED_LIMIT);
        remove_old_setups(&paths).unwrap();
        assert!(!current.exists() && !manifest.exists());
    }
}
