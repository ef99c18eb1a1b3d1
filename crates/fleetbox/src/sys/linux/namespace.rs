//! Owns entering namespaces. It must only be called in a fresh process or, for the
//! network, on a fresh thread.

use std::ffi::CStr;
use std::io;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, getgid, getuid};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::base::env;
use crate::sys::process::{self, StepError};

/// The rights with which the holder makes its namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NamespaceMode {
    /// An ordinary user, through a user namespace.
    User,
    /// Root itself.
    Root,
}

fn label_step<T>(
    step: &'static str,
    limit: Option<&'static str>,
    result: io::Result<T>,
) -> Result<T, StepError> {
    result.map_err(|source| StepError { step, limit, source })
}

/// Makes the next child of this process start in a pid namespace of its own: as root if the process is root, because
/// some hosts forbid user namespaces even to root, else through a user namespace. The process must have one thread.
pub(crate) fn enter() -> Result<(), StepError> {
    if !rustix::process::geteuid().is_root() {
        return enter_as(NamespaceMode::User);
    }
    match enter_as(NamespaceMode::Root) {
        // Root without `CAP_SYS_ADMIN`, as in a container, may still have user namespaces.
        Err(e) if e.source.kind() == io::ErrorKind::PermissionDenied => {
            enter_as(NamespaceMode::User)
        }
        entered => entered,
    }
}

/// In tier `User` this process first enters a user namespace in which it is root.
fn enter_as(tier: NamespaceMode) -> Result<(), StepError> {
    let (uid, gid) = (getuid().as_raw(), getgid().as_raw());
    let (flags, what, limit) = match tier {
        NamespaceMode::User => (
            UnshareFlags::NEWUSER | UnshareFlags::NEWPID,
            "create a user namespace",
            "user.max_user_namespaces",
        ),
        NamespaceMode::Root => {
            (UnshareFlags::NEWPID, "create a pid namespace", "user.max_pid_namespaces")
        }
    };
    // SAFETY: no flag here changes what file descriptors or memory the process shares.
    let unshared = unsafe { unshare_unsafe(flags) };
    label_step(what, Some(limit), unshared.map_err(io::Error::from))?;
    if tier == NamespaceMode::User {
        crate::sys::user::HAS_SEVERAL_USERS.store(false, std::sync::atomic::Ordering::Relaxed);
        for (what, path, text) in &root_mapping_writes(uid, gid) {
            label_step(what, None, write_proc_file(path, text))?;
        }
    }
    Ok(())
}

/// What makes this user root in its own user namespace: the step, the file, and what to write there. setgroups must be
/// denied before an unprivileged `gid_map` is accepted (`user_namespaces(7)`).
fn root_mapping_writes(uid: u32, gid: u32) -> [(&'static str, &'static CStr, String); 3] {
    [
        ("deny setgroups", c"/proc/self/setgroups", "deny".to_owned()),
        ("map the user", c"/proc/self/uid_map", format!("0 {uid} 1")),
        ("map the group", c"/proc/self/gid_map", format!("0 {gid} 1")),
    ]
}

/// Allocates no memory, so that a child may call it whatever threads its parent has.
fn write_proc_file(path: &CStr, text: &str) -> io::Result<()> {
    let file = rustix::fs::open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, text.as_bytes())?;
    Ok(())
}

/// Whether this process may make the namespaces of a holder. The first call tries it in a child. Some hosts allow a user
/// namespace and no rights in it, so the child also makes a network.
pub(crate) fn is_usable() -> bool {
    static IS_USABLE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    if env::without_namespaces() {
        return false;
    }
    *IS_USABLE.get_or_init(|| {
        let maps = root_mapping_writes(getuid().as_raw(), getgid().as_raw());
        // SAFETY: the child only makes system calls, which is allowed whatever threads this process has.
        match unsafe { libc::fork() } {
            0 => {
                let own = UnshareFlags::NEWPID | UnshareFlags::NEWNET;
                // SAFETY: neither descriptors nor memory are unshared.
                let entered = unsafe {
                    unshare_unsafe(own).or_else(|_| {
                        unshare_unsafe(UnshareFlags::NEWUSER)?;
                        let mapped =
                            maps.iter().all(|(_, path, text)| write_proc_file(path, text).is_ok());
                        if mapped { unshare_unsafe(own) } else { Err(Errno::PERM) }
                    })
                };
                process::exit_now(i32::from(entered.is_err()))
            }
            pid => Pid::from_raw(pid).is_some_and(|pid| {
                let ended =
                    rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::empty());
                matches!(ended, Ok(Some((_, status))) if status.exit_status() == Some(0))
            }),
        }
    })
}

/// Moves only the calling thread into a new network namespace. Older sockets stay in the old one.
pub(crate) fn enter_network() -> io::Result<()> {
    // SAFETY: a network namespace is a property of the thread; memory and fds stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.map_err(io::Error::from)
}

/// Moves only the calling thread into that network namespace.
pub(crate) fn join_network(namespace: impl std::os::fd::AsFd) -> io::Result<()> {
    let kind = rustix::thread::LinkNameSpaceType::Network;
    Ok(rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(kind))?)
}
