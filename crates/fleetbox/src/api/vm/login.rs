//! Checks whether a guest accepts a new SSH login, which a connection that is already open cannot show.

use std::time::{Duration, Instant};

use super::Vm;
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::agent::Via;
use crate::ssh::lockout;

/// sshd locks out a host that fails too often (`PerSourcePenalties`).
const RETRY_BACKOFF: Backoff = Backoff::from_millis(1_000, 5_000);
const COMMAND_TIMEOUT: Duration = Duration::from_mins(3);

/// How long sshd may refuse logins after a setup, whose last step may have restarted it.
const SSHD_RESTART_GRACE: Duration = Duration::from_secs(10);

impl Vm {
    /// Runs a command on a connection of its own. Only a VM that needs SSH waits for a lockout to end.
    pub(crate) async fn try_new_login(&self) -> Result<()> {
        if !self.is_able(|can| can.guest) {
            return Ok(());
        }
        let began = Instant::now();
        let mut backoff = RETRY_BACKOFF;
        let needs_login = self.session().via() == Via::Ssh;
        let may_pass = |error: &Error| {
            // A login that succeeds, but runs no command, has nothing to do with a restart.
            error.kind() != ErrorKind::CommandFailed && (needs_login || lockout::was_restart(error))
        };
        loop {
            let fresh = Self::found(self.engine(), self.record().clone())?.via(Via::Ssh);
            match fresh.command("true").timeout(COMMAND_TIMEOUT).run().await {
                Err(e) if may_pass(&e) && began.elapsed() < SSHD_RESTART_GRACE => {
                    backoff.pause().await;
                }
                outcome => return outcome.map(drop),
            }
        }
    }
}
