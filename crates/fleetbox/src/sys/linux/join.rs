//! Runs a host program in a cluster's network namespace, with the caller's own uid and files. This implements `net
//! run`. The namespace belongs to the *holder*, the background process that runs the cluster's VMs.
//!
//! The program also gets its own PID namespace, so that nothing it starts can outlive it or the cluster. A process
//! cannot move itself into a new PID namespace, only its children, so the spawned child forks twice more and stays
//! behind as a *supervisor*:
//!
//! ```text
//! caller ─► supervisor ─┬─► init     PID 1 of a new PID namespace
//!                       └─► program  in that namespace
//! ```
//!
//! The caller sees the supervisor as its child, so the supervisor forwards signals and exits the same way as the
//! program. The init process exits when the supervisor, the caller or the holder is gone. The kernel then kills
//! everything in the namespace, daemons included.
//!
//! [`NetworkEntry::enter`] and everything it calls run between fork and exec, and must neither allocate nor take a
//! lock.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, unmount,
};
use rustix::process::{Pid, PidfdFlags, WaitOptions, WaitStatus, pidfd_open};
use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};

use super::{confine, files};
use crate::sys::process::{Forked, await_child, exit_now, fork};

/// The supervisor's exit code if it cannot learn or reproduce how the program ended.
const UNKNOWN_EXIT_CODE: i32 = 255;

/// Everything that the child needs, opened and formatted before the fork.
struct NetworkEntry {
    /// The cluster's network namespace.
    network: File,
    user_namespace: File,
    /// A pidfd, which becomes readable when the holder exits.
    holder: OwnedFd,
    /// A pidfd of the calling process.
    caller: OwnedFd,
    /// The program's `/etc/hosts`.
    hosts: Vec<u8>,
    /// The program's `/etc/nsswitch.conf`, or `None` if the host has no such file.
    nsswitch: Option<String>,
    uid_map: String,
    gid_map: String,
}

/// Makes the command run in the holder's network, with `hosts` as its `/etc/hosts`.
pub(crate) fn join_network(
    command: &mut Command,
    holder_pid: u32,
    hosts: Vec<u8>,
) -> io::Result<()> {
    // The supervisor and the init process depend on close_range(2), so check for it while an error can still be
    // explained.
    // SAFETY: no descriptor has this number, so the call closes nothing.
    if unsafe { libc::syscall(libc::SYS_close_range, u32::MAX, u32::MAX, 0) } != 0 {
        return Err(io::Error::other("this needs Linux 5.9 or newer"));
    }
    let holder = Pid::from_raw(holder_pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
    let entry = NetworkEntry {
        holder: pidfd_open(holder, PidfdFlags::empty())?,
        caller: pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?,
        network: open_cluster_namespace(holder_pid)?,
        user_namespace: File::open(format!("/proc/{holder_pid}/ns/user"))?,
        hosts,
        nsswitch: std::fs::read("/etc/nsswitch.conf").ok().map(|text| with_files_first(&text)),
        // The holder's user namespace maps the user to 0, and the program's nested one maps 0 back to the user.
        uid_map: format!("{} 0 1", rustix::process::getuid().as_raw()),
        gid_map: format!("{} 0 1", rustix::process::getgid().as_raw()),
    };
    // SAFETY: `enter` only makes system calls.
    unsafe { command.pre_exec(move || entry.enter()) };
    Ok(())
}

/// Makes name lookups try `/etc/hosts` first. With a line such as `hosts: resolve [!UNAVAIL=return] files`, the host's
/// systemd-resolved would give the final answer, and it does not know the cluster's members.
fn with_files_first(nsswitch: &[u8]) -> String {
    String::from_utf8_lossy(nsswitch).replace("hosts:", "hosts: files ")
}

/// Opens the cluster's network namespace. Only the holder's thread named `network` is in it, so this searches the
/// holder's threads.
fn open_cluster_namespace(holder_pid: u32) -> io::Result<File> {
    for thread in std::fs::read_dir(format!("/proc/{holder_pid}/task"))? {
        let thread = thread?.path();
        if std::fs::read(thread.join("comm")).is_ok_and(|name| name == b"network\n") {
            return File::open(thread.join("ns/net"));
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

impl NetworkEntry {
    /// Enters the namespaces and forks the init process and the program. It returns `Ok` only in the program's process,
    /// which then goes on to exec.
    fn enter(&self) -> io::Result<()> {
        // Root can enter directly. Anyone else must first join the holder's user namespace to gain the capabilities.
        let is_unprivileged = move_into_link_name_space(self.network.as_fd(), None).is_err();
        if is_unprivileged {
            move_into_link_name_space(self.user_namespace.as_fd(), None)?;
            move_into_link_name_space(self.network.as_fd(), None)?;
        }
        unshare(UnshareFlags::NEWPID)?;

        // Block signals before forking. One that arrives early then stays pending until the supervisor waits for it.
        let signals = BlockedSignals::block();
        let supervisor = pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?;
        // The first child after `unshare` becomes PID 1 of the new namespace. That cannot be the program, because PID 1
        // must watch the three processes whose exit ends the namespace.
        let Forked::Parent(init) = fork()? else {
            run_init([&supervisor, &self.holder, &self.caller])
        };
        if let Forked::Parent(program) = fork()? {
            supervise(program, init, &signals)
        }

        // From here on, this is the program's process.
        self.mount_private_files()?;
        if is_unprivileged {
            self.restore_user_ids()?;
        }
        signals.unblock();
        Ok(())
    }

    /// Gives the program its own `/etc/hosts`, `/etc/nsswitch.conf` and `/proc`, in a mount namespace that the host
    /// does not see.
    fn mount_private_files(&self) -> io::Result<()> {
        unshare(UnshareFlags::NEWNS)?;
        mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;

        // The files live on a tmpfs, so that nothing is left on disk. It needs a mount point only until they are
        // bind-mounted into place. Any existing directory would do, and this borrows `/proc`.
        mount(c"tmpfs", c"/proc", c"tmpfs", MountFlags::empty(), None)?;
        write_file(c"/proc/hosts", &self.hosts)?;
        mount_bind(c"/proc/hosts", c"/etc/hosts")?;
        if let Some(nsswitch) = &self.nsswitch {
            write_file(c"/proc/nsswitch.conf", nsswitch.as_bytes())?;
            mount_bind(c"/proc/nsswitch.conf", c"/etc/nsswitch.conf")?;
        }
        unmount(c"/proc", UnmountFlags::DETACH)?;

        // Hide the socket of nscd, which glibc would ask before reading either file. This fails on most hosts, which
        // have no such directory.
        let _ = mount(c"tmpfs", c"/var/run/nscd", c"tmpfs", MountFlags::empty(), None);
        // Show the new PID namespace in /proc. A container that masks parts of /proc refuses this, and the program then
        // sees the host's process ids there.
        let _ = mount(
            c"proc",
            c"/proc",
            c"proc",
            MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC,
            None,
        );
        Ok(())
    }

    /// Makes the program run under the caller's uid and gid instead of as root of the holder's user namespace. The
    /// nested user namespace that does this also has no capabilities over the cluster's network.
    fn restore_user_ids(&self) -> io::Result<()> {
        // This lets ping work without a raw socket. It fails where /proc/sys is read-only.
        drop(write_file(c"/proc/sys/net/ipv4/ping_group_range", b"0 0"));
        unshare(UnshareFlags::NEWUSER)?;
        write_file(c"/proc/self/uid_map", self.uid_map.as_bytes())?;
        write_file(c"/proc/self/gid_map", self.gid_map.as_bytes())?;
        confine::no_new_privileges()
    }
}

/// Runs PID 1 of the namespace, which exits as soon as one of the `watched` pidfds reports that its process has exited.
fn run_init(watched: [&OwnedFd; 3]) -> ! {
    // SAFETY: these calls take plain integers, and this process uses no other descriptor afterwards.
    unsafe {
        // PID 1 inherits all orphans. With SIGCHLD ignored, the kernel reaps them automatically.
        libc::signal(libc::SIGCHLD, libc::SIG_IGN);
        // This process never calls exec, so it would keep all of the caller's descriptors open. Move the pidfds to
        // numbers 0 to 2, so that one call can close everything else.
        for (number, fd) in (0..).zip(watched) {
            libc::dup2(fd.as_raw_fd(), number);
        }
    }
    files::close_from(3);
    // SAFETY: the three descriptors stay open until the process exits.
    let fds = [0, 1, 2].map(|number| unsafe { std::os::fd::BorrowedFd::borrow_raw(number) });
    let mut polled = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    let _ = rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, None));
    exit_now(0)
}

/// Forwards signals to the program until it exits, then tears down the namespace and exits like the program.
fn supervise(program: Pid, init: Pid, signals: &BlockedSignals) -> ! {
    // The caller's `spawn` waits for an inherited close-on-exec pipe to close, and this process never calls exec. It
    // must not keep the caller's holder connections and locks open either.
    files::close_from(0);
    let status = loop {
        match rustix::process::waitpid(Some(program), WaitOptions::NOHANG) {
            Ok(Some((_, status))) => break status,
            // SIGCHLD is among the awaited signals, so this also returns when the program exits.
            Ok(None) => signals.forward_next(program),
            Err(_) => exit_now(UNKNOWN_EXIT_CODE),
        }
    };
    // Killing PID 1 kills the whole namespace. It can only be reaped once the namespace is empty, so nothing that the
    // program started is left after this wait.
    let _ = rustix::process::kill_process(init, rustix::process::Signal::KILL);
    await_child(init);
    exit_like(status, signals)
}

/// Ends this process with the same exit code or signal as `status`.
fn exit_like(status: WaitStatus, signals: &BlockedSignals) -> ! {
    if let Some(signal) = status.terminating_signal() {
        // A core dump of this process would be a copy of the caller's memory.
        let _ =
            rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
        // SAFETY: both calls take plain integers.
        unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
        // The raised signal is blocked, and only takes effect here.
        signals.unblock();
    }
    exit_now(status.exit_status().unwrap_or(UNKNOWN_EXIT_CODE))
}

/// The set of signals that the supervisor blocks and waits for: all except those of job control. Blocking them also
/// keeps the signal handlers inherited from the caller from running. The job control signals keep their effect, so that
/// Ctrl-Z stops the supervisor together with the program.
struct BlockedSignals(libc::sigset_t);

impl BlockedSignals {
    fn block() -> Self {
        // SAFETY: zeroes are a valid set, and the pointers are to that live local.
        unsafe {
            let mut set = std::mem::zeroed();
            libc::sigfillset(&raw mut set);
            for signal in [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
                libc::sigdelset(&raw mut set, signal);
            }
            libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
            // The caller may ignore SIGCHLD. Children would then be reaped automatically, and could not be waited for.
            libc::signal(libc::SIGCHLD, libc::SIG_DFL);
            Self(set)
        }
    }

    fn unblock(&self) {
        // SAFETY: the pointer is to a valid set.
        unsafe { libc::sigprocmask(libc::SIG_UNBLOCK, &raw const self.0, std::ptr::null_mut()) };
    }

    /// Waits for a signal, and forwards it if another process sent it. Signals from the terminal already reach the
    /// program directly.
    fn forward_next(&self, program: Pid) {
        // SAFETY: zeroes are a valid `siginfo_t`, and both pointers are to live values.
        unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            let signal = libc::sigwaitinfo(&raw const self.0, &raw mut info);
            // A positive `si_code` means that the kernel generated the signal.
            if signal > 0 && info.si_code <= 0 {
                libc::kill(program.as_raw_pid(), signal);
            }
        }
    }
}

fn unshare(flags: UnshareFlags) -> io::Result<()> {
    // SAFETY: this file only unshares namespaces, never descriptors or memory.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

fn write_file(path: &CStr, content: &[u8]) -> io::Result<()> {
    let file = rustix::fs::open(
        path,
        OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC,
        Mode::from_raw_mode(0o644),
    )?;
    io::Write::write_all(&mut File::from(file), content)
}
