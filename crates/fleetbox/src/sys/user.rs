//! Identifies the user that fleetbox works for, and accesses files with that user's permissions.
//!
//! Under sudo the process runs as root, but works for the *invoking user*, who ran sudo. It uses that user's home
//! directory, and must not let them read files that only root can read. Permissions are only ever lowered on a
//! temporary thread, so the process itself never changes its user.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::system;
use crate::base::error::{Error, ErrorKind, Result};

/// The maximum number of a user's groups that are considered for file access.
const GROUPS_MAX: u16 = 256;

/// Returns the invoking user's home directory under sudo. Otherwise returns `$HOME`, or the directory in the password
/// database if that is unset.
pub(crate) fn home() -> Result<PathBuf> {
    if let Some(home) = invoking_uid().and_then(passwd_home) {
        return Ok(home);
    }
    if let Some(home) = std::env::var_os("HOME")
        && !home.is_empty()
    {
        return Ok(PathBuf::from(home));
    }
    passwd_home(rustix::process::getuid().as_raw()).ok_or_else(|| {
        Error::new(ErrorKind::StateRoot, "cannot find the user's home directory")
            .hint("set HOME or FLEETBOX_HOME")
    })
}

/// The invoking user, if this process runs under sudo and that user is not root.
pub(crate) fn invoking_uid() -> Option<u32> {
    let uid = std::env::var("SUDO_UID").ok()?.parse::<u32>().ok()?;
    // `sudo -u USER` also sets the variable, without granting privileges. Checking for uid 0 would not rule that out,
    // because an ordinary user's holder (the background process that runs the VMs) is root in its own user namespace.
    (uid != 0 && is_privileged()).then_some(uid)
}

/// The uid and gid of the invoking user (see [`invoking_uid`]).
pub(crate) fn invoking_ids() -> Option<(u32, u32)> {
    let uid = invoking_uid()?;
    let sudo_gid = std::env::var("SUDO_GID").ok().and_then(|gid| gid.parse::<u32>().ok());
    let gid = match sudo_gid {
        // Group 0 would keep the file access of root's group, so it counts as unknown. On most distributions, a user's
        // own group has the same number as the user.
        None | Some(0) => uid,
        Some(gid) => gid,
    };
    Some((uid, gid))
}

/// Runs `work` with only the file permissions of the user who ran sudo. Without sudo, it simply runs `work`.
pub fn as_invoking<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let Some(ids) = invoking_ids() else { return Ok(work()) };
    let mut output = None;
    with_file_rights(ids, Box::new(|| output = Some(work())))?;
    output.ok_or(io::ErrorKind::Interrupted.into())
}

/// Runs `work` with the file permissions of this user and group. `work` is boxed so that this function is compiled
/// once, not once for each caller.
fn with_file_rights((uid, gid): (u32, u32), work: Box<dyn FnOnce() + Send + '_>) -> io::Result<()> {
    let groups = user_groups(uid, gid);
    // The ids that govern file access are per thread (setfsuid(2)), and `take_file_rights` cannot be undone. So use a
    // thread that ends with the work.
    std::thread::scope(|scope| {
        let thread =
            scope.spawn(|| system::process::take_file_rights(uid, gid, &groups).map(|()| work()));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Opens a file for reading. Under sudo, it uses the permissions of the user who ran sudo.
pub fn open_as_invoking(path: &Path) -> io::Result<File> {
    as_invoking(|| File::open(path))?
}

/// Returns a user's groups, or only `gid` if the user is not in the password database.
fn user_groups(uid: u32, gid: u32) -> Vec<libc::gid_t> {
    let mut groups = vec![gid; GROUPS_MAX.into()];
    let mut count = libc::c_int::from(GROUPS_MAX);
    let Some(name) = passwd_field(uid, |entry| entry.pw_name) else { return vec![gid] };
    #[cfg(target_os = "macos")]
    let gid = gid.cast_signed();
    // SAFETY: the name is a live C string, and `count` is the length of `groups`.
    let status = unsafe {
        libc::getgrouplist(name.as_ptr(), gid, groups.as_mut_ptr().cast(), &raw mut count)
    };
    // The call fails if the user has more groups than fit, but still fills the buffer (getgrouplist(3)).
    let found = if status < 0 { GROUPS_MAX.into() } else { usize::try_from(count).unwrap_or(1) };
    groups.truncate(found);
    groups
}

/// The effective user's home directory according to the password database, ignoring the environment.
pub(crate) fn own_home() -> Option<PathBuf> {
    passwd_home(rustix::process::geteuid().as_raw())
}

/// Whether this process is root over several users' files. An ordinary user's holder is not: it is only root in a user
/// namespace that maps a single user.
pub(crate) fn is_privileged() -> bool {
    if !rustix::process::geteuid().is_root() {
        return false;
    }
    if HAS_SEVERAL_USERS.load(Ordering::Relaxed) {
        return true;
    }
    // Without this file there are no user namespaces.
    let Ok(map) = std::fs::read_to_string("/proc/self/uid_map") else { return true };
    let has_several_users = maps_several_users(&map);
    HAS_SEVERAL_USERS.store(has_several_users, Ordering::Relaxed);
    has_several_users
}

/// Caches a positive answer from `/proc/self/uid_map`, because [`is_privileged`] runs whenever a file is opened. Code
/// that enters another user namespace must clear it.
pub(super) static HAS_SEVERAL_USERS: AtomicBool = AtomicBool::new(false);

/// Whether a `uid_map` maps anything but exactly one user. Each line is a range of ids, and its third number is the
/// size of the range (`user_namespaces(7)`).
fn maps_several_users(map: &str) -> bool {
    let counts = map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    counts.fold(0, u64::saturating_add) != 1
}

fn passwd_home(uid: u32) -> Option<PathBuf> {
    let home = passwd_field(uid, |entry| entry.pw_dir)?;
    Some(PathBuf::from(std::ffi::OsStr::from_bytes(home.to_bytes())))
}

/// Returns the string that `field` selects from the user's entry in the password database.
fn passwd_field(uid: u32, field: fn(&libc::passwd) -> *mut libc::c_char) -> Option<CString> {
    let mut buffer = vec![0; 16 * 1024];
    // SAFETY: an all-zero passwd is a valid value for getpwuid_r to overwrite.
    let mut entry: libc::passwd = unsafe { std::mem::zeroed() };
    let mut found = std::ptr::null_mut();
    // SAFETY: every pointer is to a live local and `buffer`'s true length is given.
    let status = unsafe {
        libc::getpwuid_r(uid, &raw mut entry, buffer.as_mut_ptr(), buffer.len(), &raw mut found)
    };
    if status != 0 || found.is_null() || field(&entry).is_null() {
        return None;
    }
    // SAFETY: on success the entry's string fields are NUL-terminated strings inside `buffer`, which is still alive.
    Some(unsafe { CStr::from_ptr(field(&entry)) }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_of_a_namespace_with_one_user_is_that_user() {
        assert!(maps_several_users("         0          0 4294967295\n"));
        assert!(maps_several_users("0 1000 1\n1 100000 65536\n"));
        assert!(!maps_several_users("         0       1000          1\n"));
        assert!(maps_several_users(""));
    }
}
