//! Finds and opens the host's destination for a copy from a guest, by the rules of `cp` (see the table in `mod.rs`).
//!
//! The path that the caller names is trusted: it may lead through symbolic links, and may end in one. But if it is a
//! directory, the entry in it that has the source's base name is not trusted, because an earlier copy from a hostile
//! guest may have created it. So the caller's directory is opened once, and everything else is done relative to its
//! descriptor, without following links.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::base::error::{Error, ErrorKind, Result};

/// These flags open a directory and nothing else. A pipe or device is not opened even for a moment.
pub(super) const DIR_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A name in an open directory. If it is a link, the link is never followed.
#[derive(Debug)]
pub(super) struct CopyTarget {
    pub dir: OwnedFd,
    pub name: OsString,
    /// The path, for messages.
    pub path: PathBuf,
}

/// A directory to copy into.
#[derive(Debug)]
pub(super) struct TargetDir {
    pub dir: OwnedFd,
    /// Whether this copy has made the directory.
    pub made: bool,
    /// The path, for messages.
    pub path: PathBuf,
}

/// Checks that the destination or its parent exists. The rest depends on whether the guest sends a file or a directory.
pub(super) fn check(host: &Path) -> Result<()> {
    if host.metadata().is_err() {
        parent_of(host)?;
    }
    Ok(())
}

/// Checks the destination of an *exact* copy, and creates its parents. Such a copy ends up at `host` itself, even if
/// that is a directory, so a link there, which would lead it elsewhere, is refused.
pub(super) fn prepare_exact(host: &Path) -> Result<()> {
    // `components` removes a trailing slash, which would make the kernel follow the link.
    if host.components().as_path().is_symlink() {
        return Err(invalid_destination(host, "is a symbolic link"));
    }

    // Create the missing parents, from the top down. They belong to the caller, so unlike directories in the state
    // directory, their ancestors may be links, and they get the usual mode.
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<_> = host.ancestors().skip(1).take_while(is_missing).collect();
    for dir in missing.into_iter().rev() {
        match fs::mkdir(dir, Mode::from_raw_mode(0o777)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(Error::io("create", dir, e.into())),
        }
    }
    if host.canonicalize().is_ok_and(|path| path.parent().is_none()) {
        return Err(invalid_destination(host, "is the root directory"));
    }
    Ok(())
}

/// Returns where to put a file whose name in the guest is `base`. Without a base name, `host` must name the file.
pub(super) fn for_file(host: &Path, base: Option<&OsStr>) -> Result<CopyTarget> {
    let target = if is_dir(host) {
        let Some(base) = base else { return Err(invalid_destination(host, "is a directory")) };
        CopyTarget::in_dir(host, base)?
    } else if host.as_os_str().as_bytes().ends_with(b"/") {
        return Err(invalid_destination(host, "is not a directory"));
    } else {
        named_file(host)?
    };

    // The file will replace anything at the target, except a directory.
    match fs::statat(&target.dir, &target.name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) if FileType::from_raw_mode(stat.st_mode).is_dir() => {
            Err(invalid_destination(&target.path, "is a directory"))
        }
        Ok(_) | Err(Errno::NOENT) => Ok(target),
        Err(e) => Err(Error::io("inspect", &target.path, e.into())),
    }
}

/// Returns the target for a file that the caller has named. If that is a link, the file it points to is replaced, as
/// with `cp`.
fn named_file(host: &Path) -> Result<CopyTarget> {
    let Ok(existing) = host.symlink_metadata() else {
        return CopyTarget::at_path(host.to_owned());
    };
    let path = if existing.is_symlink() {
        host.canonicalize().map_err(|e| Error::io("follow the link", host, e))?
    } else {
        host.to_owned()
    };
    if !path.metadata().is_ok_and(|metadata| metadata.is_file()) {
        return Err(invalid_destination(&path, "exists and is not a file"));
    }
    CopyTarget::at_path(path)
}

/// Opens the directory that gets the contents of a source directory called `base`, and makes it if it is missing.
/// Without a base name, the contents go into `host` itself.
pub(super) fn for_dir(host: &Path, base: Option<&OsStr>) -> Result<TargetDir> {
    let target = if is_dir(host) {
        let Some(base) = base else {
            return Ok(TargetDir { dir: open_named(host)?, made: false, path: host.to_owned() });
        };
        CopyTarget::in_dir(host, base)?
    } else if host.symlink_metadata().is_ok() {
        return Err(invalid_destination(host, "exists and is not a directory"));
    } else {
        CopyTarget::at_path(host.to_owned())?
    };

    // Something may already have this name. Opening it with `DIR_FLAGS` only succeeds if it is a real directory. A new
    // directory is private for now, and gets the source's mode once it is filled.
    let CopyTarget { dir, name, path } = target;
    let made = match fs::mkdirat(&dir, &name, Mode::RWXU) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(e) => return Err(Error::io("create", &path, e.into())),
    };
    match fs::openat(&dir, &name, DIR_FLAGS, Mode::empty()) {
        Ok(dir) => Ok(TargetDir { dir, made, path }),
        // The kernel returns one or the other for a link.
        Err(Errno::NOTDIR | Errno::LOOP) => {
            Err(invalid_destination(&path, "exists and is not a directory"))
        }
        Err(e) => Err(Error::io("open", &path, e.into())),
    }
}

impl CopyTarget {
    fn in_dir(dir: &Path, name: &OsStr) -> Result<Self> {
        Ok(Self { dir: open_named(dir)?, name: name.to_owned(), path: dir.join(name) })
    }

    fn at_path(path: PathBuf) -> Result<Self> {
        let Some(name) = path.file_name() else {
            return Err(invalid_destination(&path, "does not end in a file name"));
        };
        Ok(Self { dir: open_named(parent_of(&path)?)?, name: name.to_owned(), path })
    }
}

/// Opens a directory that the caller named. The path may be a link.
fn open_named(path: &Path) -> Result<OwnedFd> {
    let flags = DIR_FLAGS.difference(OFlags::NOFOLLOW);
    fs::open(path, flags, Mode::empty()).map_err(|e| Error::io("open", path, e.into()))
}

fn is_dir(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Returns the parent directory of a path, or an error if that directory does not exist.
fn parent_of(path: &Path) -> Result<&Path> {
    let parent = match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => return Ok(path),
    };
    if is_dir(parent) {
        return Ok(parent);
    }
    Err(Error::new(
        ErrorKind::InvalidPath,
        format!("the directory {} does not exist", parent.display()),
    )
    .hint("create the directory first"))
}

fn invalid_destination(path: &Path, problem: &str) -> Error {
    Error::new(ErrorKind::InvalidPath, format!("{} {problem}", path.display()))
        .hint("choose another destination, or move the existing file or directory")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn host_destinations() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir(at("d")).unwrap();
        std::fs::write(at("f"), "").unwrap();
        symlink("f", at("to-f")).unwrap();
        symlink("d", at("to-d")).unwrap();
        let base = Some(OsStr::new("b"));
        let file = |path: &str| for_file(&at(path), base).map(|target| target.path);
        let tree = |path: &str| for_dir(&at(path), base).map(|dir| (dir.path, dir.made));
        let no = |refused: Result<PathBuf>| refused.unwrap_err().kind() == ErrorKind::InvalidPath;
        assert_eq!(file("d").unwrap(), at("d/b"));
        assert_eq!(file("to-d").unwrap(), at("to-d/b"));
        assert_eq!(file("new").unwrap(), at("new"));
        assert_eq!(file("f").unwrap(), at("f"));
        assert_eq!(file("to-f").unwrap(), at("f").canonicalize().unwrap());
        assert!(no(file("new/")) && no(file("no/new")) && no(file("f/")));
        assert_eq!(tree("new/").unwrap(), (at("new/"), true));
        assert_eq!(tree("d/").unwrap(), (at("d/b"), true));
        assert_eq!(tree("d").unwrap(), (at("d/b"), false));
        assert!(no(file("d")), "a directory is there");
        assert!(!for_dir(&at("to-d"), None).unwrap().made);
        for path in ["f", "to-f", "no/new"] {
            assert!(no(tree(path).map(|(path, _)| path)), "{path}");
        }
    }

    #[test]
    fn what_an_earlier_copy_may_have_left_is_never_followed_or_opened() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir(at("d")).unwrap();
        std::fs::create_dir(at("elsewhere")).unwrap();
        let base = Some(OsStr::new("b"));
        let links = ["../elsewhere", "../file", "nowhere"].map(Some);
        for link in links.into_iter().chain([None]) {
            match link {
                Some(link) => symlink(link, at("d/b")).unwrap(),
                None => pipe(&at("d/b")),
            }
            assert_eq!(for_file(&at("d"), base).unwrap().path, at("d/b"));
            assert_eq!(for_dir(&at("d"), base).unwrap_err().kind(), ErrorKind::InvalidPath);
            // If the caller names a pipe or device itself, that is refused: a file would replace it.
            if link.is_none() {
                let refused = for_file(&at("d/b"), base).unwrap_err();
                assert_eq!(refused.kind(), ErrorKind::InvalidPath);
            }
            std::fs::remove_file(at("d/b")).unwrap();
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    fn pipe(path: &Path) {
        crate::sys::fd::make_fifo(path);
    }
}
