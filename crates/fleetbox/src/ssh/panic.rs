//! Owns ending the commands of a guest whose kernel has panicked. A dead kernel closes no connection, so they would otherwise
//! wait for minutes.

use std::time::Duration;

use super::agent;
use super::session::Session;
use crate::base::error::{Error, ErrorKind};

const CONSOLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a guest has to show that it lives, after its console has announced a panic. The trace arrives meanwhile.
const SIGN_OF_LIFE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct KernelPanic {
    pub line: String,
    /// The console around that line.
    pub trace: String,
    /// Whether a new boot follows it.
    pub has_rebooted: bool,
}

/// A guest's console, as far as panics go.
pub(crate) trait PanicSource: Send + Sync {
    /// The panic since the guest was last known to be alive.
    fn panic(&self) -> Option<KernelPanic>;

    fn guest_is_alive(&self);
}

/// Cuts off the session's connections and logins whenever the guest's kernel is dead.
pub(super) async fn watch(session: &Session) -> ! {
    let Some(console) = session.console() else { std::future::pending::<!>().await };
    loop {
        tokio::time::sleep(CONSOLE_POLL_INTERVAL).await;
        let Some(panic) = console.panic() else { continue };
        let is_connected = session.is_connected() || session.agent_presence().is_connected();
        if panic.has_rebooted && !is_connected {
            continue;
        }
        // Any program of root can write that text to the console.
        let is_alive = tokio::select! {
            () = session.sshd_answers() => true,
            true = agent::answers(session, SIGN_OF_LIFE_TIMEOUT) => true,
            () = tokio::time::sleep(SIGN_OF_LIFE_TIMEOUT) => false,
        };
        if is_alive {
            console.guest_is_alive();
        } else if console.panic().is_some_and(|now| now.trace == panic.trace) {
            // A slow guest gets further rounds to finish its trace, whose length is bounded.
            session.cut_off(&panic.line);
        }
    }
}

/// Replaces the error of a command that has lost its guest to a panic.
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
