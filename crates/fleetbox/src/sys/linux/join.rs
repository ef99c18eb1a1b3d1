//! Runs a host program in a holder's network namespace, with the caller's own uid and files.
//!
//! ```text
//! caller ─► supervisor ─┬─► init     pid 1 of a new pid namespace
//!                       └─► program  in that namespace
//! ```
//!
//! The caller sees the supervisor as its child, so the supervisor forwards signals and ends as the program does. The init exits
//! when the supervisor, the caller or the holder is gone. The kernel then kills everything in the namespace, daemons included.
//!
//! Everything below [`NetworkEntry::enter`] runs between fork and exec, and must neither allocate nor take a lock.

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

struct NetworkEntry {
    network: File,
    user_namespace: File,
    holder: OwnedFd,
    caller: OwnedFd,
    hosts: Vec<u8>,
    /// `None` if the host has no such file.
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
    // SAFETY: no descriptor has this number, so the call only shows whether the kernel supports it.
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
        // The holder's namespace maps the user to 0, and the program's maps that back.
        uid_map: format!("{} 0 1", rustix::process::getuid().as_raw()),
        gid_map: format!("{} 0 1", rustix::process::getgid().as_raw()),
    };
    // SAFETY: `enter` only makes system calls.
    unsafe { command.pre_exec(move || entry.enter()) };
    Ok(())
}

/// With `hosts: resolve [!UNAVAIL=return] files`, the host's systemd-resolved would answer, and it knows no member.
fn with_files_first(nsswitch: &[u8]) -> String {
    String::from_utf8_lossy(nsswitch).replace("hosts:", "hosts: files ")
}

/// Only the holder's thread `network` is in the cluster's namespace.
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
    /// Returns `Ok` only in the program's process.
    fn enter(&self) -> io::Result<()> {
        // Root can enter directly. Anyone else first needs the rights of the holder's user namespace.
        let is_unprivileged = move_into_link_name_space(self.network.as_fd(), None).is_err();
        if is_unprivileged {
            move_into_link_name_space(self.user_namespace.as_fd(), None)?;
            move_into_link_name_space(self.network.as_fd(), None)?;
        }
        unshare(UnshareFlags::NEWPID)?;

        let signals = BlockedSignals::block();
        let supervisor = pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?;
        let Forked::Parent(init) = fork()? else {
            run_init([&supervisor, &self.holder, &self.caller])
        };
        if let Forked::Parent(program) = fork()? {
            supervise(program, init, &signals)
        }

        self.mount_private_files()?;
        if is_unprivileged {
            self.restore_user_ids()?;
        }
        signals.unblock();
        Ok(())
    }

    fn mount_private_files(&self) -> io::Result<()> {
        unshare(UnshareFlags::NEWNS)?;
        mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;
        // The hosts file lives on a tmpfs, so that nothing is left on disk. Any existing directory can hold that for a moment.
        mount(c"tmpfs", c"/proc", c"tmpfs", MountFlags::empty(), None)?;
        write_file(c"/proc/hosts", &self.hosts)?;
        mount_bind(c"/proc/hosts", c"/etc/hosts")?;
        if let Some(nsswitch) = &self.nsswitch {
            write_file(c"/proc/nsswitch.conf", nsswitch.as_bytes())?;
            mount_bind(c"/proc/nsswitch.conf", c"/etc/nsswitch.conf")?;
        }
        unmount(c"/proc", UnmountFlags::DETACH)?;
        // glibc asks nscd before it reads either file. Most hosts have no such directory.
        let _ = mount(c"tmpfs", c"/var/run/nscd", c"tmpfs", MountFlags::empty(), None);
        // A container that masks parts of /proc refuses this. The program then sees the host's process ids there.
        let _ = mount(
            c"proc",
            c"/proc",
            c"proc",
            MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC,
            None,
        );
        Ok(())
    }

    /// A nested user namespace restores the uid, and has no rights over the cluster's network.
    fn restore_user_ids(&self) -> io::Result<()> {
        // This lets ping work without a raw socket. It fails where /proc/sys is read-only.
        drop(write_file(c"/proc/sys/net/ipv4/ping_group_range", b"0 0"));
        unshare(UnshareFlags::NEWUSER)?;
        write_file(c"/proc/self/uid_map", self.uid_map.as_bytes())?;
        write_file(c"/proc/self/gid_map", self.gid_map.as_bytes())?;
        confine::no_new_privileges()
    }
}

/// Exits when one of the processes has ended.
fn run_init(watched: [&OwnedFd; 3]) -> ! {
    // SAFETY: these calls take plain integers, and this process uses no other descriptor afterwards.
    unsafe {
        // The kernel then reaps orphans by itself.
        libc::signal(libc::SIGCHLD, libc::SIG_IGN);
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

fn supervise(program: Pid, init: Pid, signals: &BlockedSignals) -> ! {
    // The caller's `spawn` waits for an inherited pipe to close. Its holds and locks must not stay open here either.
    files::close_from(0);
    let status = loop {
        match rustix::process::waitpid(Some(program), WaitOptions::NOHANG) {
            Ok(Some((_, status))) => break status,
            Ok(None) => signals.forward_next(program),
            Err(_) => exit_now(255),
        }
    };
    // The init can only be reaped once its namespace is empty.
    let _ = rustix::process::kill_process(init, rustix::process::Signal::KILL);
    await_child(init);
    exit_like(status, signals)
}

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
        signals.unblock();
    }
    exit_now(status.exit_status().unwrap_or(255))
}

/// All signals except those of job control. Blocking them also keeps the caller's handlers from running.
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
            // If the caller ignores this signal, children could not be waited for.
            libc::signal(libc::SIGCHLD, libc::SIG_DFL);
            Self(set)
        }
    }

    fn unblock(&self) {
        // SAFETY: the pointer is to a valid set.
        unsafe { libc::sigprocmask(libc::SIG_UNBLOCK, &raw const self.0, std::ptr::null_mut()) };
    }

    /// Waits for a signal, and passes it on if a process sent it. The terminal's signals reach the program directly.
    fn forward_next(&self, program: Pid) {
        // SAFETY: zeroes are a valid `siginfo_t`, and both pointers are to live values.
        unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            let signal = libc::sigwaitinfo(&raw const self.0, &raw mut info);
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
