//! Owns the memory that a golden snapshot could not be saved or restored, so that later starts do not boot twice. It
//! must not decide which failures count.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console;
use crate::store::paths::SnapshotPaths;
use crate::store::whole::write_atomic;
use crate::store::{logs, optional};

/// After a golden snapshot could not be saved or restored, starts with its key boot cold for this long.
const RETRY_AFTER: Duration = Duration::from_hours(24);
/// The file is beside the golden snapshot's directory, under the same key, and has the error's text.
const EXTENSION: &str = "given-up";
const TEXT_BYTES_MAX: u64 = 16 << 10;

fn marker_path(golden: &SnapshotPaths) -> PathBuf {
    golden.dir().with_extension(EXTENSION)
}

pub(crate) fn remember(golden: &SnapshotPaths, error: &Error) {
    let text = format!("{}\n{}", error.line(), error.detail_text().unwrap_or_default());
    // The disk may be full. The start goes on all the same.
    if let Err(e) = write_atomic(&marker_path(golden), text.trim_end().as_bytes()) {
        log::warn!("the next start will retry the golden snapshot: {}", e.report());
    }
}

/// The note for a start that boots cold, if this golden snapshot was given up a short while ago.
pub(crate) fn why(golden: &SnapshotPaths) -> Option<String> {
    let file = marker_path(golden);
    if !file.exists() || optional::is_older(&file, RETRY_AFTER) {
        return None;
    }
    let text = console::harmless(&logs::end(&file, TEXT_BYTES_MAX).ok()?);
    Some(format!(
        "using a cold boot because an earlier warm start failed: {text}\nhint: warm starts are retried after a \
         day, or once {} is removed",
        file.display()
    ))
}

/// Removes the files in the directory of golden snapshots whose time is over. Returns them.
pub(crate) fn remove_old(dir: &Path) -> Result<Vec<PathBuf>> {
    let files = optional::entries(dir)?.into_iter().map(|entry| entry.path());
    let is_old = |file: &PathBuf| {
        file.extension().is_some_and(|it| it == EXTENSION) && optional::is_older(file, RETRY_AFTER)
    };
    files.filter(is_old).map(|file| optional::remove_file(&file).map(|()| file)).collect()
}

/// Gives up the golden snapshot from which a VM could not be restored, after that VM has booted cold: so the fault is not
/// the VM's own. The files stay while other VMs run on them.
pub(crate) fn give_up(dir: &SnapshotPaths, error: &Error) -> Result<()> {
    remember(dir, error);
    match super::remove(dir) {
        Err(e) if e.kind() == ErrorKind::Conflict => Ok(()),
        removed => removed,
    }
}
