//! Fails a guest's running commands when its kernel panics.
//!
//! A dead kernel closes no connection, so the commands would otherwise wait for minutes. Each command therefore polls
//! the guest's console for a panic message, and cuts off the session (all connections to that guest) if the guest has
//! also stopped responding.

use std::time::Duration;

use super::agent;
use super::session::Session;
use crate::base::error::{Error, ErrorKind};

const CONSOLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a guest gets to respond after its console has shown a panic. The stack trace arrives meanwhile.
const SIGN_OF_LIFE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct KernelPanic {
    /// The console line that announces the panic.
    pub line: String,
    /// The console around that line.
    pub trace: String,
    /// Whether a new boot follows it.
    pub has_rebooted: bool,
}

/// Finds kernel panics in a guest's console.
pub(crate) trait PanicSource: Send + Sync {
    /// Returns the panic that the console has shown since the guest was last known to be alive.
    fn panic(&self) -> Option<KernelPanic>;

    /// Records that the guest has just responded, so that any panic message up to now is ignored.
    fn mark_guest_alive(&self);
}

/// Cuts off the session's connections and logins whenever the guest's kernel is dead. This runs beside a command and
/// never returns: the cut makes that command fail, and `explain` then puts the panic into its error.
pub(super) async fn watch(session: &Session) -> ! {
    let Some(console) = session.console() else { std::future::pending::<!>().await };
    loop {
        tokio::time::sleep(CONSOLE_POLL_INTERVAL).await;
        let Some(panic) = console.panic() else { continue };

        // After a reboot, only connections from before the panic need to be cut off. A new login may succeed.
        let is_connected = session.is_connected() || session.agent_presence().is_connected();
        if panic.has_rebooted && !is_connected {
            continue;
        }

        // Any program that runs as root can write a panic message to the console, so see whether the guest responds.
        let is_alive = tokio::select! {
            () = session.sshd_answers() => true,
            true = agent::answers(session, SIGN_OF_LIFE_TIMEOUT) => true,
            () = tokio::time::sleep(SIGN_OF_LIFE_TIMEOUT) => false,
        };
        if is_alive {
            console.mark_guest_alive();
            continue;
        }

        // A slow guest may still be printing its trace, so go round again until the trace stops growing. That ends,
        // because the length of a trace is bounded.
        let is_trace_complete = console.panic().is_some_and(|latest| latest.trace == panic.trace);
        if is_trace_complete {
            session.cut_off(&panic.line);
        }
    }
}

/// If the guest's kernel has panicked, replaces a connection error with one that shows the panic.
pub(super) fn explain(session: &Session, label: &str, error: Error) -> Error {
    if !matches!(error.kind(), ErrorKind::ConnectionLost | ErrorKind::Connect) {
        return error;
    }
    let Some(panic) = session.console().and_then(PanicSource::panic) else { return error };
    Error::new(error.kind(), format!("`{label}` lost its connection: the guest kernel panicked"))
        .vm(session.vm())
        .because(&panic.line)
        .detail(panic.trace)
}
