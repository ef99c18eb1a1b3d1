//! Under sudo, gives the files that root created in the state directory to the user who invoked sudo. Otherwise, that
//! user could not use their own state directory afterwards.
//!
//! This is a recursive chown as root, in a tree that the user can change at any moment. The user must not be able to
//! redirect it to a file elsewhere. So it works on open descriptors instead of paths, never follows a symlink, and
//! skips files with several hard links.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Stat, Uid};
use rustix::io::Result;

/// How many levels of directories are visited. fleetbox's own files are at most five levels deep.
const DEPTH_MAX: usize = 16;

/// Gives root's files in a state directory to the invoking user when it is dropped, so this also happens after a
/// command has failed or was cancelled. Without sudo, it does nothing.
#[derive(Debug)]
pub(super) struct Handover {
    /// The state directory. In the comments of this file, "root" always means uid 0.
    root: PathBuf,
}

/// The user and group that own a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Owner {
    uid: u32,
    gid: u32,
}

impl Handover {
    pub(super) fn new(root: &Path) -> Self {
        // Remove any trailing slash, which would make the kernel follow a symlink despite `O_NOFOLLOW`.
        Self { root: root.components().collect() }
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        if let Some(uid) = crate::sys::user::invoking_uid() {
            // After a failure, some files still belong to root. The next command tries again.
            let _ = hand_over(&self.root, uid);
        }
    }
}

/// Gives all of root's files in the state directory to the invoking user, if [`choose_new_owner`] agrees.
fn hand_over(state_dir: &Path, invoking_uid: u32) -> Result<()> {
    let dir = open_nofollow(CWD, state_dir, OFlags::DIRECTORY)?;
    let parent = open_nofollow(&dir, c"..", OFlags::DIRECTORY)?;
    let dir_stat = rustix::fs::fstat(&dir)?;
    let parent_stat = rustix::fs::fstat(&parent)?;
    let Some(new_owner) =
        choose_new_owner(invoking_uid, owner_in(&dir_stat), owner_in(&parent_stat))
    else {
        return Ok(());
    };

    if dir_stat.st_uid == 0 {
        set_owner(&dir, new_owner)?;
    }
    hand_over_entries(&dir, &dir_stat, new_owner, DEPTH_MAX)
}

/// Decides who should own the state directory's files, or returns `None` to leave them alone.
///
/// They only go to the invoking user if the state directory already belongs to that user, or if it belongs to root but
/// its parent belongs to that user. The second case is a state directory that root has just created in the user's home.
/// Any other one is not the user's to take. The group is taken from the same directory as the user.
fn choose_new_owner(invoking_uid: u32, state_dir: Owner, parent: Owner) -> Option<Owner> {
    let candidate = if state_dir.uid == 0 { parent } else { state_dir };
    (invoking_uid != 0 && candidate.uid == invoking_uid).then_some(candidate)
}

fn hand_over_entries(
    dir: &OwnedFd,
    dir_stat: &Stat,
    new_owner: Owner,
    depth_left: usize,
) -> Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if ![c".", c".."].contains(&name) {
            // This fails for a symlink, or for an entry that has just been removed. Continue with the other entries.
            let _ = hand_over_entry(dir, dir_stat, name, new_owner, depth_left);
        }
    }
    Ok(())
}

/// Gives one entry of `dir` to the new owner, and recurses if it is a directory.
fn hand_over_entry(
    dir: &OwnedFd,
    dir_stat: &Stat,
    name: &CStr,
    new_owner: Owner,
    depth_left: usize,
) -> Result<()> {
    // The user may replace the entry at any time. So open it once, and only change the file through that descriptor.
    // `O_NONBLOCK` keeps the open from hanging on a FIFO.
    let file = open_nofollow(dir, name, OFlags::NONBLOCK)?;
    let opened = rustix::fs::fstat(&file)?;
    // The link count must come from a lookup by name. The user could hard-link one of root's files here and remove that
    // link right after the open, and `fstat` would then report a file with a single link.
    let named = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = FileType::from_raw_mode(named.st_mode);

    // The checks below describe the file that has this name now, so it must be the one that was opened.
    let is_opened_file = opened.st_dev == named.st_dev && opened.st_ino == named.st_ino;
    let is_on_same_file_system = named.st_dev == dir_stat.st_dev;
    // A file with a second hard link may be one of root's files elsewhere, which the user has linked to.
    let is_only_here =
        kind == FileType::Directory || (kind == FileType::RegularFile && named.st_nlink == 1);
    // Entries of other users are left alone. The new owner's directories may still contain files that root created.
    let has_expected_owner = named.st_uid == 0 || named.st_uid == new_owner.uid;
    if !(is_opened_file && is_on_same_file_system && is_only_here && has_expected_owner) {
        return Ok(());
    }

    if named.st_uid == 0 {
        set_owner(&file, new_owner)?;
    }
    if kind == FileType::Directory && depth_left > 0 {
        hand_over_entries(&file, &named, new_owner, depth_left - 1)?;
    }
    Ok(())
}

fn open_nofollow(
    dir: impl std::os::fd::AsFd,
    name: impl rustix::path::Arg,
    extra_flags: OFlags,
) -> Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | extra_flags;
    rustix::fs::openat(dir, name, flags, Mode::empty())
}

fn set_owner(file: &OwnedFd, owner: Owner) -> Result<()> {
    rustix::fs::fchown(file, Some(Uid::from_raw(owner.uid)), Some(Gid::from_raw(owner.gid)))
}

fn owner_in(stat: &Stat) -> Owner {
    Owner { uid: stat.st_uid, gid: stat.st_gid }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, chown, symlink};

    use super::*;

    const ROOT: Owner = Owner { uid: 0, gid: 0 };
    const USER: Owner = Owner { uid: 1000, gid: 100 };

    // In these tests, `root` is the state directory and `ROOT` is uid 0.
    #[test]
    fn only_the_invoking_users_own_place_becomes_theirs() {
        let other = Owner { uid: 1001, gid: 100 };
        for (invoking_uid, root, parent, expected) in [
            (1000, ROOT, USER, Some(USER)),
            (1000, USER, ROOT, Some(USER)),
            (1000, ROOT, ROOT, None),
            (1000, ROOT, other, None),
            (1000, other, USER, None),
            (0, ROOT, ROOT, None),
        ] {
            assert_eq!(
                choose_new_owner(invoking_uid, root, parent),
                expected,
                "{root:?} in {parent:?}"
            );
        }
    }

    // Symlink targets and files with a second hard link must keep uid 0 as their owner.
    #[test]
    fn what_links_lead_to_and_what_has_another_name_stays_roots() {
        if !rustix::process::geteuid().is_root() {
            crate::base::skip::skipped("only root can give files away");
            return;
        }
        let base = tempfile::tempdir().unwrap();
        let root = base.path().join("root");
        let outside = base.path().join("outside");
        std::fs::create_dir_all(root.join("deep/er")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        for file in [root.join("file"), root.join("deep/er/file"), outside.join("file")] {
            std::fs::write(file, "").unwrap();
        }
        symlink(&outside, root.join("link")).unwrap();
        std::fs::hard_link(outside.join("file"), root.join("second")).unwrap();
        chown(&root, Some(USER.uid), Some(USER.gid)).unwrap();
        let owner_of = |path: &str| {
            let metadata = base.path().join(path).symlink_metadata().unwrap();
            Owner { uid: metadata.uid(), gid: metadata.gid() }
        };

        let link = base.path().join("link");
        symlink(&root, &link).unwrap();
        assert!(hand_over(&link, USER.uid).is_err());
        hand_over(&root, USER.uid + 1).unwrap();
        assert_eq!(owner_of("root/file"), ROOT);

        hand_over(&root, USER.uid).unwrap();
        for path in ["root/file", "root/deep", "root/deep/er", "root/deep/er/file"] {
            assert_eq!(owner_of(path), USER, "{path}");
        }
        for path in ["outside", "outside/file", "root/link", "root/second"] {
            assert_eq!(owner_of(path), ROOT, "{path}");
        }
    }
}
