//! Owns the directory in which root builds an image, and the namespaces of the build. It must not know what is built.
//!
//! mmdebstrap mounts `/proc`, `/sys` and more below the directory, and starts programs there. If fleetbox is killed, it
//! cannot undo this:
//!
//! 1. The tools run in a mount namespace and in a pid namespace, whose first process dies with fleetbox. The kernel then
//!    kills all processes of the pid namespace, and drops the mounts with the last process.
//! 2. The directory is left. Its lock (flock(2)) was released, so the next command removes it.

use std::fs::{File, TryLockError};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::OFlags;

use crate::base::env;
use crate::base::error::{Error, Result};
use crate::store::optional;
use crate::sys::nofollow;

const PREFIX: &str = "fleetbox-build-";

/// The program that runs another one in namespaces of its own, and its arguments. `setpriv` has the kernel kill `unshare`
/// with the thread that starts it, and `unshare` does the same with the first process of the pid namespace.
const NAMESPACE_WRAPPER: [&str; 9] = [
    "setpriv",
    "--pdeathsig=KILL",
    "unshare",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child=KILL",
    "--mount-proc",
    "--",
];

/// A directory for large temporary files, which is removed when dropped.
#[derive(Debug)]
pub(super) struct BuildScratchDir {
    dir: tempfile::TempDir,
    _lock: File,
}

impl BuildScratchDir {
    pub(super) fn new() -> Result<Self> {
        let parent = parent_dir();
        let io = |e| Error::io("create a directory in", &parent, e);
        let mut dir = tempfile::Builder::new();
        // apt gives up its rights while it fetches, and still has to reach its files.
        dir.prefix(PREFIX).permissions(std::fs::Permissions::from_mode(0o755));
        loop {
            let dir = dir.tempdir_in(&parent).map_err(io)?;
            let lock = open_dir(dir.path()).map_err(io)?;
            lock.lock().map_err(io)?;
            // Another process may have removed the directory before it had its lock.
            if dir.path().exists() {
                return Ok(Self { dir, _lock: lock });
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// A command that runs `program` in namespaces of its own.
pub(super) fn command_in_namespaces(program: &Path) -> Command {
    #[expect(clippy::disallowed_methods, reason = "mmdebstrap and its kin do the work")]
    let mut command = Command::new(NAMESPACE_WRAPPER[0]);
    command.args(&NAMESPACE_WRAPPER[1..]).arg(program);
    command
}

/// The directory for large temporary files. The root of an image has half a gigabyte and more, too much for a `/tmp` in
/// memory.
pub(super) fn parent_dir() -> PathBuf {
    env::path(env::TEMPORARY_DIR).unwrap_or_else(|| "/var/tmp".into())
}

fn open_dir(dir: &Path) -> std::io::Result<File> {
    nofollow::open_file(dir, OFlags::RDONLY | OFlags::DIRECTORY)
}

/// Removes the directories of builds that were killed. Returns the removed directories.
pub(crate) fn remove_abandoned() -> Result<Vec<PathBuf>> {
    remove_abandoned_in(&parent_dir())
}

fn remove_abandoned_in(parent: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    let user = rustix::process::geteuid().as_raw();
    for entry in optional::entries(parent)? {
        let path = entry.path();
        // Every user can make entries in this directory.
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.metadata().is_ok_and(|m| m.is_dir() && m.uid() == user);
        if !is_ours {
            continue;
        }
        let io = |e| Error::io("remove", &path, e);
        let lock = open_dir(&path).map_err(io)?;
        // Where namespaces are forbidden, a killed build leaves its mounts, and below them are files of the host.
        if has_mounts(&path)? {
            log::warn!("not removing {} because file systems are mounted under it", path.display());
            continue;
        }
        match lock.try_lock() {
            Ok(()) => nofollow::remove_dir_all(&path).map_err(io)?,
            Err(TryLockError::WouldBlock) => continue,
            Err(TryLockError::Error(e)) => return Err(io(e)),
        }
        removed.push(path);
    }
    Ok(removed)
}

fn has_mounts(dir: &Path) -> Result<bool> {
    let table = Path::new("/proc/self/mountinfo");
    let mounts = std::fs::read_to_string(table).map_err(|e| Error::io("read", table, e))?;
    Ok(mounts.contains(&format!(" {}/", dir.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_goes_when_nobody_builds_in_it() {
        let parent = tempfile::tempdir().unwrap();
        let [left, busy, other] = ["fleetbox-build-left", "fleetbox-build-busy", "other"]
            .map(|name| parent.path().join(name));
        for dir in [&left, &busy, &other] {
            std::fs::create_dir_all(dir.join("root/dev")).unwrap();
        }
        let lock = open_dir(&busy).unwrap();
        lock.lock().unwrap();
        assert_eq!(remove_abandoned_in(parent.path()).unwrap(), std::slice::from_ref(&left));
        assert!(!left.exists() && busy.join("root/dev").exists() && other.exists());
    }
}
