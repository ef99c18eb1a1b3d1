//! Collects evidence about a hang. For a command that hangs in a live guest, that is the kernel stacks of its tasks.
//! For a guest that does not answer at all, it is whether its agent (fleetbox's root process in the guest) or its
//! kernel still responds.

use std::time::Duration;

use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::guest;
use crate::model::address::SSH_PORT;
use crate::model::agent::{AgentState, Via};
use crate::ssh::Command;
use crate::ssh::channel::answer_within;

const STACKS_TIMEOUT: Duration = Duration::from_secs(30);
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const STACKS_BYTES_MAX: u64 = 8 << 20;

/// The kernel stacks of the guest's blocked tasks, and of the commands that fleetbox had to end.
pub async fn blocked_tasks(vm: &Vm) -> Result<String> {
    stacks(vm, vm.script(guest::health::BLOCKED_TASKS)).await
}

/// The kernel stacks of a program's threads and descendants. The guest file `pid_file` holds its process ID.
pub async fn program_stacks(vm: &Vm, pid_file: &str) -> Result<String> {
    let mut command = vm.script(guest::health::PROGRAM_STACKS);
    command.arg(pid_file);
    stacks(vm, command).await
}

/// Runs a script that prints stacks, and escapes the control characters in its output (`harmless`). Both scripts share
/// one timeout message, which calls any of these tasks blocked.
async fn stacks(vm: &Vm, mut command: Command) -> Result<String> {
    // The fake backend runs commands on the host, so the script would list the host's tasks.
    if !vm.has_capability(|can| can.guest) {
        return Ok(String::new());
    }
    // `for_fleetbox` keeps the command out of the list of the test's own commands, and makes its output English.
    command.sudo().prefer_agent().for_fleetbox().output_limit_bytes(STACKS_BYTES_MAX);
    // When a command's own timeout expires, it asks the guest to end the command. That would mean a second wait for a
    // guest that does not answer, so the timeout is applied from outside.
    match tokio::time::timeout(STACKS_TIMEOUT, command.output()).await {
        Ok(output) => Ok(harmless(output?.stdout.trim_ascii())),
        Err(_) => Err(Error::new(ErrorKind::TimedOut, "the guest did not list its blocked tasks")),
    }
}

/// Describes the state of a guest that has not answered the health check's command to read its log, by probing its
/// agent and its SSH port. The agent only answers if processes still run, whereas a connection only needs the kernel.
/// So the first probe in that order that succeeds shows how much of the guest is alive.
pub(super) async fn explain_silence(vm: &Vm) -> String {
    let has_agent = vm.record().agent == AgentState::Running;
    let mut ping = vm.command("true");
    ping.via(Via::Agent).sudo().for_fleetbox();
    // `dial` needs no timeout here. The holder, the host process that opens connections to the guest, applies its own
    // (`GUEST_CONNECT`).
    let (agent_answer, connection) =
        tokio::join!(answer_within(AGENT_TIMEOUT, ping.run()), vm.dial(SSH_PORT));

    if agent_answer.is_ok() {
        return "its agent answers, so it is overloaded or reading its log is blocked".to_owned();
    }
    // The kernel completes a TCP handshake by itself, even if no process can run.
    let Err(error) = connection else {
        return "its kernel is alive and accepts connections, so it is overloaded or its processes are blocked"
            .to_owned();
    };

    // The holder has diagnosed the failed connection, and its result is in the error.
    let cause = error.hint_text().unwrap_or(error.message());
    if has_agent {
        format!(
            "its agent is silent too, as after a hang of the kernel or `rmmod virtio_net`; {cause}"
        )
    } else {
        cause.to_owned()
    }
}
