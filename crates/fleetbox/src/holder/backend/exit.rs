//! Owns the reasons why a VMM exits, and telling one that somebody killed from one that failed.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use super::contract::EndWatch;
use crate::base::error::{Error, ErrorKind};
use crate::base::timeouts;
use crate::model::spec::Name;

const KILLED_BY: &str = "its VMM was killed by signal";
/// VMMs exit with 0 on SIGTERM and SIGINT.
const ASKED_TO_QUIT: &str = "its VMM was asked to quit";

/// Why a VMM that nobody here killed has exited. Only the kernel's count of such kills, in all control groups, tells
/// whether memory ran out while the VMM ran.
pub(super) fn describe(
    status: io::Result<ExitStatus>,
    guest_did_it: bool,
    memory_ran_out: bool,
) -> String {
    let status = match status {
        Ok(status) => status,
        Err(e) => return format!("its VMM was lost: {e}"),
    };
    match (status.code(), status.signal()) {
        (Some(0), _) if guest_did_it => "the guest shut down".to_owned(),
        (Some(0), _) => ASKED_TO_QUIT.to_owned(),
        (Some(code), _) => format!("its VMM failed with status {code}"),
        (None, Some(libc::SIGKILL)) if memory_ran_out => format!(
            "{KILLED_BY} 9, and the host or a cgroup ran out of memory while it was running: start fewer or smaller VMs"
        ),
        (None, Some(signal)) => format!("{KILLED_BY} {signal}"),
        (None, None) => "its VMM ended".to_owned(),
    }
}

/// The error of a request that has just failed, if the cause is that somebody killed the VMM. Such a failure says
/// nothing about the VMM or a snapshot.
pub(crate) async fn killed(vm: &Name, mut ended: EndWatch) -> Option<Error> {
    // A VMM's sockets close a moment before its exit is reported.
    let why = tokio::time::timeout(timeouts::VMM_EXIT_TOLD, ended.wait_for(Option::is_some)).await;
    let why = why.ok()?.ok()?.clone().filter(|why| is_external_kill(why))?;
    let error = Error::new(ErrorKind::HolderDied, "the VM has stopped").because(&why);
    Some(error.vm(vm.as_str()).hint("start it again").of_ended_machine())
}

fn is_external_kill(why: &str) -> bool {
    let signal =
        why.strip_prefix(KILLED_BY).and_then(|rest| rest.split(',').next()?.trim().parse().ok());
    why == ASKED_TO_QUIT
        || matches!(signal, Some(libc::SIGKILL | libc::SIGTERM | libc::SIGINT | libc::SIGHUP))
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
