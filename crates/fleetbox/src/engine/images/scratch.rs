//! Provides the temporary directory and the namespaces for an image build that runs as root, so that a killed build
//! leaves no mounts or processes behind.
//!
//! mmdebstrap mounts `/proc`, `/sys` and more below the directory, and starts programs there. If fleetbox is killed, it
//! cannot undo any of that, so the cleanup works without it:
//!
//! 1. The tools run in their own mount and PID namespaces, whose first process dies with fleetbox. The kernel then
//!    kills every process in the PID namespace, and the mounts disappear with the last one.
//! 2. The directory remains, but the kernel has released its lock (flock(2)). A later command sees that and removes it.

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

/// The command line that runs a program in new namespaces. `setpriv` makes the kernel kill `unshare` when the thread
/// that started it exits, and `--kill-child` passes that on to the first process of the PID namespace.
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

/// A directory for a build's temporary files. It is locked while the build runs, and removed when dropped.
#[derive(Debug)]
pub(super) struct BuildScratchDir {
    dir: tempfile::TempDir,
    _lock: File,
}

impl BuildScratchDir {
    pub(super) fn new() -> Result<Self> {
        let parent = parent_dir();
        let create_error = |e| Error::io("create a directory in", &parent, e);
        let mut builder = tempfile::Builder::new();
        // apt drops its privileges while it downloads, and must still be able to reach its files.
        builder.prefix(PREFIX).permissions(std::fs::Permissions::from_mode(0o755));
        loop {
            let dir = builder.tempdir_in(&parent).map_err(create_error)?;
            let lock = open_dir(dir.path()).map_err(create_error)?;
            lock.lock().map_err(create_error)?;
            // Until it was locked, the directory looked abandoned, so another process may have removed it.
            if dir.path().exists() {
                return Ok(Self { dir, _lock: lock });
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Creates a command that runs `program` in new mount and PID namespaces.
pub(super) fn command_in_namespaces(program: &Path) -> Command {
    #[expect(clippy::disallowed_methods, reason = "an image build runs external tools")]
    let mut command = Command::new(NAMESPACE_WRAPPER[0]);
    command.args(&NAMESPACE_WRAPPER[1..]).arg(program);
    command
}

/// The directory for large temporary files. An image's root file system takes half a gigabyte or more, which is too
/// much for a `/tmp` that lives in memory.
pub(super) fn parent_dir() -> PathBuf {
    env::path(env::TEMPORARY_DIR).unwrap_or_else(|| "/var/tmp".into())
}

fn open_dir(dir: &Path) -> std::io::Result<File> {
    nofollow::open_file(dir, OFlags::RDONLY | OFlags::DIRECTORY)
}

/// Removes the directories of killed builds, and returns their paths.
pub(crate) fn remove_abandoned() -> Result<Vec<PathBuf>> {
    remove_abandoned_in(&parent_dir())
}

fn remove_abandoned_in(parent: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    let user = rustix::process::geteuid().as_raw();
    for entry in optional::entries(parent)? {
        // Any user can create entries in the parent directory, so the name alone proves nothing.
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user);
        if !is_ours {
            continue;
        }

        let path = entry.path();
        let remove_error = |e| Error::io("remove", &path, e);
        let lock = open_dir(&path).map_err(remove_error)?;
        // On a host that forbids namespaces, a killed build leaves its mounts behind. Removing the directory would then
        // descend into them and reach the host's own files.
        if has_mounts(&path)? {
            log::warn!("not removing {} because file systems are mounted under it", path.display());
            continue;
        }
        match lock.try_lock() {
            Ok(()) => nofollow::remove_dir_all(&path).map_err(remove_error)?,
            // The build is still running.
            Err(TryLockError::WouldBlock) => continue,
            Err(TryLockError::Error(e)) => return Err(remove_error(e)),
        }
        removed.push(path);
    }
    Ok(removed)
}

/// Whether any file system is mounted below `dir`.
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
