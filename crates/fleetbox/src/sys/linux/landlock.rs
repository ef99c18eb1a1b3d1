//! Owns landlock (landlock(7)): which version this kernel has, and restricting a child to a set of files. It must not
//! choose the files.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

/// `LANDLOCK_CREATE_RULESET_VERSION`.
const VERSION: libc::c_uint = 1;
/// `LANDLOCK_RULE_PATH_BENEATH`.
const PATH_BENEATH: libc::c_uint = 1;
/// `LANDLOCK_ACCESS_FS_*` of the first version: execute, write, read a file, read a directory, remove (2 rights), make
/// (7 rights).
const ACCESS_1: u64 = (1 << 13) - 1;
/// The rights to link to another directory (version 2) and to truncate (version 3).
const REFER: u64 = 1 << 13;
const TRUNCATE: u64 = 1 << 14;
const EXECUTE: u64 = 1;
const WRITE_FILE: u64 = 1 << 1;
const READ_FILE: u64 = 1 << 2;
const READ_DIR: u64 = 1 << 3;

/// `LANDLOCK_SCOPE_SIGNAL`, since version 6.
const SCOPE_SIGNAL: u64 = 1 << 1;

/// The version of the kernel's landlock interface; 0 if the kernel has none.
pub(crate) fn version() -> u32 {
    let (no_attributes, no_size): (*const libc::c_void, usize) = (std::ptr::null(), 0);
    // SAFETY: with this flag the call reads no memory and makes nothing; it only answers.
    let answer = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, no_attributes, no_size, VERSION)
    };
    u32::try_from(answer).unwrap_or(0)
}

/// `struct landlock_path_beneath_attr`.
#[repr(C, packed)]
struct PathBeneath {
    allowed: u64,
    parent: RawFd,
}

/// A set of rules that allows reading and running these files, and everything below these directories, and also writing
/// if the flag is set; all else is refused.
pub(crate) fn rules<'f>(files: impl Iterator<Item = (&'f File, bool)>) -> io::Result<OwnedFd> {
    let mut handled = ACCESS_1;
    let version = version();
    for (since, access) in [(2, REFER), (3, TRUNCATE)] {
        if version >= since {
            handled |= access;
        }
    }
    // SAFETY: the first version's attributes are one 64-bit word, which lives through the call.
    let set = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, &raw const handled, size_of::<u64>(), 0)
    };
    let set =
        RawFd::try_from(set).ok().filter(|set| *set >= 0).ok_or_else(io::Error::last_os_error)?;
    // SAFETY: the kernel just made this descriptor; nothing else owns it.
    let set = unsafe { OwnedFd::from_raw_fd(set) };
    for (file, writable) in files {
        let mut allowed = EXECUTE | READ_FILE | READ_DIR;
        if writable {
            allowed |= ACCESS_1 | handled & TRUNCATE;
        }
        if !file.metadata()?.is_dir() {
            allowed &= EXECUTE | WRITE_FILE | READ_FILE | TRUNCATE;
        }
        let rule = PathBeneath { allowed: allowed & handled, parent: file.as_raw_fd() };
        // SAFETY: the rule lives through the call and has the kernel's layout.
        let added = unsafe {
            libc::syscall(
                libc::SYS_landlock_add_rule,
                set.as_raw_fd(),
                PATH_BENEATH,
                &raw const rule,
                0,
            )
        };
        if added != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(set)
}

/// Keeps this thread, and what it starts, from sending signals to other processes, if the kernel can do this (Linux
/// 6.12). Safe between fork and exec.
pub(super) fn keep_signals_inside() -> io::Result<()> {
    // `struct landlock_ruleset_attr`: rights to files, rights to the network, scopes.
    let attributes = [0, 0, SCOPE_SIGNAL];
    let (size, flags) = (size_of_val(&attributes), 0);
    // SAFETY: the attributes live through the call and have the kernel's layout.
    let set = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, &raw const attributes, size, flags)
    };
    match RawFd::try_from(set) {
        Ok(set) if set >= 0 => restrict(set),
        // An older kernel does not know the attribute.
        _ => Ok(()),
    }
}

/// Restricts this thread, and what it starts, to the rules. Safe between fork and exec.
pub(super) fn restrict(rules: RawFd) -> io::Result<()> {
    // SAFETY: the call takes plain integers.
    match unsafe { libc::syscall(libc::SYS_landlock_restrict_self, rules, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_signals_no_other_process() {
        if version() < 6 {
            crate::base::skip::skipped("this kernel's landlock does not know signals");
            return;
        }
        #[expect(clippy::disallowed_methods, reason = "the process only waits for a signal")]
        let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = rustix::process::Pid::from_child(&other);
        let signalled = std::thread::spawn(move || {
            crate::sys::linux::confine::no_new_privileges().unwrap();
            keep_signals_inside().unwrap();
            rustix::process::test_kill_process(pid)
        });
        let signalled = signalled.join().unwrap();
        other.kill().unwrap();
        other.wait().unwrap();
        assert_eq!(signalled, Err(rustix::io::Errno::PERM));
    }

    #[test]
    fn a_thread_is_kept_to_its_files() {
        if version() == 0 {
            crate::base::skip::skipped("this kernel has no landlock");
            return;
        }
        let (open, closed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for dir in [&open, &closed] {
            std::fs::write(dir.path().join("file"), "x").unwrap();
        }
        let rules = rules([(&File::open(open.path()).unwrap(), false)].into_iter()).unwrap();
        std::thread::spawn(move || {
            crate::sys::linux::confine::no_new_privileges().unwrap();
            restrict(rules.as_raw_fd()).unwrap();
            assert!(std::fs::read(open.path().join("file")).is_ok());
            assert!(std::fs::read(closed.path().join("file")).is_err());
            assert!(std::fs::write(open.path().join("file"), "y").is_err());
        })
        .join()
        .unwrap();
    }
}
