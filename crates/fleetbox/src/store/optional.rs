//! File operations for which a missing file or directory is not an error.
//!
//! Many files in the state directory are optional, and another process may remove one at any moment. So removing or
//! renaming a missing file succeeds, reading it gives `None`, and listing a missing directory gives no entries.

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

/// The maximum size of a record. A larger file must be damaged, and is not read to its end.
const RECORD_BYTES_MAX: u64 = 16 << 20;

/// Reads a JSON file, and returns `None` if it is missing, unreadable or damaged. This suits data that can be
/// recreated. For user data, use [`Format::read`](super::format::Format::read), which reports damage.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let Ok(Some(bytes)) = read(path) else { return None };
    json::from_slice(&bytes).ok()
}

pub(crate) fn remove_file(path: &Path) -> Result<()> {
    absent_is_none(nofollow::remove_file(path)).map(drop).map_err(|e| Error::io("remove", path, e))
}

/// Removes a directory and everything in it.
pub(crate) fn remove_dir(dir: &Path) -> Result<()> {
    absent_is_none(nofollow::remove_dir_all(dir)).map(drop).map_err(|e| Error::io("remove", dir, e))
}

/// Removes a directory atomically, so that other processes see either all of it or nothing.
pub(crate) fn remove_dir_atomically(dir: &Path) -> Result<()> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let hidden = dir.with_file_name(format!("{GONE}{name}"));
    // An earlier removal that was killed may have left a directory under the hidden name, which would block the rename.
    remove_dir(&hidden)?;
    // Rename first, so that a kill cannot leave a half-deleted directory under the real name.
    rename(dir, &hidden)?;
    remove_dir(&hidden)
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    absent_is_none(nofollow::rename(from, to)).map(drop).map_err(|e| Error::io("rename", from, e))
}

/// Creates the hard link `to`. Returns false if `from` does not exist.
pub(crate) fn link(from: &Path, to: &Path) -> Result<bool> {
    let linked =
        absent_is_none(nofollow::hard_link(from, to)).map_err(|e| Error::io("link", from, e))?;
    Ok(linked.is_some())
}

/// The entries of a directory. There are none if it is missing, or is a file.
pub(crate) fn entries(dir: &Path) -> Result<Vec<DirEntry>> {
    match std::fs::read_dir(dir).and_then(Iterator::collect) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        listed => listed.map_err(|e| Error::io("list", dir, e)),
    }
}

/// Whether the path was last modified more than `age` ago. Cleanups use this to recognize abandoned files.
pub(crate) fn is_older(path: &Path, age: Duration) -> bool {
    let Ok(modified) = path.symlink_metadata().and_then(|metadata| metadata.modified()) else {
        return false;
    };
    SystemTime::now().duration_since(modified).is_ok_and(|elapsed| elapsed > age)
}

/// The sorted names of the subdirectories. Names that begin with a dot are left out, because those directories are
/// being created or removed.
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

/// Reads a record's file, or returns `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match read_with_limit(path) {
        // If a file is in the place of a parent directory, there are no records. The next write will report the
        // problem. The error kind alone does not prove this case: under sudo, a loop of symlinks produces it too, and
        // that stays an error.
        Err(e) if e.kind() == io::ErrorKind::NotADirectory && is_below_a_file(path) => Ok(None),
        result => result.map_err(|e| Error::io("read", path, e)),
    }
}

fn read_with_limit(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = absent_is_none(nofollow::open_file(path, OFlags::RDONLY))? else {
        return Ok(None);
    };

    // Reading one extra byte reveals a file that exceeds the limit.
    let mut bytes = Vec::new();
    file.take(RECORD_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > RECORD_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the file is too large for a record",
        ));
    }
    Ok(Some(bytes))
}

fn is_below_a_file(path: &Path) -> bool {
    path.ancestors().skip(1).any(Path::is_file)
}

/// Whether both paths lead to the same file. Comparing the text is not enough, because the state directory can be
/// reached in several ways, for example through a symlink.
pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    if one == other {
        return true;
    }
    let Ok(one) = one.metadata() else { return false };
    let Ok(other) = other.metadata() else { return false };
    one.dev() == other.dev() && one.ino() == other.ino()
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
        remove_dir_atomically(&at("a")).unwrap();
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
        remove_dir_atomically(&at("a")).unwrap();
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
