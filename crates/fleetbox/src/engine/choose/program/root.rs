//! Keeps root from running a downloaded executable that another user could have replaced.
//!
//! Under sudo, the state directory belongs to another user. That user can replace a file at any time, even between a
//! checksum test and the start of the program. Root therefore runs a copy below its own home directory, where no other
//! user can modify any directory on the path, and verifies that copy before each use.

use std::io::Read;
use std::path::Path;

use rustix::fs::{Mode, OFlags, Stat};

use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};
use crate::sys::{nofollow, user};

/// The most that is read from a file. The published executables are about 5 MiB.
const BYTES_MAX: u64 = 64 << 20;

/// The state directory in which this process stores downloaded executables. That is `paths`, unless the process is root
/// and other users could modify that directory.
pub(super) fn download_paths(paths: &Paths) -> Result<Paths> {
    if !user::is_privileged() || only_root_can_modify(paths.root()) {
        return Ok(paths.clone());
    }
    let refused = |reason: &str| {
        Error::new(ErrorKind::StateRoot, "cannot store a VMM binary for root")
            .because(reason)
            .hint("install cloud-hypervisor, or set FLEETBOX_HOME to a directory that only root can write to")
    };
    let home = user::own_home().ok_or_else(|| refused("root has no home directory"))?;
    // The home directory may be a link that the distribution made, such as from /root to /var/roothome.
    let home = home.canonicalize().map_err(|e| Error::io("find", &home, e))?;
    let root_paths = Paths::at(&home.join(".fleetbox"))?;
    make_private_dir(root_paths.root())?;
    if !only_root_can_modify(root_paths.root()) {
        return Err(refused(&format!("other users can modify {}", root_paths.root().display())));
    }
    Ok(root_paths)
}

/// Whether only root can modify the file and every directory on its path, and none of them is a symlink. A component
/// that does not exist yet passes, because root will create it.
fn only_root_can_modify(path: &Path) -> bool {
    path.ancestors().all(|part| match rustix::fs::lstat(part) {
        Ok(stat) => is_protected(&stat),
        Err(e) => e == rustix::io::Errno::NOENT,
    })
}

fn is_protected(stat: &Stat) -> bool {
    let mode = Mode::from_raw_mode(stat.st_mode);
    // In a directory with the sticky bit, such as /tmp, other users cannot remove root's files.
    let is_writable_by_others =
        mode.intersects(Mode::WGRP | Mode::WOTH) && !mode.contains(Mode::SVTX);
    let is_link = rustix::fs::FileType::from_raw_mode(stat.st_mode).is_symlink();
    stat.st_uid == 0 && !is_writable_by_others && !is_link
}

/// Whether the file exists and matches the published checksum. It cannot change after this check, because
/// [`download_paths`] has made sure that no other user can modify its directory.
pub(super) fn is_published(file: &Path, sha256: &str) -> bool {
    read(file).is_ok_and(|bytes| digest(&bytes) == sha256)
}

/// Copies the user's file to root's directory if it matches the published checksum, and returns whether it did.
pub(super) fn copy_if_published(from: &Path, to: &Path, sha256: &str) -> Result<bool> {
    // The user could change the file at any moment, so read it only once, and write exactly the bytes that were hashed.
    let Ok(bytes) = read(from) else { return Ok(false) };
    if digest(&bytes) != sha256 {
        return Ok(false);
    }
    if let Some(dir) = to.parent() {
        make_private_dir(dir)?;
    }
    let temporary = to.with_added_extension("new");
    write_atomic(&temporary, &bytes)?;
    super::install(&temporary, to)?;
    Ok(true)
}

fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    nofollow::open_file(file, OFlags::RDONLY)?.take(BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn digest(bytes: &[u8]) -> String {
    crate::base::text::hex(&Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    const USER: u32 = 54_321;

    #[test]
    fn only_the_published_file_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("theirs");
        let to = dir.path().join("cache/monitors/ours");
        let sha256 = digest(b"published");
        assert!(!copy_if_published(&from, &to, &sha256).unwrap());
        std::fs::write(&from, "evil").unwrap();
        assert!(!copy_if_published(&from, &to, &sha256).unwrap() && !to.exists());
        std::fs::write(&from, "published").unwrap();
        assert!(copy_if_published(&from, &to, &sha256).unwrap());
        assert_eq!(to.metadata().unwrap().permissions().mode() & 0o777, 0o755);
        assert!(is_published(&to, &sha256));
        // The file is changed after the copy.
        std::fs::write(&to, "evil").unwrap();
        assert!(!is_published(&to, &sha256));
        assert!(!is_published(&dir.path().join("none"), &sha256));
    }

    #[test]
    fn a_place_that_a_user_can_change_is_not_roots_alone() {
        if !user::is_privileged() {
            crate::base::skip::skipped("only root has such a place");
            return;
        }
        let base = tempfile::tempdir().unwrap();
        let root = base.path().join("home/.fleetbox");
        std::fs::create_dir_all(&root).unwrap();
        assert!(only_root_can_modify(&root) && only_root_can_modify(&root.join("not/there")));
        let paths = Paths::at(&root).unwrap();
        assert_eq!(download_paths(&paths).unwrap().root(), root);
        chown(base.path().join("home"), Some(USER), Some(USER)).unwrap();
        assert!(!only_root_can_modify(&root), "a user could rename it");
        chown(base.path().join("home"), Some(0), Some(0)).unwrap();
        std::fs::set_permissions(&root, std::fs::Permissions::from_mode(0o770)).unwrap();
        assert!(!only_root_can_modify(&root), "a group could write to it");
        std::fs::set_permissions(&root, std::fs::Permissions::from_mode(0o700)).unwrap();
        symlink(&root, base.path().join("link")).unwrap();
        assert!(!only_root_can_modify(&base.path().join("link")));
    }
}
