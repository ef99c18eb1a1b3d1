//! Owns what tests of several processes share through a state directory: breakpoints, and the files of setups.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use super::answer::MemoGuard;
use super::{Engine, snapshot};
use crate::base::backoff::Backoff;
use crate::base::error::{ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::model::check::Requirement;
use crate::model::record::VmId;
use crate::model::request::SetupFile;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::whole::{make_private_dir, write_json};
use crate::store::{expiry, lock, optional};

/// How long a memo stays after it was written.
const MEMO_AGE_MAX: Duration = Duration::from_hours(30 * 24);
/// The pauses between looks at whether a test may leave its breakpoint.
const BREAKPOINT_POLL: Backoff = Backoff::from_millis(10, 200);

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

    /// Waits until no other process updates the memo. Without the lock an update may be lost, which only costs time.
    pub(crate) fn lock_own_setup_memo(name: &str) -> Option<MemoGuard> {
        Some(Box::new(lock::lock_briefly(&memo_lock_path(name)?).ok()?))
    }

    pub(crate) fn share_own_setup_memo(name: &str) -> Option<MemoGuard> {
        Some(Box::new(lock::share(&memo_lock_path(name)?).ok()?))
    }

    pub(crate) fn is_own_setup_memo_shared(name: &str) -> bool {
        memo_lock_path(name).is_some_and(|path| lock::is_shared(&path).unwrap_or(false))
    }

    /// Also removes the old memos.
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

/// Removes the families of setups that no test uses any more.
pub(super) fn remove_old_setups(paths: &Paths) -> Result<()> {
    for name in optional::subdirectories(&paths.snapshots())? {
        let (family, saved) =
            (name.trim_end_matches(|c| c != '-'), SnapshotPaths::at(paths.snapshots().join(&name)));
        let files = [SetupFile::Inputs, SetupFile::Failure, SetupFile::Turn]
            .map(|file| setup_file(paths, family, file));
        let [inputs, _, turn] = &files;
        if inputs.exists()
            && optional::is_older(&saved.used(), expiry::UNUSED_LIMIT)
            && let Some(_turn) = lock::try_lock(turn)?
        {
            match snapshot::remove(&saved) {
                Err(e) if e.kind() == ErrorKind::Conflict => {}
                removed => removed?,
            }
            files.iter().try_for_each(|path| optional::remove_file(path))?;
        }
    }
    Ok(())
}

/// Sends [`Progress::Ready`] once the test can be resumed at any of the VMs, and returns when it is.
pub(super) async fn stand_still(
    paths: &Paths,
    vms: &[VmId],
    progress: &ProgressSink,
) -> Result<()> {
    let shares = vms.iter().map(|vm| lock::share(&paths.member(vm).breakpoint()));
    let (shares, mut backoff) = (shares.collect::<Result<Vec<_>>>()?, BREAKPOINT_POLL);
    progress.send(Progress::Ready);
    while shares.iter().all(lock::FileShare::is_current) {
        backoff.pause().await;
    }
    Ok(())
}
