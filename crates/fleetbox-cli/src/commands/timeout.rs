//! Gives up on a guest's command after `--command-timeout`, and shows where it hangs.

use std::time::Duration;

use fleetbox::__private::{blocked_tasks, program_stacks};
use fleetbox::{ErrorKind, Vm};

use crate::{Outcome, report};

const SSH_PORT: u16 = 22;

/// Returns `None` after it has reported a timeout. `pid_file` is a guest file with the process ID of the program.
pub(super) async fn with_command_timeout(
    vm: &Vm,
    limit: Option<Duration>,
    pid_file: Option<&str>,
    mut command: impl Future<Output = Outcome> + Unpin,
) -> Option<Outcome> {
    let Some(limit) = limit else { return Some(command.await) };
    if let Ok(outcome) = tokio::time::timeout(limit, &mut command).await {
        return Some(outcome);
    }
    // Dropping the command ends it, which may wake the very task that hangs.
    let threads = async { Some(Box::pin(program_stacks(vm, pid_file?)).await) };
    let (threads, blocked, ssh_port) =
        tokio::join!(threads, Box::pin(blocked_tasks(vm)), Box::pin(vm.connect(SSH_PORT)));
    drop(command);

    let mut findings = Vec::new();
    // The agent answers even if SSH is blocked, so report that too.
    findings.extend(ssh_port.err().map(|e| e.report()));
    findings.extend(threads.and_then(Result::ok).filter(|threads| !threads.is_empty()));
    findings.push(match blocked {
        Ok(stacks) if stacks.is_empty() => "no task is blocked in the kernel".to_owned(),
        Ok(stacks) => stacks,
        Err(e) => e.report(),
    });
    let findings = findings.join("\n");
    let message = format!("the command did not finish within {limit:?}\n{findings:.40000}");
    report::failed_with_kind(ErrorKind::TimedOut.as_str(), &message);
    None
}
