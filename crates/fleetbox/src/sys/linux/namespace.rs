//! Creates the holder's PID, user and network namespaces, and probes whether the host allows them. The *holder* is the
//! background process that runs a cluster's VMs and network.
//!
//! The PID namespace ties the VMMs to the holder: the holder is its PID 1, so the kernel kills everything in it when
//! the holder dies. An ordinary user first needs a user namespace, in which they are root. Entering a namespace changes
//! the caller for good, so only a fresh process, or for the network a fresh thread, may do it.

use std::ffi::CStr;
use std::io;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, getgid, getuid};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::base::env;
use crate::sys::process::{self, StepError};

/// Where the privileges to create the holder's namespaces come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NamespaceMode {
    /// A new user namespace, in which this process is root.
    User,
    /// The process is already root.
    Root,
}

/// One write to a file in `/proc` that sets up a user namespace.
struct ProcFileWrite {
    /// Describes the write in an error message.
    step: &'static str,
    path: &'static CStr,
    text: String,
}

fn label_step<T>(
    step: &'static str,
    limit: Option<&'static str>,
    result: io::Result<T>,
) -> Result<T, StepError> {
    result.map_err(|source| StepError { step, limit, source })
}

/// Makes this process's next child PID 1 of a new PID namespace. The process must be single-threaded.
pub(crate) fn enter() -> Result<(), StepError> {
    if !rustix::process::geteuid().is_root() {
        return enter_as(NamespaceMode::User);
    }
    // Root first tries without a user namespace, because some hosts forbid those even to root.
    match enter_as(NamespaceMode::Root) {
        // Root without `CAP_SYS_ADMIN`, as in a container, may still have user namespaces.
        Err(e) if e.source.kind() == io::ErrorKind::PermissionDenied => {
            enter_as(NamespaceMode::User)
        }
        entered => entered,
    }
}

fn enter_as(mode: NamespaceMode) -> Result<(), StepError> {
    // Read the ids first: in a new user namespace they are unmapped until the maps are written.
    let uid = getuid().as_raw();
    let gid = getgid().as_raw();

    let (flags, step, limit) = match mode {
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
    label_step(step, Some(limit), unshared.map_err(io::Error::from))?;

    if mode == NamespaceMode::User {
        // The cached answer was about the previous user namespace.
        crate::sys::user::HAS_SEVERAL_USERS.store(false, std::sync::atomic::Ordering::Relaxed);
        for write in &root_mapping_writes(uid, gid) {
            label_step(write.step, None, write_proc_file(write.path, &write.text))?;
        }
    }
    Ok(())
}

/// The writes that map this user and group to root in a new user namespace. The order matters: the kernel only accepts
/// an unprivileged `gid_map` once setgroups is denied (`user_namespaces(7)`).
fn root_mapping_writes(uid: u32, gid: u32) -> [ProcFileWrite; 3] {
    [
        ProcFileWrite {
            step: "deny setgroups",
            path: c"/proc/self/setgroups",
            text: "deny".to_owned(),
        },
        ProcFileWrite {
            step: "map the user",
            path: c"/proc/self/uid_map",
            text: format!("0 {uid} 1"),
        },
        ProcFileWrite {
            step: "map the group",
            path: c"/proc/self/gid_map",
            text: format!("0 {gid} 1"),
        },
    ]
}

/// Writes a file without allocating, so that the forked child of a multithreaded process can call it.
fn write_proc_file(path: &CStr, text: &str) -> io::Result<()> {
    let file = rustix::fs::open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, text.as_bytes())?;
    Ok(())
}

/// Whether this process may create a holder's namespaces. The first call probes the host, and later calls reuse the
/// answer.
pub(crate) fn is_usable() -> bool {
    static IS_USABLE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    if env::without_namespaces() {
        return false;
    }
    *IS_USABLE.get_or_init(probe_in_child)
}

/// Tries to create the namespaces in a throwaway child, so that this process stays where it is.
fn probe_in_child() -> bool {
    // Formatted before the fork, because the child must not allocate.
    let writes = root_mapping_writes(getuid().as_raw(), getgid().as_raw());
    // SAFETY: the child only makes system calls, which is allowed even if this process has other threads.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        process::exit_now(i32::from(try_namespaces(&writes).is_err()));
    }
    has_child_succeeded(pid)
}

/// Waits for the child, given what `fork` has returned.
fn has_child_succeeded(pid: libc::pid_t) -> bool {
    // A failed fork returns -1, which `waitpid` would take to mean any child.
    if pid < 0 {
        return false;
    }
    let Some(child) = Pid::from_raw(pid) else { return false };
    let waited = rustix::process::waitpid(Some(child), rustix::process::WaitOptions::empty());
    matches!(waited, Ok(Some((_, status))) if status.exit_status() == Some(0))
}

/// Creates a PID and a network namespace, directly or else inside a new user namespace. This runs in a forked child,
/// and must not allocate.
fn try_namespaces(writes: &[ProcFileWrite]) -> rustix::io::Result<()> {
    // SAFETY: only namespaces are unshared, never descriptors or memory.
    let unshare = |flags: UnshareFlags| unsafe { unshare_unsafe(flags) };
    let pid_and_network = UnshareFlags::NEWPID | UnshareFlags::NEWNET;
    if unshare(pid_and_network).is_ok() {
        return Ok(());
    }

    unshare(UnshareFlags::NEWUSER)?;
    for write in writes {
        write_proc_file(write.path, &write.text).map_err(|_| Errno::PERM)?;
    }
    // Some hosts allow a user namespace but grant no capabilities in it, so creating one proves nothing yet.
    unshare(pid_and_network)
}

/// Moves only the calling thread into a new network namespace. Existing sockets stay in the old one.
pub(crate) fn enter_network() -> io::Result<()> {
    // SAFETY: a network namespace is a property of the thread; memory and fds stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.map_err(io::Error::from)
}

/// Moves only the calling thread into an existing network namespace.
pub(crate) fn join_network(namespace: impl std::os::fd::AsFd) -> io::Result<()> {
    let kind = rustix::thread::LinkNameSpaceType::Network;
    Ok(rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(kind))?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_failed_fork_is_not_waited_for() {
        assert!(!super::has_child_succeeded(-1));
    }
}
