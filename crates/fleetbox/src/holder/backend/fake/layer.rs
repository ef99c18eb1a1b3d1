//! Saves and restores the "disk" of the fake guest, which stands in for a VM in fleetbox's own tests. That disk is its
//! home directory on the host. A tar archive of the whole directory takes the place of a qcow2 layer, so that snapshots
//! and derived images keep the guest's files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::sys::nofollow;

/// The directory of the scripts that stand in for `sudo`, `reboot` and other commands in the fake guest. It is not
/// archived, because every start writes it again.
const PROGRAMS: &str = ".bin";

/// Writes the content of `home` to the file at `target`.
pub(super) fn write(home: &Path, target: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let mut archive = tar::Builder::new(nofollow::open_file(target, flags)?);
    archive.follow_symlinks(false);
    for entry in std::fs::read_dir(home)? {
        let entry = entry?;
        let name = entry.file_name();
        let path = entry.path();
        if name == PROGRAMS {
            continue;
        }
        if entry.file_type()?.is_dir() {
            archive.append_dir_all(name, path)?;
        } else {
            archive.append_path_with_name(path, name)?;
        }
    }
    archive.into_inner()?.sync_all()
}

/// Fills `home` from the top layer, if there is one. Each archive is complete, so the lower layers are not needed.
pub(super) fn read(layers: &[PathBuf], home: &Path) -> io::Result<()> {
    let Some(top_layer) = layers.first() else { return Ok(()) };
    tar::Archive::new(File::open(top_layer)?).unpack(home)
}
