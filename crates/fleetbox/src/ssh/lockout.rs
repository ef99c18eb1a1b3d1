//! Notices that a live guest has locked SSH out, and asks its agent for the probable cause. The agent is fleetbox's
//! root process in the guest, and is reached without SSH.
//!
//! A firewall that drops packets closes no connection, so a command would wait for minutes. But a test may also block
//! SSH for a while on purpose. A command is therefore only given up once `guest/agent/lockout.sh` finds nothing in the
//! guest that could still lift the block.

use std::time::{Duration, Instant};

use super::session::Session;
use super::{agent, output, quote};
use crate::base::backoff::Backoff;
use crate::base::env;
use crate::base::error::{Error, ErrorKind};
use crate::guest;
use crate::model::address::{HOST, SSH_PORT};

/// The hint for every error that the guest agent would avoid.
pub const AGENT_HINT: &str = "to reach the guest without SSH, use `--via agent` (`via = \"agent\"` in a test's \
    options, or FLEETBOX_VIA=agent)";
/// The time between two pings while a command runs. It grows while sshd is busy, because each unanswered ping is
/// followed by a connection, for which the guest starts another sshd.
const PING_INTERVAL: Backoff = Backoff::from_millis(3_000, 12_000);
/// How long sshd may take to answer a ping, and the guest's kernel to accept a connection, before the agent is asked.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// This is short, so that an error is not delayed much if the agent is gone too.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(20);
/// How much of the script's explanation is shown.
const CAUSE_CHARS: usize = 300;
/// How long the guest's kernel gets to accept the connection that checks a diagnosis.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);
const RESTARTED: &str = "sshd was restarting, and listens again";
/// How long the failed logins to a *fork*, a VM restored from a snapshot, are ignored. Its sshd restarts to load the
/// fork's new host key.
const FORK_GRACE: Duration = Duration::from_secs(3);
/// How long a fork's logins are retried if something in the guest could still end the lockout.
const FORK_GRACE_WHILE_CHANGING: Duration = Duration::from_secs(30);

/// The stage at which a login has failed.
#[derive(Clone, Copy)]
enum LoginStage {
    /// Port 22 does not answer.
    Network,
    /// The port is open, but sshd rejects the login.
    Login,
}

impl LoginStage {
    /// `None` for errors that say nothing about the guest's configuration.
    fn from_error(error: &Error) -> Option<Self> {
        match error.kind() {
            // The error for an unreachable port, which comes from the process that runs the VM, has no kind of its own,
            // so it is recognized by its message.
            ErrorKind::Connect if error.message().starts_with("cannot connect to port") => {
                Some(Self::Network)
            }
            ErrorKind::Connect | ErrorKind::Authentication | ErrorKind::ConnectionLost => {
                Some(Self::Login)
            }
            _ => None,
        }
    }
}

struct Diagnosis {
    /// False if the guest is booting, or if the test has started something that may lift the block.
    is_lasting: bool,
    cause: String,
}

/// Runs `lockout.sh` through the agent. Returns `None` if the agent does not answer either.
async fn diagnose(session: &Session, stage: LoginStage) -> Option<Diagnosis> {
    let target = session.target()?;
    let address = target.agent.guest_address;
    let stage_word = match stage {
        LoginStage::Network => "network",
        LoginStage::Login => "login",
    };
    let mut text = b"exec sh -c".to_vec();
    let script = guest::agent::LOCKOUT.code();
    let words = [&script, "sh", &HOST.to_string(), &address.to_string(), stage_word];
    quote::words(&mut text, words.map(str::as_bytes));

    let connection = agent::dial(session, AGENT_TIMEOUT).await.ok()?;
    let answer =
        agent::script_output(connection, &text, DIAGNOSIS_TIMEOUT).await.ok()?.stdout_text();
    // The first line says whether the lockout is `lasting` or `changing`, and the rest is the probable cause.
    let (outlook, cause) = answer.split_once('\n')?;

    // The script only inspects the guest after the failure. If sshd was restarting and is listening again by now, the
    // script wrongly blames a firewall. Another connection attempt detects that case.
    if matches!(stage, LoginStage::Network)
        && let Ok(Ok(_)) = tokio::time::timeout(RECHECK_TIMEOUT, (target.dial)(SSH_PORT)).await
    {
        return Some(Diagnosis { is_lasting: false, cause: RESTARTED.to_owned() });
    }
    let cause = output::label(cause.as_bytes(), CAUSE_CHARS);
    Some(Diagnosis { is_lasting: outlook == "lasting", cause })
}

/// Adds the cause to the error's detail, and replaces its hint, which could only guess at the cause.
fn with_cause(error: Error, cause: &str) -> Error {
    let detail = format!(
        "the guest is alive; probable cause: {cause}\n{}",
        error.detail_text().unwrap_or_default()
    );
    error.detail(detail.trim_end()).hint(AGENT_HINT)
}

/// Whether a login has only failed because sshd did not listen for a moment.
pub(crate) fn was_restart(error: &Error) -> bool {
    error.detail_text().is_some_and(|detail| detail.contains(RESTARTED))
}

/// Builds the error for a login that exited before it ran the command `label`.
pub(super) fn command_not_run(label: &str, has_agent: bool) -> Error {
    let message = format!("the SSH login ended without running `{label}`");
    let hint = "check the user's shell and password expiry, and sshd's ForceCommand";
    let hint = if has_agent { format!("{hint}; {AGENT_HINT}") } else { hint.to_owned() };
    Error::new(ErrorKind::CommandFailed, message).hint(hint)
}

/// The progress note for a VM that is up, but only through its agent.
pub(crate) fn note(vm: &str, cause: &str) -> String {
    format!("{vm} does not accept SSH logins: {cause}; {AGENT_HINT}")
}

/// Adds the probable cause of `login_error` to the error of a boot.
pub(crate) async fn explain_failed_boot(
    session: &Session,
    error: Error,
    login_error: &Error,
) -> Error {
    let Some(stage) = LoginStage::from_error(login_error) else { return error };
    let Some(diagnosis) = diagnose(session, stage).await else { return error };
    // The boot error's hint says how to recover the VM, so keep it.
    let hint = match error.hint_text() {
        Some(boot_hint) => format!("{boot_hint}; {AGENT_HINT}"),
        None => AGENT_HINT.to_owned(),
    };
    with_cause(error, &diagnosis.cause).hint(hint)
}

/// Adds the probable cause to the error of a failed login.
pub(super) async fn explain(session: &Session, error: Error) -> Error {
    let Some(stage) = LoginStage::from_error(&error) else { return error };
    match diagnose(session, stage).await {
        Some(diagnosis) => with_cause(error, &diagnosis.cause),
        None => error,
    }
}

/// Waits until the session's open connections are blocked for good, and returns the error for the command `label`.
pub(super) async fn watch(session: &Session, label: &str) -> Error {
    // If the user has set a timeout for silent guests, only that timeout applies.
    if env::guest_silence().is_ok_and(|silence| silence.is_some()) {
        return std::future::pending().await;
    }
    let mut interval = PING_INTERVAL;
    loop {
        interval.pause().await;
        let state = if session.is_connected() { probe(session).await } else { SshState::Fine };
        if state != SshState::Busy {
            interval = PING_INTERVAL;
        }
        if state != SshState::Blocked {
            continue;
        }
        // The port accepts no connection, so the block is in the network rather than in the login.
        let Some(Diagnosis { is_lasting: true, cause }) =
            diagnose(session, LoginStage::Network).await
        else {
            continue;
        };
        // The block may have ended just before the agent looked.
        if probe(session).await == SshState::Blocked {
            // All other commands on these connections are stuck too, so make them fail with the same cause.
            session.abort_connections(&cause);
            let error =
                Error::new(ErrorKind::ConnectionLost, format!("`{label}` lost its connection"));
            return with_cause(error.vm(session.vm()), &cause);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SshState {
    /// sshd answers pings, or there is no connection to watch.
    Fine,
    /// sshd ignores pings, but the guest's kernel still accepts connections for it.
    Busy,
    /// sshd ignores pings, and its port accepts no connection.
    Blocked,
}

async fn probe(session: &Session) -> SshState {
    let Some(target) = session.target() else { return SshState::Fine };
    let port_accepts = async {
        // An extra connection leaves an entry in sshd's log. Most pings are answered at once, so wait for that first.
        tokio::time::sleep(SILENCE_TIMEOUT / 2).await;
        if (target.dial)(SSH_PORT).await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = session.sshd_answers() => SshState::Fine,
        () = port_accepts => SshState::Busy,
        () = tokio::time::sleep(SILENCE_TIMEOUT) => SshState::Blocked,
    }
}

/// Decides when to stop waiting for a fork's first login. The snapshot may have been saved while SSH was locked out.
pub(crate) struct ForkLockout {
    began: Instant,
}

impl ForkLockout {
    pub(crate) fn new() -> Self {
        Self { began: Instant::now() }
    }

    /// Takes the error of a failed login. Returns the cause if another attempt is pointless.
    pub(crate) async fn cause(&self, session: &Session, error: &Error) -> Option<String> {
        if self.began.elapsed() < FORK_GRACE {
            return None;
        }
        let stage = LoginStage::from_error(error)?;
        let diagnosis = diagnose(session, stage).await?;
        let is_final = diagnosis.is_lasting || self.began.elapsed() > FORK_GRACE_WHILE_CHANGING;
        is_final.then_some(diagnosis.cause)
    }
}
