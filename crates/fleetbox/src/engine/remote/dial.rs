//! Starts the transports of a link: the first one, and replacements for one that is lost.
//!
//! A *link* is the caller's connection to the engine (`fleetbox serve`) on a remote host. A *transport* is the child
//! process that carries it, such as ssh or kubectl. The engine keeps the session for a *grace time* after a transport
//! is lost, so a new transport can resume it.

use std::time::SystemTime;

use tokio::io::AsyncWriteExt;

use super::link::HostLink;
use super::resume::{Resumable, SessionHello, TransportLoss};
use super::route::HostRoute;
use super::transport::{TransportChild, TransportPipes};
use super::{greeting, ssh, terminal};
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;

/// A transport whose engine has answered the greeting.
pub(super) struct GreetedTransport {
    child: TransportChild,
    pipes: TransportPipes,
}

struct TransportOutage {
    /// The first error. Later ones only say that reconnecting failed.
    cause: Error,
    deadline: tokio::time::Instant,
}

impl HostLink {
    /// Connects, and first provides an engine if the host has none. Over SSH, that means installing the binary, and for
    /// a pod it may mean replacing the pod. A shell line is the user's own command, so fleetbox cannot repair it.
    ///
    /// A caller with several hosts to choose from gives up on one that stays silent. The `_busy` guards tell it that a
    /// repair is under way, so that it keeps waiting.
    pub(super) async fn connect(
        &self,
        hello: SessionHello,
        progress: &ProgressSink,
    ) -> Result<GreetedTransport> {
        // `false`: no earlier transport has stalled.
        let dial = || self.dial(hello, false);
        match &self.route {
            HostRoute::Shell(_) => dial().await,
            HostRoute::Ssh(route) => {
                // Of the local callers that contact a new host together, one goes first and installs the binary,
                // and `_lead` is its lock. The lock is in the state directory. If that is unusable, this caller just
                // does not take turns.
                let _lead = route.first_contact(&self.activity).await;
                let dial = || async {
                    let transport = dial().await?;
                    route.note_reached().await;
                    Ok(transport)
                };
                // An install is skipped if another process has just done one. That process may have reached another
                // machine behind the same name, so there is a second round.
                for _ in 0..2 {
                    let began = SystemTime::now();
                    // A busy sshd drops connections before the login (`MaxStartups`). `retry_dropped` repeats those.
                    let error = match route.retry_dropped(dial).await {
                        Err(error) => error,
                        connected => return connected,
                    };
                    let Some(platform) = ssh::platform_without_engine(&error) else {
                        return Err(error);
                    };
                    let _busy = self.activity.busy();
                    route.install(platform, began, &self.activity, progress).await?;
                }
                route.retry_dropped(dial).await
            }
            HostRoute::Pod(route) => {
                let error = match dial().await {
                    Err(error) => error,
                    connected => return connected,
                };
                let _busy = self.activity.busy();
                route.recover(error, progress).await?;
                dial().await
            }
        }
    }

    /// Starts one transport, and exchanges greetings. `after_stall` means that the previous transport went silent, so
    /// its SSH connection must not be shared.
    async fn dial(&self, hello: SessionHello, after_stall: bool) -> Result<GreetedTransport> {
        let command = self.route.command(after_stall).await?;
        // `attend` starts the command and runs the closure on it. If the login prompts, as for a passphrase, it starts
        // both again once the terminal is free, so that logins to several hosts prompt one at a time.
        terminal::attend(&command, &self.activity, |mut child, mut pipes| async move {
            if let Err(error) = greeting::offer(&mut pipes, self.route.greeting()).await {
                drop(pipes);
                return Err(child.explain(error).await);
            }
            child.mark_established();
            // If this fails, so does the next read.
            drop(pipes.write_all(&hello.bytes()).await);
            Ok(GreetedTransport { child, pipes })
        })
        .await
    }

    /// Carries the stream until it ends. A lost transport is replaced within the grace time.
    pub(super) async fn carry(
        &self,
        mut stream: Resumable,
        mut transport: GreetedTransport,
        mut hello: SessionHello,
    ) -> Result<()> {
        let mut outage: Option<TransportOutage> = None;
        loop {
            // The closure runs once the engine has resumed the session, which ends the outage.
            let carried = stream.carry(transport.pipes, hello, || outage = None).await;
            let Err(loss) = carried else {
                // One side has ended the stream on purpose. If that is the reply to an attempt to resume, the session
                // is gone, and with it the *bound* VMs, which only ran for as long as this process held them.
                let why = "the engine has exited, and the VMs bound to this process have stopped";
                return outage.map_or(Ok(()), |outage| Err(outage.cause.because(why)));
            };
            let after_stall = matches!(loss, TransportLoss::Silent(_));
            let error = transport.child.explain(loss.into()).await;
            let cause = self.check_resumable(error).await?;
            log::warn!("reconnecting to {self}: {}", cause.line());
            let deadline = tokio::time::Instant::now() + hello.grace;
            // A transport that is lost before it has resumed continues the same outage, with the original deadline.
            let current = outage.take().unwrap_or(TransportOutage { cause, deadline });

            hello.resumes = true;
            match tokio::time::timeout_at(current.deadline, self.redial(hello, after_stall)).await {
                Ok(dialled) => transport = dialled?,
                Err(_) => return Err(current.cause),
            }
            outage = Some(current);
        }
    }

    async fn redial(&self, hello: SessionHello, after_stall: bool) -> Result<GreetedTransport> {
        let mut backoff = Backoff::from_millis(50, 2000);
        loop {
            backoff.pause().await;
            match self.dial(hello, after_stall).await {
                Ok(transport) => return Ok(transport),
                Err(error) => drop(self.check_resumable(error).await?),
            }
        }
    }

    /// Returns `Ok(error)` if another transport could help, and `Err` if the caller must give up.
    async fn check_resumable(&self, error: Error) -> Result<Error> {
        // kubectl fails alike for a network outage and for a pod that has ended, but only the first is worth waiting
        // for.
        if let Some(pod) = self.route.pod() {
            pod.check_alive().await?;
        }
        // Any other kind, such as a mismatched build, would recur with every transport.
        if error.kind() == ErrorKind::HostUnreachable { Ok(error) } else { Err(error) }
    }
}
