//! Owns the files of the disks that a VM has besides its root disk. It must not know how a VMM connects them.
//!
//! ```text
//! overlay N ─► layer N-1 ─► … ─► layer 0 ─► base, unless the disk began blank
//! ```
//!
//! A snapshot has a copy of the overlay, and links to the rest. A VM that is made from it links to all of these.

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

/// Makes the files of a disk, which is not attached yet. `source` is the file that it is a copy of, unless it is
/// blank. The caller has the cluster's lock.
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
        // A process that was killed while it made this disk may have left a part.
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

/// Makes the file of a shared disk, unless another member has.
fn create_shared_file(name: &Name, path: &Path, size_bytes: u64) -> Result<()> {
    let io = |e| Error::io("create", path, e);
    let file = nofollow::open_file(path, OFlags::RDWR | OFlags::CREATE).map_err(io)?;
    match file.metadata().map_err(io)?.len() {
        0 => file.set_len(size_bytes).and_then(|()| file.sync_all()).map_err(io),
        same if same == size_bytes => Ok(()),
        other => {
            let message =
                format!("the cluster's shared disk \"{name}\" is {other} bytes, not {size_bytes}");
            Err(Error::new(ErrorKind::Conflict, message).hint("use the same size for all members"))
        }
    }
}

pub(crate) fn plan(placed: &PlacedDisk, paths: &AddedPaths) -> DiskPlan {
    let PlacedDisk { name, disk, layers, .. } = placed;
    DiskPlan {
        placed: placed.clone(),
        file: if disk.shared { paths.shared(name) } else { paths.overlay(name, *layers) },
        layers: (0..*layers).map(|below| paths.overlay(name, below)).collect(),
        base: (!matches!(disk.source, DiskSource::Blank { .. })).then(|| paths.base(name)),
    }
}

/// Links the files below the disk's overlay, which never change.
fn link_backing_files(placed: &PlacedDisk, from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    let below = |paths| -> Vec<PathBuf> {
        let DiskPlan { layers, base, .. } = plan(placed, paths);
        layers.into_iter().chain(base).collect()
    };
    let mut pairs = below(from).into_iter().zip(below(to));
    pairs.try_for_each(|(from, to)| {
        nofollow::hard_link(&from, &to).map_err(|e| Error::io("link", &from, e))
    })
}

/// Makes the disk's files in a snapshot. If the disk is attached, its VMM still has to fill the overlay.
pub(crate) fn prepare_save(
    placed: &PlacedDisk,
    member: &AddedPaths,
    saved: &AddedPaths,
) -> Result<()> {
    link_backing_files(placed, member, saved)?;
    let DiskSave { copy, spare, .. } = save_plan(placed, saved);
    if placed.is_attached() {
        [copy, spare].iter().try_for_each(|path| create_empty(path, placed.size_bytes))
    } else {
        sparse::copy(&plan(placed, member).file, &copy)
    }
}

pub(crate) fn save_plan(placed: &PlacedDisk, saved: &AddedPaths) -> DiskSave {
    let name = placed.name.clone();
    DiskSave { copy: saved.overlay(&name, placed.layers), spare: saved.spare(&name), name }
}

/// The disk of a VM that is made from a snapshot with this disk.
pub(crate) fn restored(saved: &PlacedDisk) -> PlacedDisk {
    PlacedDisk { layers: saved.layers.saturating_add(1), ..saved.clone() }
}

/// Makes the files of a [`restored`] disk.
pub(crate) fn restore(placed: &PlacedDisk, saved: &AddedPaths, member: &AddedPaths) -> Result<()> {
    link_backing_files(placed, saved, member)?;
    create_empty(&plan(placed, member).file, placed.size_bytes)
}
