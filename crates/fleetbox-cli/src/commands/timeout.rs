//! Implements `--command-timeout` for `run` and `runner`: it gives up on a guest command, and shows where it hangs.

use std::time::Duration;

use fleetbox::__private::{blocked_tasks, program_stacks};
use fleetbox::{ErrorKind, Vm};

use crate::{Outcome, report};

const SSH_PORT: u16 = 22;
/// The diagnosis is cut to this length, because it comes from the guest, which can send megabytes.
const DIAGNOSIS_CHARS_MAX: usize = 40_000;

/// Runs the command, and returns its outcome. If it takes longer than `limit`, this reports the timeout and returns
/// `None`. `pid_file` is a guest file with the program's process ID, which lets the report include its threads.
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

    // Collect the kernel stacks before dropping the command. Dropping ends it, which may wake the very task that hangs.
    // The futures are boxed because they are large, and `join!` would otherwise store all three in this one.
    let thread_stacks = async { Some(Box::pin(program_stacks(vm, pid_file?)).await) };
    let (thread_stacks, blocked_stacks, ssh_connection) =
        tokio::join!(thread_stacks, Box::pin(blocked_tasks(vm)), Box::pin(vm.connect(SSH_PORT)));
    drop(command);

    let mut diagnosis = Vec::new();
    // The stacks come through the guest agent, which works without SSH. So report an unreachable SSH port too.
    if let Err(e) = ssh_connection {
        diagnosis.push(e.report());
    }
    if let Some(Ok(stacks)) = thread_stacks
        && !stacks.is_empty()
    {
        diagnosis.push(stacks);
    }
    diagnosis.push(match blocked_stacks {
        Ok(stacks) if stacks.is_empty() => "no task is blocked in the kernel".to_owned(),
        Ok(stacks) => stacks,
        Err(e) => e.report(),
    });

    let diagnosis = diagnosis.join("\n");
    let message =
        format!("the command did not finish within {limit:?}\n{diagnosis:.DIAGNOSIS_CHARS_MAX$}");
    report::failed_with_kind(ErrorKind::TimedOut.as_str(), &message);
    None
}
