//! Wraps the process calls that a holder and its warden need: forking, waiting for children, and exiting. It also reads
//! the parent's start time and a signal disposition.
//!
//! The *holder* is the background process that runs a cluster's VMs and network. The *warden* is its parent, which
//! cleans up if the holder is killed.

use std::io;
use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

/// A failure to enter namespaces, with enough detail to tell the user how to fix it.
#[derive(Debug)]
pub(crate) struct StepError {
    /// The action that failed, worded to follow "cannot", such as "create a user namespace".
    pub step: &'static str,
    /// The sysctl whose limit the step may have reached.
    pub limit: Option<&'static str>,
    pub source: io::Error,
}

/// When the parent process started.
#[cfg(target_os = "linux")]
pub(crate) fn parent_start_time() -> Option<SystemTime> {
    let parent = std::os::unix::process::parent_id();
    let stat = std::fs::read_to_string(format!("/proc/{parent}/stat")).ok()?;
    // `starttime` is field 22 in proc_pid_stat(5). Field 2, the name in parentheses, may contain spaces, so count from
    // field 3.
    let from_field_3 = stat.rsplit(") ").next()?;
    let start_ticks: u64 = from_field_3.split(' ').nth(22 - 3)?.parse().ok()?;
    let uptime_at_start =
        Duration::from_millis(start_ticks * 1000 / rustix::param::clock_ticks_per_second());

    // That time is relative to the boot. Compare it with the current uptime to get a wall-clock time.
    let uptime_text = std::fs::read_to_string("/proc/uptime").ok()?;
    let uptime_s: f64 = uptime_text.split(' ').next()?.parse().ok()?;
    let uptime = Duration::try_from_secs_f64(uptime_s).ok()?;
    SystemTime::now().checked_sub(uptime.checked_sub(uptime_at_start)?)
}

/// When the parent process started.
#[cfg(target_os = "macos")]
pub(crate) fn parent_start_time() -> Option<SystemTime> {
    let parent = std::os::unix::process::parent_id().cast_signed();
    let size = libc::c_int::try_from(size_of::<libc::proc_bsdinfo>()).ok()?;
    // SAFETY: the structure consists of integers.
    let mut info: libc::proc_bsdinfo = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes at most `size` bytes.
    let written = unsafe {
        libc::proc_pidinfo(parent, libc::PROC_PIDTBSDINFO, 0, (&raw mut info).cast(), size)
    };
    let since_epoch =
        Duration::from_secs(info.pbi_start_tvsec) + Duration::from_micros(info.pbi_start_tvusec);
    (written == size).then(|| SystemTime::UNIX_EPOCH + since_epoch)
}

/// Which side of a [`fork`] this is.
pub(crate) enum Forked {
    Parent(Pid),
    Child,
}

/// Forks this process, which must be single-threaded.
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
    // SAFETY: all zeros is a valid `sigaction`. With a null new action, the call only stores the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Exits immediately, without running exit handlers. A holder is a re-executed test binary or CLI, whose handlers must
/// not run in it.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit takes any code and never returns.
    unsafe { libc::_exit(code) }
}

/// Makes a write to a broken pipe return an error instead of raising SIGPIPE. Rust's runtime normally sets this up just
/// before `main`, which a re-executed process never reaches.
pub(crate) fn ignore_sigpipe() {
    // SAFETY: setting a disposition to SIG_IGN has no precondition.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Waits until the child has exited, and reaps it.
pub(crate) fn await_child(child: Pid) {
    await_exit(child, WaitIdOptions::empty());
}

/// Blocks until the child has exited. The child is reaped unless `options` contains `NOWAIT`.
#[expect(clippy::disallowed_methods, reason = "a warden has no runtime")]
fn await_exit(child: Pid, options: WaitIdOptions) {
    // macOS reports a stopped child even when asked only for exits (xnu's `kern_exit.c`). Ask for stops everywhere, so
    // that all systems take the same path.
    let options = options | WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
    let mut backoff = crate::base::timeouts::READY_POLL;
    loop {
        match waitid(WaitId::Pid(child), options) {
            Err(rustix::io::Errno::INTR) => {}
            // With `NOWAIT`, the same stop is reported again until the child continues. Sleep to avoid spinning.
            Ok(Some(status)) if status.stopped() || status.continued() => {
                std::thread::sleep(backoff.step());
            }
            _ => return,
        }
    }
}

/// Waits until the child has exited, and then kills the rest of the process group that it led.
pub(crate) fn await_group_leader(child: Pid) {
    // Leave the child a zombie for now. Once it is reaped, its pid could be reused as the id of an unrelated group, and
    // the kill would hit that group.
    await_exit(child, WaitIdOptions::NOWAIT);
    // The group may be empty.
    let _ = kill_process_group(child, Signal::KILL);
    await_child(child);
}

/// Returns a child that has exited, without reaping it or blocking. A process that inherits orphans uses this to find
/// them.
pub(crate) fn exited_child() -> Option<Pid> {
    // SAFETY: all-zero is a valid siginfo_t; waitid only writes to it.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: the pointer is to a live local.
    if unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, options) } != 0 {
        return None;
    }
    // macOS also reports stopped children here (see `await_exit`).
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
