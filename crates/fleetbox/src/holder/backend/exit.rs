//! Explains why a VMM has exited, and distinguishes a VMM that was killed from outside from one that failed.
//!
//! A request also fails if a user or the OOM killer ends the VMM in the middle of it. Such a failure must not be blamed
//! on the VMM or on the snapshot that it was restoring.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use super::contract::EndWatch;
use crate::base::error::{Error, ErrorKind};
use crate::base::timeouts;
use crate::model::spec::Name;

const KILLED_BY: &str = "its VMM was killed by signal";
/// VMMs catch SIGTERM and SIGINT, and exit with status 0.
const ASKED_TO_QUIT: &str = "its VMM was asked to quit";

/// Describes the exit of a VMM that fleetbox did not kill.
///
/// `memory_ran_out` means that the OOM killer struck in any cgroup while the VMM ran. The kernel only provides a count
/// of such kills, so the message cannot claim that this VMM was the victim.
pub(super) fn describe(
    status: io::Result<ExitStatus>,
    guest_shut_down: bool,
    memory_ran_out: bool,
) -> String {
    let status = match status {
        Ok(status) => status,
        Err(e) => return format!("its VMM was lost: {e}"),
    };
    match (status.code(), status.signal()) {
        (Some(0), _) if guest_shut_down => "the guest shut down".to_owned(),
        (Some(0), _) => ASKED_TO_QUIT.to_owned(),
        (Some(code), _) => format!("its VMM failed with status {code}"),
        (None, Some(libc::SIGKILL)) if memory_ran_out => format!(
            "{KILLED_BY} 9, and the host or a cgroup ran out of memory while it was running: start fewer or smaller VMs"
        ),
        (None, Some(signal)) => format!("{KILLED_BY} {signal}"),
        (None, None) => "its VMM ended".to_owned(),
    }
}

/// Checks whether a request has just failed because the VMM was killed from outside. If so, returns the error to report
/// in place of the request's own.
pub(crate) async fn killed(vm: &Name, mut ended: EndWatch) -> Option<Error> {
    // A VMM's sockets close a moment before its exit is reported, so the reason may not be there yet.
    let waited =
        tokio::time::timeout(timeouts::VMM_EXIT_NOTICE, ended.wait_for(Option::is_some)).await;
    let reason = waited.ok()?.ok()?.clone()?;
    if !is_external_kill(&reason) {
        return None;
    }
    let error = Error::new(ErrorKind::HolderDied, "the VM has stopped").because(&reason);
    Some(error.vm(vm.as_str()).hint("start it again").about_stopped_vm())
}

/// Whether a text from [`describe`] names a signal that another process sends, as opposed to a crash such as SIGSEGV.
/// It has to parse the text, because that is all that an `EndWatch` carries.
fn is_external_kill(reason: &str) -> bool {
    if reason == ASKED_TO_QUIT {
        return true;
    }
    let Some(rest) = reason.strip_prefix(KILLED_BY) else { return false };
    // The remark about memory may follow the number, after a comma.
    let signal = rest.split(',').next().unwrap_or_default().trim();
    matches!(signal.parse::<i32>(), Ok(libc::SIGKILL | libc::SIGTERM | libc::SIGINT | libc::SIGHUP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_from_outside_and_a_crash_is_not() {
        let outside = |status, memory_ran_out| {
            is_external_kill(&describe(Ok(ExitStatus::from_raw(status)), false, memory_ran_out))
        };
        assert!(outside(libc::SIGKILL, false) && outside(libc::SIGKILL, true));
        assert!(outside(libc::SIGTERM, false) && outside(0, false));
        for crash in [libc::SIGSEGV, libc::SIGABRT, libc::SIGSYS, 1 << 8] {
            assert!(!outside(crash, false), "{crash}");
        }
    }
}
