//! `fleetbox net run` runs a host program inside a cluster's network, where it can reach the VMs by name. It forwards
//! SIGINT and SIGTERM to the program, and exits with the code that a shell would report.

use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::process::ExitStatusExt;

use fleetbox::{Cluster, State};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::{Outcome, exit_code, report};

pub(super) async fn run(cluster: &Cluster, words: &[OsString]) -> Outcome {
    let mut command = tokio::process::Command::from(cluster.host_command(&words[0]).await?);
    // Listen before the program starts, so that no signal can kill this process and leave the program behind.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut child = match command.args(&words[1..]).spawn() {
        Ok(child) => child,
        Err(e) => {
            report::failed_with_cause(&format!("cannot run {}", words[0].display()), &e);
            return Ok(match e.kind() {
                ErrorKind::NotFound => exit_code::PROGRAM_NOT_FOUND,
                _ => exit_code::CANNOT_EXECUTE,
            });
        }
    };

    // A terminal sends Ctrl-C to the program directly, so forwarding it would deliver it twice.
    let has_terminal = std::io::stdin().is_terminal();
    let status = loop {
        let received = tokio::select! {
            status = child.wait() => break status?,
            _ = interrupt.recv(), if !has_terminal => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        };
        if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            kill_process(pid, received).map_err(std::io::Error::from)?;
        }
    };

    // The program is killed when the cluster stops, which would otherwise look mysterious.
    if status.signal() == Some(Signal::KILL.as_raw()) && !is_running(cluster).await {
        report::warning(&format!("the program was killed because {} has stopped", cluster.name()));
    }
    let signal_code = status.signal().map(|number| i32::from(exit_code::SIGNAL_BASE) + number);
    let Some(code) = status.code().or(signal_code) else { return Ok(exit_code::NO_RESULT) };
    Ok(u8::try_from(code).unwrap_or(exit_code::NO_RESULT))
}

async fn is_running(cluster: &Cluster) -> bool {
    for vm in cluster {
        if vm.state().await.is_ok_and(|state| state != State::Stopped) {
            return true;
        }
    }
    false
}
