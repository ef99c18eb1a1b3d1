//! Uses the system's ssh to start an *engine* (`fleetbox serve`) on a remote host, and installs the binary on a host
//! that lacks it. ssh handles the login and the encryption, so fleetbox needs no client library for reaching hosts.
//!
//! A test runner starts many *callers*, local processes that need the host, at once. They coordinate through files in
//! the local state directory, so that only one sends the binary.

mod binary;

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use serde_json::json;
use tokio::process::Command;

use super::activity::LinkActivity;
use super::greeting::BUILD;
use super::{caller, transport};
use crate::base::backoff::Backoff;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::base::progress::ProgressSink;
use crate::ssh::shell_word;
use crate::store::lock::Lock;
use crate::store::whole::write_json;
use crate::store::{lock, optional};

/// These override settings in the user's configuration that would break the stream or expose the caller.
const OPTIONS: [&str; 8] = [
    // No terminal, no agent and no display.
    "-Tax",
    "-oClearAllForwardings=yes",
    "-oRemoteCommand=none",
    "-oPermitLocalCommand=no",
    // The rest is unknown before OpenSSH 8.7. A narrower pattern would hide the user's own `IgnoreUnknown`.
    "-oIgnoreUnknown=*",
    "-oStdinNull=no",
    "-oSessionType=default",
    "-oForkAfterAuthentication=no",
];
/// How long dropped connections are retried.
const RETRY_LIMIT: Duration = Duration::from_mins(1);
/// The same limit while other callers are getting through.
const BUSY_RETRY_LIMIT: Duration = Duration::from_mins(10);
/// How long the other callers wait for the first one to log in to a new host.
const FIRST_LOGIN: Duration = Duration::from_secs(5);
const INSTALL_LIMIT: Duration = Duration::from_mins(20);

pub(in crate::engine) struct SshRoute {
    destination: String,
    port: Option<u16>,
}

impl SshRoute {
    /// Parses the text after `ssh://`. The error is a hint that tells the user the correct syntax.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let hint = "use ssh://[user@]host[:port], with brackets around an IPv6 address";
        let text = text.trim_end_matches('/');
        let (destination, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
            Some((rest, port)) => (rest, Some(port.parse().map_err(|_| hint)?)),
            None => (text, None),
        };
        let is_plain = |c: char| {
            c.is_alphanumeric() || "@.-_[]%".contains(c) || c == ':' && destination.ends_with(']')
        };
        if !destination.chars().all(is_plain)
            || destination.split('@').any(|part| part.is_empty() || part.starts_with('-'))
        {
            return Err(hint.to_owned());
        }
        Ok(Self { destination: destination.replace(['[', ']'], ""), port })
    }

    /// The ssh command that runs a shell script on the host, with these arguments.
    fn ssh(&self, option: Option<&str>, script: &str, arguments: Vec<String>) -> Command {
        // The login shell may be csh, which cannot pass on a word with a newline.
        let lines: Vec<_> = script.lines().filter(|line| !line.starts_with('#')).collect();
        let mut words = env::for_engine();
        words.extend(["sh", "-c", &lines.join("; "), "sh"].map(str::to_owned));
        words.extend(arguments);

        let mut ssh = Command::new("ssh");
        ssh.args(OPTIONS).args(option).args(self.port.map(|port| format!("-p{port}")));
        ssh.args(["--", &self.destination, "exec"]).args(words.iter().map(|word| shell_word(word)));
        ssh
    }

    pub(super) async fn command(&self, after_stall: bool) -> Result<Command> {
        let mut arguments = vec![BUILD.to_owned()];
        arguments.extend(binary::accepted_digests().await?);
        // A ControlMaster would send the new session into the same stalled connection.
        let option = after_stall.then_some("-oControlPath=none");
        Ok(self.ssh(option, include_str!("serve.sh"), arguments))
    }

    /// The path of a marker or lock file that the local callers of this host and build share.
    async fn shared_file(&self, kind: &str) -> Result<PathBuf> {
        let key = json!([self.destination, self.port, BUILD, binary::accepted_digests().await?]);
        caller::shared_file(kind, &key.to_string())
    }

    /// Of the callers that start together for a new host, one gets the lock and goes first. The others wait while it
    /// installs the binary, instead of each logging in to find it missing.
    pub(super) async fn first_contact(&self, activity: &LinkActivity) -> Result<Option<Lock>> {
        // This file exists once an engine on the host has answered, so there is nothing to install.
        let reached = self.shared_file("reached").await?;
        if reached.exists() {
            return Ok(None);
        }
        // There are two locks. The first caller holds `lead` for its whole attempt, but `install` only while it sends
        // the binary. The others wait briefly for `lead`, and without a time limit for `install`.
        let lead = reached.with_extension("lock");
        if let Some(lead) = lock::try_lock(&lead)? {
            return Ok(Some(lead));
        }
        let install = self.shared_file("installed").await?.with_extension("lock");
        let is_held = |path| matches!(lock::try_share(path), Ok(None));
        let began = Instant::now();
        let mut backoff = Backoff::from_millis(20, 200);
        // The host may be down, and then waiting for the first caller gains nothing.
        while is_held(&lead) && !is_held(&install) && began.elapsed() < FIRST_LOGIN {
            backoff.pause().await;
        }
        // `busy` keeps a host pool from giving up on this host as silent. The lock is only taken in order to wait for
        // the installation, and is released at once.
        let _busy = activity.busy();
        lock::lock(&install, || ()).await.map(|_| None)
    }

    /// Records that an engine has answered. This only serves other callers, so a failure does not matter. The file is
    /// rewritten now and then, because `retry_dropped` reads its age.
    pub(super) async fn note_reached(&self) {
        if let Ok(reached) = self.shared_file("reached").await
            && (!reached.exists() || optional::is_older(&reached, RETRY_LIMIT / 4))
        {
            drop(write_json(&reached, &()));
        }
    }

    /// Repeats an attempt for as long as the server drops it before the login.
    ///
    /// A default sshd drops connections at random once ten are logging in (`MaxStartups 10:30:100`), and a test runner starts more
    /// than that. Nothing has run on the host at that point. A refused login is never repeated.
    pub(super) async fn retry_dropped<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let began = Instant::now();
        let mut backoff = Backoff::from_millis(200, 4000);
        loop {
            match attempt().await {
                Err(error) if is_dropped(&error.report()) => {
                    // While other callers get through, the host is busy rather than broken.
                    let reached = self.shared_file("reached").await?;
                    let is_busy = reached.exists() && !optional::is_older(&reached, RETRY_LIMIT);
                    if began.elapsed() > if is_busy { BUSY_RETRY_LIMIT } else { RETRY_LIMIT } {
                        return Err(error);
                    }
                }
                outcome => return outcome,
            }
            // Random pauses keep the callers from returning together.
            let [jitter] = crate::sys::random::bytes()?;
            tokio::time::sleep(backoff.step() * u32::from(jitter) / 255).await;
        }
    }

    /// Sends the binary, unless another local process has done so since it was found `missing_at`.
    pub(super) async fn install(
        &self,
        platform: &str,
        missing_at: SystemTime,
        activity: &LinkActivity,
        progress: &ProgressSink,
    ) -> Result<()> {
        let receipt = self.shared_file("installed").await?;
        let _turn = lock::lock(&receipt.with_extension("lock"), || ()).await?;
        if optional::read_json::<SystemTime>(&receipt).is_some_and(|sent_at| sent_at > missing_at) {
            return Ok(());
        }

        let binary = binary::for_platform(platform).await?;
        caller::notice(
            progress,
            &format!("sending {} to {}", binary.path.display(), self.destination),
        );
        let name = format!("fleetbox-{BUILD}-{}", binary::digest(&binary.path).await?);
        let command = self.ssh(Some("-C"), include_str!("install.sh"), vec![name, binary.sha256]);
        let sent = self
            .retry_dropped(|| transport::run(&command, activity, &binary.content, INSTALL_LIMIT))
            .await;
        sent.map_err(install_error)?;
        write_json(&receipt, &SystemTime::now())
    }
}

fn install_error(error: Error) -> Error {
    let hint = if error.message().contains("Permission denied") {
        "if the home directory on the host is mounted noexec, set FLEETBOX_HOME there to another directory"
    } else {
        binary::HOW_TO_GET
    };
    error.within("cannot install the fleetbox binary").hint(hint)
}

/// The output of `uname -sm`, if a connection failed because the host has no binary of this build.
pub(super) fn platform_without_engine(error: &Error) -> Option<&str> {
    error.detail_text()?.lines().find_map(|line| line.strip_prefix("no fleetbox for "))
}

fn is_dropped(stderr: &str) -> bool {
    // A jump host that cannot reach the server closes the connection in the same way.
    let is_final =
        ["forwarding failed", "connect to host", "Could not resolve", "Permission denied"]
            .iter()
            .any(|text| stderr.contains(text));
    // Recent versions print only the second or third text.
    let is_closed = ["_exchange_identification", "Connection closed by", "Connection reset by"]
        .iter()
        .any(|text| stderr.contains(text));
    is_closed && !is_final
}
