//! Owns removing, listing and reading files and directories that may be missing, which is not an error. It must not
//! know what they contain.

use std::fs::DirEntry;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::fs::OFlags;
use serde::de::DeserializeOwned;

use crate::base::absent::absent_is_none;
use crate::base::erased::json;
use crate::base::error::{Error, Result};
use crate::store::whole::GONE;
use crate::sys::nofollow;

/// The maximum size of a record, in bytes. A larger file is damaged, and is not read into memory.
const RECORD_BYTES_MAX: u64 = 16 << 20;

/// The value in a file of JSON that can be made again. A missing or damaged file has none. Records are read by
/// [`Format::read`](super::format::Format::read).
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    json::from_slice(&read(path).ok()??).ok()
}

pub(crate) fn remove_file(path: &Path) -> Result<()> {
    absent_is_none(nofollow::remove_file(path)).map(drop).map_err(|e| Error::io("remove", path, e))
}

pub(crate) fn remove_dir(dir: &Path) -> Result<()> {
    absent_is_none(nofollow::remove_dir_all(dir)).map(drop).map_err(|e| Error::io("remove", dir, e))
}

/// Removes a directory that other processes may look for. It is first renamed, so that no half of it is left under its
/// name if this process is killed.
pub(crate) fn remove_whole_dir(dir: &Path) -> Result<()> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let gone = dir.with_file_name(format!("{GONE}{name}"));
    remove_dir(&gone)?;
    rename(dir, &gone)?;
    remove_dir(&gone)
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    absent_is_none(nofollow::rename(from, to)).map(drop).map_err(|e| Error::io("rename", from, e))
}

/// Gives `from` the additional name `to`. Returns `false` if `from` does not exist.
pub(crate) fn link(from: &Path, to: &Path) -> Result<bool> {
    let linked = absent_is_none(nofollow::hard_link(from, to));
    linked.map(|linked| linked.is_some()).map_err(|e| Error::io("link", from, e))
}

/// The entries of a directory. They are empty if the directory is missing, or is a file.
pub(crate) fn entries(dir: &Path) -> Result<Vec<DirEntry>> {
    match std::fs::read_dir(dir).and_then(Iterator::collect) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        listed => listed.map_err(|e| Error::io("list", dir, e)),
    }
}

/// Whether the path was changed longer ago than `age`. Whoever wrote to it has died or lost it.
pub(crate) fn is_older(path: &Path, age: Duration) -> bool {
    let changed = path.symlink_metadata().and_then(|metadata| metadata.modified());
    changed.is_ok_and(|at| SystemTime::now().duration_since(at).is_ok_and(|past| past > age))
}

/// The names of the subdirectories, sorted. Names that begin with a dot belong to directories that are being made or
/// removed, and are left out.
pub(crate) fn subdirectories(dir: &Path) -> Result<Vec<String>> {
    let is_dir = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    let mut names: Vec<String> = entries(dir)?
        .into_iter()
        .filter(is_dir)
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| !name.starts_with('.'))
        .collect();
    names.sort();
    Ok(names)
}

/// The content of a record's file, or `None` if there is no file.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    let read = || -> io::Result<Option<Vec<u8>>> {
        let Some(file) = absent_is_none(nofollow::open_file(path, OFlags::RDONLY))? else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        file.take(RECORD_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > RECORD_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "the file is too large for a record",
            ));
        }
        Ok(Some(bytes))
    };
    match read() {
        // A state directory that is a file has no records. Whoever writes to it reports what is wrong.
        Err(e) if e.kind() == io::ErrorKind::NotADirectory && is_below_a_file(path) => Ok(None),
        read => read.map_err(|e| Error::io("read", path, e)),
    }
}

fn is_below_a_file(path: &Path) -> bool {
    path.ancestors().skip(1).any(Path::is_file)
}

/// Whether both paths lead to the same file. A state directory may be spelled in several ways, for example through a link.
pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    let file = |path: &Path| path.metadata().map(|metadata| (metadata.dev(), metadata.ino())).ok();
    one == other || file(one).is_some_and(|one| file(other) == Some(one))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn what_is_not_there_is_removed_listed_and_read_without_an_error() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        remove_file(&at("a")).unwrap();
        remove_dir(&at("a")).unwrap();
        remove_whole_dir(&at("a")).unwrap();
        assert!(!link(&at("a"), &at("b")).unwrap());
        assert!(entries(&at("a")).unwrap().is_empty());
        assert!(read(&at("a")).unwrap().is_none());
        std::fs::write(at("file"), b"x").unwrap();
        assert_eq!(remove_dir(&at("file/below")).unwrap_err().kind(), ErrorKind::Io);
        assert!(entries(&at("file")).unwrap().is_empty());
    }

    #[test]
    fn a_directory_goes_with_what_an_earlier_removal_left() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        std::fs::create_dir_all(at("a/below")).unwrap();
        std::fs::create_dir_all(at(".gone-a/left")).unwrap();
        std::fs::create_dir(at("b")).unwrap();
        remove_whole_dir(&at("a")).unwrap();
        assert_eq!(subdirectories(home.path()).unwrap(), ["b"]);
        assert_eq!(entries(home.path()).unwrap().len(), 1);
    }

    #[test]
    fn a_file_that_is_no_record_is_not_read_into_memory() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("config.json");
        std::fs::File::create(&path).unwrap().set_len(1 << 40).unwrap();
        assert!(read(&path).unwrap_err().report().contains("the file is too large for a record"));
    }
}
