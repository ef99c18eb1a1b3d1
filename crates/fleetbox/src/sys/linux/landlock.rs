//! Owns landlock (landlock(7)): which version this kernel has, and restricting a child to a set of files. It must not
//! choose the files.

use std::fs::File;
use std::io;

use landlock::{
    ABI, Access, AccessFs, PathBeneath, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    RulesetError, Scope,
};

/// `LANDLOCK_CREATE_RULESET_VERSION`.
const QUERY_VERSION: libc::c_uint = 1;

/// The version of the kernel's landlock interface; 0 if the kernel has none.
pub(crate) fn version() -> u32 {
    let (no_attributes, no_size): (*const libc::c_void, usize) = (std::ptr::null(), 0);
    // SAFETY: with this flag the call reads no memory and makes nothing; it only answers.
    let answer = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, no_attributes, no_size, QUERY_VERSION)
    };
    u32::try_from(answer).unwrap_or(0)
}

/// A set of rules that allows reading and running these files, and everything below these directories, and also writing
/// if the flag is set; all else is refused.
pub(crate) fn rules<'f>(
    files: impl Iterator<Item = (&'f File, bool)>,
) -> io::Result<RulesetCreated> {
    // Later versions would also refuse the ioctls of /dev/kvm. The crate leaves out what a kernel or a plain file lacks.
    let (all, read) = (AccessFs::from_all(ABI::V3), AccessFs::from_read(ABI::V3));
    let rules = files.map(|(file, writable)| {
        Ok::<_, RulesetError>(PathBeneath::new(
            file,
            if writable { all & !AccessFs::Refer } else { read },
        ))
    });
    Ruleset::default()
        .handle_access(all)
        .and_then(|set| set.create()?.add_rules(rules))
        .map_err(io::Error::other)
}

/// Keeps this thread, and what it starts, from sending signals to other processes, if the kernel can do this (Linux
/// 6.12). Safe between fork and exec.
pub(super) fn scope_signals() -> io::Result<()> {
    let set = Ruleset::default().scope(Scope::Signal).and_then(Ruleset::create);
    restrict(&set.map_err(|_| io::Error::last_os_error())?)
}

/// Restricts this thread, and what it starts, to the rules. Safe between fork and exec.
pub(super) fn restrict(rules: &RulesetCreated) -> io::Result<()> {
    // Wrapping the crate's error would allocate.
    rules.try_clone()?.restrict_self().map(drop).map_err(|_| io::Error::last_os_error())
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
            scope_signals().unwrap();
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
            restrict(&rules).unwrap();
            assert!(std::fs::read(open.path().join("file")).is_ok());
            assert!(std::fs::read(closed.path().join("file")).is_err());
            assert!(std::fs::write(open.path().join("file"), "y").is_err());
        })
        .join()
        .unwrap();
    }
}
