//! Owns a keeper's login, and replaces it when it is stale.
//!
//! sshd sets a user's groups, limits and environment once for each connection. After `usermod -aG`, commands on the kept
//! connection would lack the new group. So before a command, the keeper checks whether the files behind those settings have
//! changed. Commands that still run keep the old login until they end.

use std::time::{Duration, Instant};

use crate::base::error::Result;
use crate::ssh::running::RunningCommand;
use crate::ssh::sink::Sink;
use crate::ssh::{Command, Session};

/// A kept connection that is silent for this long is replaced.
const PING: Duration = Duration::from_secs(2);
/// The check may need a login of its own.
const CHECK: Duration = Duration::from_mins(1);
const INPUTS_BYTES_MAX: u64 = 16 << 20;

pub(crate) struct KeptLogin {
    new_session: Box<dyn Fn() -> Result<Session> + Send + Sync>,
    state: tokio::sync::Mutex<LoginState>,
}

struct LoginState {
    session: Session,
    /// The files at the time of the login, if they could be read.
    inputs: Option<Vec<u8>>,
    /// When the last check began. `None` while the session is unused.
    checked_at: Option<Instant>,
}

impl KeptLogin {
    pub(crate) fn new(
        new_session: impl Fn() -> Result<Session> + Send + Sync + 'static,
    ) -> Result<Self> {
        let state = LoginState { session: new_session()?, inputs: None, checked_at: None };
        Ok(Self { new_session: Box::new(new_session), state: state.into() })
    }

    /// Closes the connections, so that the next command logs in again.
    pub(crate) async fn reset(&self) {
        self.state.lock().await.session.reset();
    }

    /// A session that is as good as a new login.
    pub(super) async fn current(&self) -> Session {
        let asked_at = Instant::now();
        let mut state = self.state.lock().await;
        // Callers that have waited together share one check.
        if state.checked_at > Some(asked_at) {
            return state.session.clone();
        }
        let is_used = state.checked_at.replace(Instant::now()).is_some();
        state.session.drop_silent(PING).await;
        // If the guest cannot be reached, the caller's own command finds that out and reports it.
        let inputs = tokio::time::timeout(CHECK, login_inputs(&state.session)).await;
        let inputs = inputs.ok().and_then(Result::ok);
        if is_used && (inputs.is_none() || inputs != state.inputs) {
            match (self.new_session)() {
                Ok(session) => state.session = session,
                Err(_) => state.session.reset(),
            }
        }
        state.inputs = inputs;
        state.session.clone()
    }
}

async fn login_inputs(session: &Session) -> Result<Vec<u8>> {
    let output = Sink::Collect { bytes: Vec::new(), limit: INPUTS_BYTES_MAX };
    let mut request =
        Command::new(session.clone(), "login-check").request(output, Sink::Discard, false)?;
    // The login shell runs the script itself, which saves starting a second shell.
    let mark = request.mark.as_str();
    request.text = format!("printf %s {mark}\n{}", include_str!("login_inputs.sh")).into_bytes();
    Ok(RunningCommand::start(session, request).ended().await?.stdout)
}
