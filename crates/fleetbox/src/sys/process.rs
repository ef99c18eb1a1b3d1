//! Owns the calls by which a holder and its warden start, wait for each other and end. It must not know what a holder
//! does.

use std::io;
use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

/// A failed step on the way into namespaces, described so that a user can act on it.
#[derive(Debug)]
pub(crate) struct StepError {
    pub step: &'static str,
    /// The setting of the kernel that may be too low for the step.
    pub limit: Option<&'static str>,
    pub source: io::Error,
}

/// When the parent process started.
#[cfg(target_os = "linux")]
pub(crate) fn parent_began() -> Option<SystemTime> {
    let parent = std::os::unix::process::parent_id();
    let status = std::fs::read_to_string(format!("/proc/{parent}/stat")).ok()?;
    // This is `starttime` of proc_pid_stat(5). The name before it may contain spaces.
    let ticks: u64 = status.rsplit(") ").next()?.split(' ').nth(19)?.parse().ok()?;
    let after_boot = Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second());
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    let uptime = Duration::try_from_secs_f64(uptime.split(' ').next()?.parse().ok()?).ok()?;
    SystemTime::now().checked_sub(uptime.checked_sub(after_boot)?)
}

/// When the parent process started.
#[cfg(target_os = "macos")]
pub(crate) fn parent_began() -> Option<SystemTime> {
    let parent = std::os::unix::process::parent_id().cast_signed();
    let size = libc::c_int::try_from(size_of::<libc::proc_bsdinfo>()).ok()?;
    // SAFETY: the structure consists of integers.
    let mut info: libc::proc_bsdinfo = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes at most `size` bytes.
    let written = unsafe {
        libc::proc_pidinfo(parent, libc::PROC_PIDTBSDINFO, 0, (&raw mut info).cast(), size)
    };
    let since_1970 =
        Duration::from_secs(info.pbi_start_tvsec) + Duration::from_micros(info.pbi_start_tvusec);
    (written == size).then(|| SystemTime::UNIX_EPOCH + since_1970)
}

/// Which side of a [`fork`] this is.
pub(crate) enum Forked {
    Parent(Pid),
    Child,
}

/// Forks. The process must have one thread.
pub(crate) fn fork() -> io::Result<Forked> {
    // SAFETY: the caller guarantees a single thread, so the child may do anything.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(Forked::Child),
        pid => Pid::from_raw(pid)
            .map(Forked::Parent)
            .ok_or_else(|| io::Error::other("fork returned no pid")),
    }
}

/// Whether this process ignores SIGHUP, as it does under nohup(1).
pub fn ignores_hang_up() -> bool {
    // SAFETY: zeroes are a valid `sigaction`, and without a new action the call only writes the current one there.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Exits at once, without running exit handlers: those of a test binary or a CLI must not run in a holder.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit takes any code and never returns.
    unsafe { libc::_exit(code) }
}

/// Makes a broken pipe an error of the write instead of a signal. Rust's start-up does this before `main`, which a
/// re-executed process never reaches.
pub(crate) fn ignore_sigpipe() {
    // SAFETY: setting a disposition to SIG_IGN has no precondition.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Waits until the child has exited, and reaps it.
pub(crate) fn await_child(child: Pid) {
    await_exit(child, WaitIdOptions::empty());
}

/// macOS reports a stopped child whether it is asked to or not (xnu's `kern_exit.c`). So all systems are asked to.
#[expect(clippy::disallowed_methods, reason = "a warden has no runtime")]
fn await_exit(child: Pid, options: WaitIdOptions) {
    let wait = |options| waitid(WaitId::Pid(child), options | WaitIdOptions::STOPPED);
    let mut backoff = crate::base::timeouts::READY_POLL;
    loop {
        match wait(options | WaitIdOptions::EXITED) {
            Err(rustix::io::Errno::INTR) => {}
            // With `NOWAIT` the same stop is reported until the child goes on.
            Ok(Some(status)) if status.stopped() || status.continued() => {
                std::thread::sleep(backoff.step());
            }
            _ => return,
        }
    }
}

/// Waits until the child has exited, and then kills all processes of the group that it led. The child is reaped last: as
/// long as it is not, no other group can have its number.
pub(crate) fn await_group_leader(child: Pid) {
    await_exit(child, WaitIdOptions::NOWAIT);
    // The group may be empty.
    let _ = kill_process_group(child, Signal::KILL);
    await_child(child);
}

/// A child that has exited and is not reaped yet. A process that inherits orphans finds them so.
pub(crate) fn exited_child() -> Option<Pid> {
    // SAFETY: all-zero is a valid siginfo_t; waitid only writes to it.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: the pointer is to a live local.
    if unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, options) } != 0 {
        return None;
    }
    if matches!(info.si_code, libc::CLD_STOPPED | libc::CLD_CONTINUED) {
        return None;
    }
    // SAFETY: waitid filled in the fields for an exited child, or left si_pid zero.
    Pid::from_raw(unsafe { info.si_pid() })
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[expect(clippy::zombie_processes, reason = "`await_group_leader` reaps the child")]
    fn what_a_leader_started_ends_with_it() {
        // The pipe stays open as long as the background process lives.
        let mut leader = Command::new("sh");
        leader.args(["-c", "sleep 1000 & kill -s KILL $$"]).stdout(Stdio::piped()).process_group(0);
        let mut leader = leader.spawn().unwrap();
        await_group_leader(Pid::from_child(&leader));
        assert_eq!(leader.stdout.take().unwrap().read(&mut [0]).unwrap(), 0);
    }

    #[test]
    #[expect(clippy::zombie_processes, reason = "`await_group_leader` reaps the child")]
    fn a_leader_that_is_stopped_has_not_ended() {
        let script = "while sleep 0.2; do kill -s CONT $$; done & kill -s STOP $$; echo on";
        let mut leader = Command::new("sh");
        let mut leader =
            leader.args(["-c", script]).stdout(Stdio::piped()).process_group(0).spawn().unwrap();
        await_group_leader(Pid::from_child(&leader));
        assert_eq!(io::read_to_string(leader.stdout.take().unwrap()).unwrap(), "on\n");
    }
}
