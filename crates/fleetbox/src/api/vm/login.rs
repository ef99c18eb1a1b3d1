//! Checks whether a guest accepts a new SSH login.
//!
//! A *setup* prepares a VM, which is then saved as a snapshot for tests to restore. It can break logins without
//! noticing, because its own connection is already open. Every VM restored from the snapshot needs a new login, so this
//! check runs at the end of a setup.

use std::time::{Duration, Instant};

use super::Vm;
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::agent::Via;
use crate::ssh::lockout;

/// The pauses are long because sshd locks out a client that fails too often (`PerSourcePenalties`).
const RETRY_BACKOFF: Backoff = Backoff::from_millis(1_000, 5_000);
const COMMAND_TIMEOUT: Duration = Duration::from_mins(3);

/// How long sshd may refuse logins after a setup, whose last step may have restarted it.
const SSHD_RESTART_GRACE: Duration = Duration::from_secs(10);

impl Vm {
    /// Runs a command over a new SSH connection, and retries for a few seconds if sshd may only be restarting.
    pub(crate) async fn try_new_login(&self) -> Result<()> {
        // `guest` means that the backend boots a real operating system. The fake backend does not, so it has no logins
        // that a setup could break.
        if !self.has_capability(|can| can.guest) {
            return Ok(());
        }

        let began = Instant::now();
        let mut backoff = RETRY_BACKOFF;
        // Whether the test's own commands use SSH, and so cannot run at all without a login.
        let needs_login = self.session().via() == Via::Ssh;
        loop {
            // `found` creates another handle to the same VM. That has a session of its own, so it cannot reuse this
            // handle's connection.
            let fresh = Self::found(self.engine(), self.record().clone())?.via(Via::Ssh);
            let outcome = fresh.command("true").timeout(COMMAND_TIMEOUT).run().await;
            let Err(error) = outcome else { return Ok(()) };

            if !is_worth_retrying(&error, needs_login) || began.elapsed() >= SSHD_RESTART_GRACE {
                return Err(error);
            }
            backoff.pause().await;
        }
    }
}

fn is_worth_retrying(error: &Error, needs_login: bool) -> bool {
    // sshd accepted the login but did not run the command, so it was not restarting.
    if error.kind() == ErrorKind::CommandFailed {
        return false;
    }
    // A VM that is used through the guest agent, which runs commands without SSH, may have locked SSH out on purpose.
    // For such a VM, a retry is only worth the delay if the error's diagnosis says that sshd was restarting.
    needs_login || lockout::was_restart(error)
}
