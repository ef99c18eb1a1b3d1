//! Restricts a child with landlock(7), the kernel's sandbox for unprivileged processes. It limits which files the child
//! can open, on hosts where the child cannot get a private root directory, and which processes it can signal. The
//! caller chooses the files.

use std::fs::File;
use std::io;

use landlock::{
    ABI, Access, AccessFs, PathBeneath, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    RulesetError, Scope,
};

/// `LANDLOCK_CREATE_RULESET_VERSION`.
const QUERY_VERSION: libc::c_uint = 1;

/// Returns the kernel's landlock ABI version, or 0 if landlock is unavailable.
pub(crate) fn version() -> u32 {
    let no_attributes = std::ptr::null::<libc::c_void>();
    // SAFETY: with this flag, the call reads no memory and creates nothing. It only returns the version.
    let version = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, no_attributes, 0_usize, QUERY_VERSION)
    };
    u32::try_from(version).unwrap_or(0)
}

/// Builds a ruleset that only allows access to `files`, and to everything below those that are directories. Each can be
/// read and executed, and also written if it is paired with `true`.
pub(crate) fn rules<'f>(
    files: impl Iterator<Item = (&'f File, bool)>,
) -> io::Result<RulesetCreated> {
    // Stay at ABI version 3, because later versions would also deny the ioctls on /dev/kvm. The crate omits any right
    // that the kernel does not know, or that does not apply to a regular file.
    let all = AccessFs::from_all(ABI::V3);
    let read_only = AccessFs::from_read(ABI::V3);
    let rules = files.map(|(file, writable)| {
        // `Refer` would allow moving and linking files between directories.
        let access = if writable { all & !AccessFs::Refer } else { read_only };
        Ok::<_, RulesetError>(PathBeneath::new(file, access))
    });
    Ruleset::default()
        .handle_access(all)
        .and_then(|set| set.create()?.add_rules(rules))
        .map_err(io::Error::other)
}

/// Prevents the calling thread and its descendants from signalling any other process. This does nothing before Linux
/// 6.12. Safe between fork and exec.
pub(super) fn scope_signals() -> io::Result<()> {
    let set = Ruleset::default().scope(Scope::Signal).and_then(Ruleset::create);
    restrict(&set.map_err(|_| io::Error::last_os_error())?)
}

/// Applies the rules to the calling thread and its descendants. Safe between fork and exec.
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
        let open = tempfile::tempdir().unwrap();
        let closed = tempfile::tempdir().unwrap();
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
