//! Remembers for a day that a golden snapshot could not be saved or restored.
//!
//! Without this, every start would try the golden snapshot again, fail, and then boot cold, which can mean booting
//! twice. Instead, the error is written to a marker file next to the snapshot's directory, and later starts that find
//! the marker boot cold right away. `launch` decides which failures count.
//!
//! A *golden snapshot* is a VM saved after its first boot. Later starts restore it, which is a *warm start*, instead of
//! booting cold.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::base::error::{Error, Result};
use crate::base::untrusted::console;
use crate::store::paths::SnapshotPaths;
use crate::store::whole::write_atomic;
use crate::store::{logs, optional};

/// How long a marker stays in effect.
const RETRY_AFTER: Duration = Duration::from_hours(24);
/// A marker has the same name as the snapshot's directory, plus this extension.
const EXTENSION: &str = "given-up";
/// How much of the stored error is shown.
const TEXT_BYTES_MAX: u64 = 16 << 10;

fn marker_path(golden: &SnapshotPaths) -> PathBuf {
    golden.dir().with_extension(EXTENSION)
}

/// Writes the marker for a golden snapshot that failed with `error`. This is enough after a failed save, which leaves
/// no snapshot. A failed restore needs `give_up`.
pub(crate) fn remember(golden: &SnapshotPaths, error: &Error) {
    let text = format!("{}\n{}", error.line(), error.detail_text().unwrap_or_default());
    // The disk may be full, which must not fail the current start.
    if let Err(e) = write_atomic(&marker_path(golden), text.trim_end().as_bytes()) {
        log::warn!("the next start will retry the golden snapshot: {}", e.report());
    }
}

/// If this golden snapshot has failed recently, returns a note that tells the user why the VM boots cold.
pub(crate) fn cold_boot_note(golden: &SnapshotPaths) -> Option<String> {
    let marker = marker_path(golden);
    if !marker.exists() || optional::is_older(&marker, RETRY_AFTER) {
        return None;
    }
    let text = console::harmless(&logs::end(&marker, TEXT_BYTES_MAX).ok()?);
    Some(format!(
        "using a cold boot because an earlier warm start failed: {text}\nhint: warm starts are retried after a \
         day, or once {} is removed",
        marker.display()
    ))
}

/// Removes the expired markers from the directory of golden snapshots, and returns their paths.
pub(crate) fn remove_old(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let path = entry.path();
        let is_marker = path.extension().is_some_and(|extension| extension == EXTENSION);
        if is_marker && optional::is_older(&path, RETRY_AFTER) {
            optional::remove_file(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Marks a golden snapshot that could not be restored, and removes it unless other VMs are running from it.
///
/// Call this only after the same VM has booted cold, which shows that the snapshot was at fault and not the VM.
pub(crate) fn give_up(golden: &SnapshotPaths, error: &Error) -> Result<()> {
    remember(golden, error);
    super::remove_unless_in_use(golden)?;
    Ok(())
}
