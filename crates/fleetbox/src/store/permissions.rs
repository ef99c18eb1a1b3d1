//! Checks that a directory is safe to use as the state directory, based on its owner and mode. Nothing is changed.
//!
//! The state directory contains SSH keys, and programs that fleetbox runs. It is rejected if another user could have
//! planted files in it, or could replace them.

use std::io;
use std::path::Path;

use rustix::fs::{FileType, Mode, Stat};

use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::{nofollow, user};

/// The user who wants to use the state directory.
#[derive(Debug, Clone, Copy)]
struct StateDirUser {
    uid: u32,
    /// The user who called sudo, if any.
    invoking_uid: Option<u32>,
}

/// Returns an error if the state directory is unsafe or unusable. A missing directory is fine, because it will be
/// created with access for its owner only.
pub(super) fn check(state_dir: &Path) -> Result<()> {
    let stat = match stat_state_dir(state_dir) {
        Ok(stat) => stat,
        // The directory is missing, or cannot exist, for example because a file is in its path. Nothing can have been
        // planted in it then. Starting a VM creates the directory, and reports the error if that fails.
        Err(e) if e.kind() != io::ErrorKind::PermissionDenied => return Ok(()),
        Err(e) if !user::is_privileged() => return Err(refusal(state_dir, &e.to_string())),
        // Root is denied when the path contains another user's symlink, which `nofollow` refuses to follow.
        Err(e) => {
            return Err(Error::new(
                ErrorKind::StateRoot,
                format!("cannot use the state directory {}", state_dir.display()),
            )
            .hint("set FLEETBOX_HOME to the directory's real path, without symlinks")
            .source(e));
        }
    };

    // A directory that belongs to root is safe, but it is useless if this user cannot write to it. The Go fleetbox, a
    // separate tool with the same default state directory, leaves it that way, so this case has its own hint.
    let uid = rustix::process::geteuid().as_raw();
    if stat.st_uid == 0 && is_write_denied(state_dir) {
        let hint = "use a directory that you own: `export FLEETBOX_HOME=~/.fleetbox-rs`. The Go fleetbox leaves \
            ~/.fleetbox owned by root";
        return Err(refusal(state_dir, "it belongs to root").hint(hint));
    }

    match permission_problem(&stat, StateDirUser { uid, invoking_uid: user::invoking_uid() }) {
        None => Ok(()),
        Some(problem) => Err(refusal(state_dir, &problem)),
    }
}

fn is_write_denied(dir: &Path) -> bool {
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK) == Err(rustix::io::Errno::ACCESS)
}

/// Ordinary users may follow their own symlinks, but root must not follow a symlink that another user controls.
fn stat_state_dir(state_dir: &Path) -> io::Result<Stat> {
    if user::is_privileged() {
        return Ok(rustix::fs::fstat(nofollow::open_dir(state_dir)?)?);
    }
    Ok(rustix::fs::stat(state_dir)?)
}

/// Describes why a directory with this owner and mode is unsafe for `user`, or returns `None` if it is safe.
fn permission_problem(stat: &Stat, user: StateDirUser) -> Option<String> {
    // A file in the directory's place is reported later, when starting a VM tries to create the directory.
    if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
        return None;
    }

    let owner = stat.st_uid;
    let is_trusted_owner = owner == 0 || owner == user.uid || user.invoking_uid == Some(owner);
    if !is_trusted_owner {
        return Some(format!(
            "it belongs to user {owner}, but fleetbox is running as user {}",
            user.uid
        ));
    }

    let mode = Mode::from_raw_mode(stat.st_mode);
    if mode.contains(Mode::WOTH) {
        return Some("it is world-writable".to_owned());
    }
    // Many distributions give each user a private group with the same number, and use a umask of 002. Write access for
    // that group is common and harmless.
    if mode.contains(Mode::WGRP) && stat.st_gid != owner {
        return Some(format!("group {} can write to it", stat.st_gid));
    }
    None
}

fn refusal(state_dir: &Path, problem: &str) -> Error {
    let message = format!("cannot use the state directory {}", state_dir.display());
    Error::new(ErrorKind::StateRoot, message).because(problem).hint(
        "set FLEETBOX_HOME to a directory that you own and that others cannot write to (chmod go-w)",
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    fn why(uid: u32, gid: u32, mode: rustix::fs::RawMode, user: StateDirUser) -> Option<String> {
        let mut stat = rustix::fs::stat("/").unwrap();
        stat.st_uid = uid;
        stat.st_gid = gid;
        stat.st_mode = 0o040_000 | mode;
        permission_problem(&stat, user)
    }

    // "A root" is a state directory.
    #[test]
    fn a_root_of_somebody_elses_or_that_others_can_write_to_is_refused() {
        let user = StateDirUser { uid: 1000, invoking_uid: None };
        let root = StateDirUser { uid: 0, invoking_uid: None };
        let sudo = StateDirUser { uid: 0, invoking_uid: Some(1000) };
        for (uid, gid, mode, who, refused) in [
            (1000, 1000, 0o700, user, false),
            (1000, 1000, 0o775, user, false),
            (1000, 100, 0o755, user, false),
            (1000, 100, 0o775, user, true),
            (1000, 1000, 0o777, user, true),
            (1000, 1000, 0o1777, user, true),
            (1001, 1001, 0o755, user, true),
            (0, 0, 0o755, user, false),
            (0, 0, 0o775, user, false),
            (0, 0, 0o700, root, false),
            (0, 0, 0o755, sudo, false),
            (1000, 1000, 0o700, sudo, false),
            (1001, 1001, 0o700, sudo, true),
            (1000, 1000, 0o700, root, true),
        ] {
            let why = why(uid, gid, mode, who);
            assert_eq!(why.is_some(), refused, "{uid}:{gid} {mode:o} for {who:?}: {why:?}");
        }
    }

    #[test]
    fn what_is_not_there_and_ones_own_directory_are_fine() {
        let base = tempfile::tempdir().unwrap();
        let root = base.path().join("root");
        check(&root).unwrap();
        std::fs::create_dir(&root).unwrap();
        check(&root).unwrap();
        std::fs::set_permissions(&root, std::fs::Permissions::from_mode(0o777)).unwrap();
        let error = check(&root).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StateRoot);
        assert!(error.hint_text().is_some() && error.report().contains("world-writable"));
    }

    // "Root" is uid 0, which must not follow an ordinary user's symlink.
    #[test]
    fn root_uses_no_state_dir_behind_a_link_of_a_users() {
        if !user::is_privileged() {
            crate::base::skip::skipped("only root can make files of other users");
            return;
        }
        let base = tempfile::tempdir().unwrap();
        let home = base.path().join("home");
        let root = base.path().join("root");
        std::fs::create_dir(&home).unwrap();
        std::fs::create_dir(&root).unwrap();
        symlink(&root, home.join("link")).unwrap();
        check(&home.join("link")).unwrap();
        chown(&home, Some(54_321), Some(54_321)).unwrap();
        let error = check(&home.join("link")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StateRoot);
        assert!(error.report().contains("the link link"), "{}", error.report());
        check(&home).unwrap_err();
    }
}
