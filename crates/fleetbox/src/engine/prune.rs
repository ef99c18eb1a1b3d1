//! Removes what killed processes left in the state directory, along with expired cache entries. Anything that a live
//! process is still working on stays.
//!
//! A *half-made* directory is one that a process was creating or removing. *Goldens* are cached snapshots of first
//! boots, *blobs* are uploads from remote callers, and a *keeper* keeps an SSH connection open between CLI commands.

use std::path::PathBuf;
use std::time::Duration;

use crate::base::error::Result;
use crate::engine::{images, snapshot};
use crate::holder::cleanup;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::{memory, optional, record};

/// `fleetbox doctor` probes the host with a temporary cluster in a `.probe-*` directory. A probe takes well under a
/// second, so a directory of this age is a leftover.
const PROBE_AGE_MAX: Duration = Duration::from_mins(1);

/// Runs every kind of cleanup, and returns the removed paths.
pub(super) fn sweep_all(paths: &Paths) -> Result<Vec<PathBuf>> {
    // Memory reservations of VMs that are gone.
    let mut removed = memory::sweep(paths)?;
    removed.extend(cleanup::remove_half_made(&paths.clusters())?);
    // What dead cluster processes left, such as sockets and ephemeral VMs. A cluster that is locked is skipped.
    for cluster in record::clusters(paths)? {
        removed.extend(cleanup::sweep_if_free(&paths.cluster(&cluster))?);
    }
    for dir in [paths.snapshots(), paths.goldens(), paths.blobs(), paths.modules()] {
        removed.extend(snapshot::remove_half_made(&dir)?);
    }
    // Temporary snapshots of tests that have ended, except for the latest ones that contain a saved failure.
    removed.extend(super::search::sweep(paths)?);
    removed.extend(snapshot::remove_unusable_goldens(paths)?);
    // Markers that make starts boot cold for a while after a golden snapshot has failed.
    removed.extend(snapshot::given_up::remove_old(&paths.goldens())?);
    // A probe's directory is not locked until its cluster process starts, so only its age shows that it is abandoned.
    for entry in optional::entries(paths.root())? {
        let is_probe = entry.file_name().to_string_lossy().starts_with(".probe-");
        if is_probe && optional::is_older(&entry.path(), PROBE_AGE_MAX) {
            removed.extend(cleanup::sweep_if_free(&ClusterPaths::at(entry.path()))?);
        }
    }
    removed.extend(super::remote::blob::remove_unused(paths)?);
    // Unpacked kernels and modules. `None`: no source is known to have changed, so only the normal expiry applies.
    removed.extend(crate::disk::kernel::stage::remove_unused(paths, None)?);
    removed.extend(super::keeper::remove_dead(paths)?);
    removed.extend(images::remove_half_made(paths)?);
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::store::expiry;
    use crate::store::lock;

    #[test]
    fn leftovers_go_and_what_is_worked_on_stays() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::at(root.path()).unwrap();
        let make = |path: &str| {
            let dir = paths.clusters().join(path);
            std::fs::create_dir_all(&dir).unwrap();
            dir
        };
        let left = make("left/.new-x1");
        let busy = make("busy/.gone-y");
        let kept = make("kept/kept");
        std::fs::write(kept.join("config.json"), "{").unwrap();
        std::fs::write(paths.clusters().join("kept/holder.sock"), "").unwrap();
        let holder = ClusterPaths::at(paths.clusters().join("busy")).holder_lock();
        let golden = paths.goldens().join("key");
        std::fs::create_dir_all(&golden).unwrap();
        std::fs::write(golden.join("snapshot.json"), "{}").unwrap();
        let fresh = paths.goldens().join("fresh");
        std::fs::create_dir_all(&fresh).unwrap();
        std::fs::copy(golden.join("snapshot.json"), fresh.join("snapshot.json")).unwrap();
        let used = std::fs::File::create(golden.join("used")).unwrap();
        used.set_modified(SystemTime::now() - expiry::UNUSED_LIMIT * 2).unwrap();
        let _held = lock::try_lock(&holder).unwrap().unwrap();
        let removed = sweep_all(&paths).unwrap();
        assert!(removed.contains(&left) && removed.contains(&golden), "{removed:?}");
        assert!(!paths.clusters().join("left").exists());
        assert!(busy.exists() && kept.exists() && fresh.exists(), "{removed:?}");
        assert!(!paths.clusters().join("kept/holder.sock").exists());
        assert_eq!(sweep_all(&paths).unwrap(), Vec::<PathBuf>::new(), "the second time");
    }
}
