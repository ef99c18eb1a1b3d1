//! Owns finding out who the user is: their ids and home directory, which under sudo are the invoking user's. It also owns
//! reading files with that user's rights. It must not change the user of the process.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::system;
use crate::base::error::{Error, ErrorKind, Result};

/// The most groups of a user that count for files.
const GROUPS_MAX: u16 = 256;

/// The user's home directory: under sudo that of the user who called sudo, else `$HOME`, else that of the password
/// database.
pub(crate) fn home() -> Result<PathBuf> {
    if let Some(home) = invoking_uid().and_then(passwd_home) {
        return Ok(home);
    }
    std::env::var_os("HOME")
        .filter(|h| !h.is_empty())
        .map(PathBuf::from)
        .or_else(|| passwd_home(rustix::process::getuid().as_raw()))
        .ok_or_else(|| {
            Error::new(ErrorKind::StateRoot, "cannot find the user's home directory")
                .hint("set HOME or FLEETBOX_HOME")
        })
}

/// The user who called sudo, if this process runs under sudo and that user is not root.
pub(crate) fn invoking_uid() -> Option<u32> {
    let named = std::env::var("SUDO_UID").ok()?.parse::<u32>().ok()?;
    // `sudo -u` sets the variable, too, and a holder of that user is root in its namespace.
    (named != 0 && is_privileged()).then_some(named)
}

/// The user and the group of [`invoking_uid`].
pub(crate) fn invoking_ids() -> Option<(u32, u32)> {
    let uid = invoking_uid()?;
    let named = std::env::var("SUDO_GID").ok().and_then(|gid| gid.parse().ok());
    // A user's own group has the user's number on most distributions.
    Some((uid, named.filter(|gid| *gid != 0).unwrap_or(uid)))
}

/// Runs `work` with the rights to files that the user who called sudo has, and no more. Without sudo it only runs
/// `work`.
pub fn as_invoking<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let Some(ids) = invoking_ids() else { return Ok(work()) };
    let mut done = None;
    with_file_rights(ids, Box::new(|| done = Some(work())))?;
    done.ok_or(io::ErrorKind::Interrupted.into())
}

/// The box keeps this from being compiled for each caller.
fn with_file_rights((uid, gid): (u32, u32), work: Box<dyn FnOnce() + Send + '_>) -> io::Result<()> {
    let groups = user_groups(uid, gid);
    // The user whose rights count for files belongs to a thread (setfsuid(2)).
    std::thread::scope(|scope| {
        let thread =
            scope.spawn(|| system::process::take_file_rights(uid, gid, &groups).map(|()| work()));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Opens a file for reading, under sudo with the rights of the user who called sudo.
pub fn open_as_invoking(path: &Path) -> io::Result<File> {
    as_invoking(|| File::open(path))?
}

/// The groups of a user; only `gid` if the password database does not know the user.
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
    // With more groups than that, the first ones are there (getgrouplist(3)).
    let found = if status < 0 { GROUPS_MAX.into() } else { usize::try_from(count).unwrap_or(1) };
    groups.truncate(found);
    groups
}

/// The home directory of this process's user in the password database, whatever the environment says.
pub(crate) fn own_home() -> Option<PathBuf> {
    passwd_home(rustix::process::geteuid().as_raw())
}

/// Whether this process can use the files of several users: it is root, and not only root in a user namespace with a
/// single user, as an ordinary user's holder is.
pub(crate) fn is_privileged() -> bool {
    if !rustix::process::geteuid().is_root() {
        return false;
    }
    if HAS_SEVERAL_USERS.load(Ordering::Relaxed) {
        return true;
    }
    // Without this file there are no user namespaces.
    let Ok(map) = std::fs::read_to_string("/proc/self/uid_map") else { return true };
    let has = maps_several_users(&map);
    HAS_SEVERAL_USERS.store(has, Ordering::Relaxed);
    has
}

/// Whether the process's user namespace is known to have several users. Each opening of a file asks for that. Whoever enters
/// another user namespace must clear it.
pub(super) static HAS_SEVERAL_USERS: AtomicBool = AtomicBool::new(false);

/// The last number of each line is the number of users (`user_namespaces(7)`).
fn maps_several_users(map: &str) -> bool {
    let counts = map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    counts.fold(0, u64::saturating_add) != 1
}

fn passwd_home(uid: u32) -> Option<PathBuf> {
    let home = passwd_field(uid, |entry| entry.pw_dir)?;
    Some(PathBuf::from(std::ffi::OsStr::from_bytes(home.to_bytes())))
}

/// A text of the user's entry in the password database.
fn passwd_field(uid: u32, text: fn(&libc::passwd) -> *mut libc::c_char) -> Option<CString> {
    let mut buffer = vec![0; 16 * 1024];
    // SAFETY: an all-zero passwd is a valid value for getpwuid_r to overwrite.
    let mut entry: libc::passwd = unsafe { std::mem::zeroed() };
    let mut found = std::ptr::null_mut();
    // SAFETY: every pointer is to a live local and `buffer`'s true length is given.
    let status = unsafe {
        libc::getpwuid_r(uid, &raw mut entry, buffer.as_mut_ptr(), buffer.len(), &raw mut found)
    };
    if status != 0 || found.is_null() || text(&entry).is_null() {
        return None;
    }
    // SAFETY: on success the texts of the entry are NUL-terminated strings inside `buffer`, which is still alive.
    Some(unsafe { CStr::from_ptr(text(&entry)) }.to_owned())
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
