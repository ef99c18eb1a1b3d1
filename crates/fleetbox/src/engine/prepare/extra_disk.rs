//! Creates the files of a VM's extra disks, and carries them into snapshots and forks.
//!
//! An extra disk is a chain of qcow2 files, of which the guest only writes to the topmost one, the *overlay*. The
//! *base* is a raw copy of the user's file, and a disk that started blank has none. The user's file is not used in
//! place, because it may be replaced while the VM runs, and a VMM that runs as another user could not read it.
//!
//! ```text
//! overlay N ─► layer N-1 ─► … ─► layer 0 ─► base
//! ```
//!
//! A snapshot gets a copy of the overlay, and hard links to the files below it. A fork links to all of the snapshot's
//! files and adds a new overlay, so each generation is one layer deeper. A *shared* disk is different: it is a single
//! raw file for the whole cluster. Attaching a disk to a VMM is left to the backends.

use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::disk::create_empty;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::disk::sparse;
use crate::model::disk::{Disk, DiskPlan, DiskSource, PlacedDisk};
use crate::model::saved::DiskSave;
use crate::model::spec::Name;
use crate::store::optional;
use crate::store::paths::AddedPaths;
use crate::sys::nofollow;

/// Creates the files of a new disk, which is not attached yet. `source` is the file to copy, and is ignored for a blank
/// disk. The caller holds the cluster's lock.
pub(crate) fn make(
    disk: Disk,
    source: &Path,
    paths: &AddedPaths,
    cancel: &Cancel,
) -> Result<PlacedDisk> {
    let name = Name::new(&disk.name)?;
    let size_bytes = if let DiskSource::Blank { bytes } = disk.source {
        bytes
    } else {
        let source = HostFile::open_disk(source)?;
        disk.check_size(source.size_bytes)?;
        // A killed process may have left a partial copy.
        optional::remove_file(&paths.base(&name))?;
        source.copy(&paths.base(&name), cancel)?;
        source.size_bytes
    };

    if disk.shared {
        create_shared_file(&name, &paths.shared(&name), size_bytes)?;
    } else {
        create_empty(&paths.overlay(&name, 0), size_bytes)?;
    }
    Ok(PlacedDisk { name, disk, size_bytes, slots: Vec::new(), layers: 0 })
}

/// Creates the raw file of a shared disk. If another member has already created it, the sizes must match.
fn create_shared_file(name: &Name, path: &Path, size_bytes: u64) -> Result<()> {
    let create_error = |e| Error::io("create", path, e);
    let file = nofollow::open_file(path, OFlags::RDWR | OFlags::CREATE).map_err(create_error)?;
    let existing_bytes = file.metadata().map_err(create_error)?.len();
    if existing_bytes == 0 {
        file.set_len(size_bytes).map_err(create_error)?;
        return file.sync_all().map_err(create_error);
    }
    if existing_bytes != size_bytes {
        let message = format!(
            "the cluster's shared disk \"{name}\" is {existing_bytes} bytes, not {size_bytes}"
        );
        return Err(
            Error::new(ErrorKind::Conflict, message).hint("use the same size for all members")
        );
    }
    Ok(())
}

/// Lists the paths of all the disk's files, for a backend.
pub(crate) fn plan(placed: &PlacedDisk, paths: &AddedPaths) -> DiskPlan {
    let PlacedDisk { name, disk, layers, .. } = placed;
    let is_blank = matches!(disk.source, DiskSource::Blank { .. });
    DiskPlan {
        placed: placed.clone(),
        file: if disk.shared { paths.shared(name) } else { paths.overlay(name, *layers) },
        layers: (0..*layers).map(|level| paths.overlay(name, level)).collect(),
        base: if is_blank { None } else { Some(paths.base(name)) },
    }
}

/// The files below the disk's overlay. They never change, so they can be shared.
fn backing_files(placed: &PlacedDisk, paths: &AddedPaths) -> Vec<PathBuf> {
    let DiskPlan { layers, base, .. } = plan(placed, paths);
    layers.into_iter().chain(base).collect()
}

fn link_backing_files(placed: &PlacedDisk, from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    let sources = backing_files(placed, from);
    let targets = backing_files(placed, to);
    for (source, target) in sources.iter().zip(&targets) {
        nofollow::hard_link(source, target).map_err(|e| Error::io("link", source, e))?;
    }
    Ok(())
}

/// Creates the disk's files in a new snapshot. `member` is the running VM's directory, and `saved` is the snapshot's.
pub(crate) fn prepare_save(
    placed: &PlacedDisk,
    member: &AddedPaths,
    saved: &AddedPaths,
) -> Result<()> {
    link_backing_files(placed, member, saved)?;
    let DiskSave { copy, spare, .. } = save_plan(placed, saved);
    if placed.is_attached() {
        // The guest is still writing, so the VMM fills the copy at the instant of the save. QEMU saves by migrating to
        // a second process, which needs the same devices but cannot open files that are in use. It gets the spare, a
        // throwaway disk.
        create_empty(&copy, placed.size_bytes)?;
        create_empty(&spare, placed.size_bytes)
    } else {
        // No VMM has a detached disk open, so it can be copied right away.
        sparse::copy(&plan(placed, member).file, &copy)
    }
}

/// Tells the backend where to copy the disk's overlay, and which spare disk it may use while it saves.
pub(crate) fn save_plan(placed: &PlacedDisk, saved: &AddedPaths) -> DiskSave {
    let name = placed.name.clone();
    DiskSave { copy: saved.overlay(&name, placed.layers), spare: saved.spare(&name), name }
}

/// Describes a fork's version of a saved disk. The snapshot's overlay becomes one more layer.
pub(crate) fn restored(saved: &PlacedDisk) -> PlacedDisk {
    PlacedDisk { layers: saved.layers.saturating_add(1), ..saved.clone() }
}

/// Creates the files of a [`restored`] disk in the fork's directory, `member`.
pub(crate) fn restore(placed: &PlacedDisk, saved: &AddedPaths, member: &AddedPaths) -> Result<()> {
    link_backing_files(placed, saved, member)?;
    create_empty(&plan(placed, member).file, placed.size_bytes)
}
