//! Owns the fake guest's substitute for the layer of a disk: an archive of all its files. It must not know its
//! caller.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::sys::nofollow;

/// The guest's programs, which every start writes again.
const PROGRAMS: &str = ".bin";

/// Writes the content of `home` to the file at `target`.
pub(super) fn write(home: &Path, target: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let mut archive = tar::Builder::new(nofollow::open_file(target, flags)?);
    archive.follow_symlinks(false);
    for entry in std::fs::read_dir(home)? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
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

/// Fills `home` from the first layer, which has the files of the layers below, too.
pub(super) fn read(layers: &[PathBuf], home: &Path) -> io::Result<()> {
    layers.first().map_or(Ok(()), |layer| tar::Archive::new(File::open(layer)?).unpack(home))
}
