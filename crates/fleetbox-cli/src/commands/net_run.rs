//! `net run`: runs a host program in a cluster's network, and exits as a shell would.

use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::process::ExitStatusExt;

use fleetbox::{Cluster, State};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::{Outcome, report};

pub(super) async fn run(cluster: &Cluster, words: &[OsString]) -> Outcome {
    let mut command = tokio::process::Command::from(cluster.host_command(&words[0]).await?);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut child = match command.args(&words[1..]).spawn() {
        Ok(child) => child,
        Err(e) => {
            report::failed_with_cause(&format!("cannot run {}", words[0].display()), &e);
            return Ok(if e.kind() == ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    // A terminal sends Ctrl-C to the program itself.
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
    if status.signal() == Some(Signal::KILL.as_raw()) && !is_running(cluster).await {
        report::warning(&format!("the program was killed because {} has stopped", cluster.name()));
    }
    let code = status.code().or(status.signal().map(|number| 128 + number));
    Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(255))
}

async fn is_running(cluster: &Cluster) -> bool {
    for vm in cluster {
        if vm.state().await.is_ok_and(|state| state != State::Stopped) {
            return true;
        }
    }
    false
}
