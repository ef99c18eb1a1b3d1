//! Waits for a guest's first SSH login, and explains the failure if the guest does not come up.
//!
//! Login attempts race against the VM's exit, the boot timeout and a console watcher. The watcher reports boot stages,
//! and detects a failed boot without waiting for the timeout.
//!
//! A guest that has locked SSH out on purpose is still usable through its agent. [`Readiness`] says when that is enough.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::outcome::boot::{BootCause, BootReport, IDENTITY_HINT};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::{env, timeouts};
use crate::control::client::Hold;
use crate::engine::choose::nested;
use crate::engine::diagnose::{BootTimeout, Follower};
use crate::model::agent::{AgentState, Via};
use crate::model::machine::Accel;
use crate::model::record::VmRecord;
use crate::model::request::{Origin, StartRequest};
use crate::model::spec::Name;
use crate::ssh::lockout::{self, ForkLockout};
use crate::ssh::{Session, agent};
use crate::store::logs;
use crate::sys::hypervisor;

/// How long a guest's console may stay empty before KVM is assumed to be broken. A kernel writes its first line well
/// within a second.
const BOOT_SILENCE: Duration = Duration::from_secs(10);
/// The same on nested KVM, where the kernel unpacks itself first, as fast as the outer machine allows. This is a
/// generous guess, not yet measured.
const BOOT_SILENCE_NESTED: Duration = Duration::from_mins(3);
/// How long one attempt to log in may take during a boot. An emulated login takes seconds; this only bounds a guest
/// that accepts and then hangs.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(1);
/// How long to wait for more console output after a fatal line. A kernel keeps writing after it announces a panic.
const PANIC_OUTPUT_WAIT: Duration = Duration::from_millis(500);
/// How long a guest that has finished booting may refuse logins with a silent console. Under emulation on a busy host,
/// sshd may take several seconds to start.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same limit when there is evidence that no login can succeed: cloud-init has not run, or sshd rejects the user.
const IDLE_TIMEOUT_REFUSED: Duration = Duration::from_secs(10);
/// How often the console of a rebooting guest is checked for a stalled boot.
const STALL_POLL: Duration = Duration::from_secs(1);
/// Older refusals are ignored. Retries come faster than this, so an older refusal means that an attempt is still in
/// flight.
const BOOT_REFUSAL_AGE_MAX: Duration = Duration::from_secs(10);
/// The backoff after a rejected key. sshd adds a decaying penalty of 5 s for each, and locks the host out above 15 s.
const REFUSED_KEY_POLL: Backoff = Backoff::from_millis(1_000, 5_000);
/// How much console output is attached to the error of a failed boot.
const CONSOLE_BYTES_MAX: u64 = 1024 * 1024;

/// Returns the caller's timeout, else `FLEETBOX_BOOT_TIMEOUT`, else a default. The shorter default only applies to
/// hardware virtualization that is not nested.
pub(super) fn boot_timeout(
    requested: Option<Duration>,
    accel: Option<Accel>,
) -> Result<BootTimeout> {
    Ok(match requested.or(env::boot_timeout()?) {
        Some(set) => BootTimeout::Set(set),
        None if accel == Some(hypervisor::ACCEL) && !nested::host_is_virtual() => {
            BootTimeout::Default(timeouts::BOOT)
        }
        None => BootTimeout::Default(timeouts::BOOT_EMULATED),
    })
}

/// Waits for the guest's first console output. Returns true if none arrives in time. `hold` is a connection to the
/// holder, the process that runs the VM, and reports VM exits.
pub(super) async fn is_silent(hold: &mut Hold, console: &Path) -> Result<bool> {
    let mut backoff = timeouts::READY_POLL;
    let silence = if nested::host_is_virtual() { BOOT_SILENCE_NESTED } else { BOOT_SILENCE };
    let deadline = Instant::now() + silence;
    while Instant::now() < deadline {
        if console.metadata().is_ok_and(|m| m.len() > 0) {
            return Ok(false);
        }
        tokio::select! {
            // Discarding an exit event is safe: the holder refuses to connect to a stopped VM, so `log_in` reports it.
            event = hold.next() => drop(event?),
            () = backoff.pause() => {}
        }
    }
    Ok(true)
}

/// What a start accepts as proof that its guest is up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Login,
    /// A login, or a report from the guest agent that SSH is locked out. The guest of a snapshot may have been saved
    /// that way.
    LoginOrLockout,
    /// A login, or a report from the guest agent that the boot has ended.
    LoginOrEndOfBoot,
    /// No further proof. The restored guest has just confirmed its new identity, and its login is either not needed or
    /// known to work.
    Restore,
}

impl Readiness {
    pub(super) fn of(request: &StartRequest, record: &VmRecord, is_restored: bool) -> Self {
        // A warm start restores a snapshot that was only saved after its guest had accepted a login.
        let trusts_login = request.trusts_login || request.origin == Origin::Warm;
        match (request.via, is_restored) {
            // Without the agent, SSH is the only way into the guest, so nothing less than a login will do.
            _ if record.agent != AgentState::Running => Self::Login,
            (Via::Agent, true) => Self::Restore,
            (Via::Agent, false) => Self::LoginOrEndOfBoot,
            // A login would take longer than the rest of the start, and `fleetbox up` would only close it again.
            (Via::Ssh, true) if trusts_login => Self::Restore,
            (Via::Ssh, true) => Self::LoginOrLockout,
            (Via::Ssh, false) => Self::Login,
        }
    }
}

/// The guest to wait for, and how long.
pub(super) struct AwaitedGuest<'a> {
    pub record: &'a VmRecord,
    pub session: &'a Session,
    pub console: PathBuf,
    pub limit: BootTimeout,
    /// Whether the guest was restored from a snapshot, in which case its console shows no boot stages.
    pub restored: bool,
    pub readiness: Readiness,
}

/// Waits until the guest accepts a login. Reports each boot stage that the console shows, and ends early if the console
/// shows that the guest will not come up.
pub(super) async fn wait(
    guest: AwaitedGuest<'_>,
    hold: &mut Hold,
    progress: &ProgressSink,
) -> Result<()> {
    let AwaitedGuest { record, session, console, limit, restored, readiness } = guest;
    let vm = &record.name;
    let began = Instant::now();
    let mut follower = Follower::new(console.clone());
    let refusal = LastRefusal::default();
    let stage_progress = (!restored).then_some(progress);
    let outcome = tokio::select! {
        outcome = reach(session, readiness, &refusal, progress) => outcome,
        ended = wait_for_exit(vm, hold) => Err(ended),
        why = watch_console(&mut follower, stage_progress, &refusal) => {
            // A caller that uses the agent can work with a guest in emergency mode. The console announces that mode a
            // moment before the agent does, so ask the agent once more before failing.
            let is_usable = readiness == Readiness::LoginOrEndOfBoot && agent::finished_boot_id(session).await.is_ok();
            if is_usable { Ok(()) } else { Err(Error::new(ErrorKind::BootFailed, why)) }
        }
        time = limit.passed(&console) => Err(timeout_error(time)),
    };
    match outcome {
        Ok(()) => Ok(()),
        // This is not a failed boot, so the console cannot explain it.
        Err(e) if e.kind() == ErrorKind::HostKeyMismatch => Err(e),
        Err(e) => {
            // The guest's last output may not have been read yet.
            if let Err(e) = follower.advance() {
                log::debug!("the console cannot be read: {e}");
            }
            let failed = FailedStart {
                record,
                restored,
                after: began.elapsed(),
                refusal: unpoisoned(&refusal).clone(),
            };
            Err(failed.explain(&e, &follower, &console))
        }
    }
}

/// Waits until the guest's next boot has clearly failed, and returns the explanation. Never returns if it succeeds.
///
/// The caller keeps trying to log in meanwhile. More logins would slow the boot down, so this function only tries one
/// after the boot has ended and the console has gone quiet.
pub(crate) async fn wait_for_failed_reboot(
    record: &VmRecord,
    session: &Session,
    console: &Path,
) -> Error {
    let began = Instant::now();
    let mut follower = Follower::for_next_boot(console.to_owned());
    let last_error = loop {
        tokio::time::sleep(STALL_POLL).await;
        if let Err(e) = follower.advance() {
            log::debug!("the console cannot be read: {e}");
        }
        if follower.has_stalled_for(IDLE_TIMEOUT)
            && let Err(e) = session.try_connect(LOGIN_TIMEOUT).await
            && LoginRefusal::of(&e).is_recent_refusal()
        {
            break e;
        }
    };
    let refusal = LoginRefusal::of(&last_error);
    let error =
        Error::new(ErrorKind::BootFailed, "the guest does not accept logins after the reboot");
    let failed =
        FailedStart { record, restored: false, after: began.elapsed(), refusal: Some(refusal) };
    // This is the documented kind for a guest that does not come back.
    let error = failed.explain(&error, &follower, console).with_kind(ErrorKind::TimedOut);
    if error.hint_text() == Some(IDENTITY_HINT) {
        return error;
    }
    // The other causes have hints for a first boot, which blame the image.
    let error = error.hint(format!(
        "a reboot keeps every change to the guest's network, sshd, accounts and mounts; look for the broken one in {}",
        record.console_log_hint()
    ));
    lockout::explain_failed_boot(session, error, &last_error).await
}

/// Waits until a running guest is up, without watching its console. Fails early if the VM or holder exits.
pub(super) async fn wait_without_console(
    vm: &Name,
    session: &Session,
    readiness: Readiness,
    hold: &mut Hold,
    limit: Duration,
    progress: &ProgressSink,
) -> Result<()> {
    let refusal = LastRefusal::default();
    let answered = async {
        tokio::select! {
            answered = reach(session, readiness, &refusal, progress) => answered,
            ended = wait_for_exit(vm, hold) => Err(ended),
        }
    };
    tokio::time::timeout(limit, answered).await.unwrap_or_else(|_| {
        let error = timeout_error(limit);
        Err(match &*unpoisoned(&refusal) {
            Some(LoginRefusal { last, .. }) => error.detail(format!("last attempt: {last}")),
            None => error,
        })
    })
}

/// The reason why an attempt to log in failed.
#[derive(Clone)]
struct LoginRefusal {
    kind: ErrorKind,
    os_error: Option<i32>,
    last: String,
    at: Instant,
}

impl LoginRefusal {
    fn of(error: &Error) -> Self {
        // Leave out the SSH error's hint, which does not apply to a failed boot.
        let last = [vec![error.to_string()], error.causes()].concat().join(": ");
        Self { kind: error.kind(), os_error: error.os_error(), last, at: Instant::now() }
    }

    /// Whether the guest refused the login recently, instead of just being slow. An sshd without host keys accepts
    /// connections and drops them.
    fn is_recent_refusal(&self) -> bool {
        let is_refusal = matches!(
            self.kind,
            ErrorKind::Connect | ErrorKind::Authentication | ErrorKind::ConnectionLost
        );
        is_refusal && self.at.elapsed() < BOOT_REFUSAL_AGE_MAX
    }
}

/// The most recent login failure, which the login loop shares with the console watcher and the error report.
type LastRefusal = Mutex<Option<LoginRefusal>>;

/// Waits for the proof that `readiness` asks for. The caller enforces the deadline.
async fn reach(
    session: &Session,
    readiness: Readiness,
    refusal: &LastRefusal,
    progress: &ProgressSink,
) -> Result<()> {
    let lockout = (readiness == Readiness::LoginOrLockout).then(ForkLockout::new);
    let logged_in = async {
        if let Some(cause) = log_in(session, refusal, lockout).await? {
            progress.note(lockout::note(session.vm(), &cause));
        }
        Ok(())
    };
    let mut backoff = timeouts::REBOOT_POLL;
    match readiness {
        Readiness::Login | Readiness::LoginOrLockout => logged_in.await,
        Readiness::Restore => Ok(()),
        Readiness::LoginOrEndOfBoot => {
            let boot_ended = async {
                while agent::finished_boot_id(session).await.is_err() {
                    backoff.pause().await;
                }
            };
            tokio::select! {
                // Even a changed host key is no obstacle for the agent.
                Ok(()) = logged_in => Ok(()),
                () = boot_ended => Ok(()),
            }
        }
    }
}

/// Retries until a login succeeds or can no longer succeed. Returns the cause if `lockout` ends the wait.
async fn log_in(
    session: &Session,
    refusal: &LastRefusal,
    lockout: Option<ForkLockout>,
) -> Result<Option<String>> {
    let mut backoff = timeouts::READY_POLL;
    let mut key_backoff = REFUSED_KEY_POLL;
    loop {
        match session.try_connect(LOGIN_TIMEOUT).await {
            Ok(()) => return Ok(None),
            // Another VM answers, or somebody intercepts the connection: waiting cannot help.
            Err(e) if e.kind() == ErrorKind::HostKeyMismatch => return Err(e),
            // This only covers the VM's exit. `wait_for_exit` notices a dead holder.
            Err(e) if e.is_about_stopped_vm() => return Err(ended_early(&e.causes().join(": "))),
            Err(e) => {
                log::debug!("not yet: {}", e.report());
                *unpoisoned(refusal) = Some(LoginRefusal::of(&e));
                if let Some(lockout) = &lockout
                    && let Some(cause) = lockout.cause(session, &e).await
                {
                    return Ok(Some(cause));
                }
                if e.kind() == ErrorKind::Authentication {
                    key_backoff.pause().await;
                }
            }
        }
        backoff.pause().await;
    }
}

/// Waits until the VM exits or the connection to its holder fails, and returns that as an error.
pub(super) async fn wait_for_exit(vm: &Name, hold: &mut Hold) -> Error {
    loop {
        match hold.next().await {
            Ok(ended) if ended.vm == *vm => return ended_early(&ended.why),
            Ok(_) => {}
            Err(e) => return e,
        }
    }
}

/// Reports boot stages from the console. Returns an error message as soon as it is clear that the guest will not come
/// up.
async fn watch_console(
    follower: &mut Follower,
    stage_progress: Option<&ProgressSink>,
    refusal: &LastRefusal,
) -> &'static str {
    let mut backoff = timeouts::READY_POLL;
    loop {
        match follower.advance() {
            Ok(Some(stage)) => {
                if let Some(progress) = stage_progress {
                    progress.begin(stage);
                }
                backoff = timeouts::READY_POLL;
            }
            Ok(None) => {}
            Err(e) => log::debug!("the console cannot be read: {e}"),
        }
        if follower.is_over() {
            tokio::time::sleep(PANIC_OUTPUT_WAIT).await;
            return "the VM did not come up";
        }
        // Refusals are normal until sshd is configured, so they only count once the boot has finished and the console
        // has gone quiet.
        if let Some(refusal) =
            unpoisoned(refusal).as_ref().filter(|refusal| refusal.is_recent_refusal())
        {
            // `shown` is a known cause of failure that has appeared on the console.
            let is_sure = refusal.kind == ErrorKind::Authentication || follower.shown().is_some();
            let idle_timeout = if is_sure { IDLE_TIMEOUT_REFUSED } else { IDLE_TIMEOUT };
            if follower.is_idle_for(idle_timeout) {
                return "the guest finished booting but does not accept logins";
            }
        }
        backoff.pause().await;
    }
}

fn timeout_error(limit: Duration) -> Error {
    let message = format!("the VM did not come up within {} s", limit.as_secs());
    Error::new(ErrorKind::BootFailed, message)
}

fn ended_early(why: &str) -> Error {
    Error::new(ErrorKind::BootFailed, "the VM stopped before it finished booting").because(why)
}

/// What is known about a guest that did not come up.
struct FailedStart<'a> {
    record: &'a VmRecord,
    restored: bool,
    after: Duration,
    refusal: Option<LoginRefusal>,
}

impl FailedStart<'_> {
    /// Builds an error with the stage that the guest reached, the likely cause, and the console's last lines.
    fn explain(self, error: &Error, follower: &Follower, console: &Path) -> Error {
        let stage = if self.restored { Stage::Ssh } else { follower.stage() };
        let (cause, line) = match follower.shown() {
            Some(shown) => (Some(shown.cause), Some(shown.line.as_str())),
            None => (self.cause(error, stage, follower), None),
        };
        let message = format!(
            "{}; the guest had reached the {stage} stage after {} s",
            error.message(),
            self.after.as_secs()
        );
        let why = cause.map_or_else(|| error.causes().join("; "), |cause| cause.to_string());
        let report = BootReport::failed(follower.seen().to_vec(), cause, line);
        let refusal = self.refusal.as_ref();
        let last_try = refusal
            .map_or_else(String::new, |refusal| format!("last login attempt: {}\n", refusal.last));
        let tail = logs::tail(console);
        let detail = format!("{report}{last_try}last lines of the console:\n{tail}");
        let console_log = logs::end(console, CONSOLE_BYTES_MAX).unwrap_or_else(|e| {
            log::debug!("the console cannot be read: {e}");
            Vec::new()
        });
        let failed = Error::new(error.kind(), message)
            .vm(self.record.name.as_str())
            .detail(detail)
            .hint(self.hint(error, stage, cause))
            .with_boot(report, console_log);
        if why.is_empty() { failed } else { failed.because(&why) }
    }

    /// The likely cause if the console shows none.
    fn cause(&self, error: &Error, stage: Stage, follower: &Follower) -> Option<BootCause> {
        if error.kind() != ErrorKind::BootFailed {
            return None;
        }
        if follower.has_read_nothing() && !self.restored {
            return Some(BootCause::Silent);
        }
        match self.refusal.as_ref()?.kind {
            // Logins are expected to fail this early in a boot, so the refusal says nothing.
            _ if stage < Stage::CloudInit && !self.restored && !follower.has_finished() => None,
            // A guest whose port is closed or silent has an address; a guest that cannot be reached at all has none.
            ErrorKind::Connect if self.is_unreachable() => Some(BootCause::NoAddress),
            ErrorKind::Authentication => Some(BootCause::LoginRefused),
            _ => Some(BootCause::SshDown),
        }
    }

    fn is_unreachable(&self) -> bool {
        let os_error = self.refusal.as_ref().and_then(|refusal| refusal.os_error);
        matches!(os_error, Some(libc::EHOSTUNREACH | libc::ENETUNREACH))
    }

    fn hint(&self, error: &Error, stage: Stage, cause: Option<BootCause>) -> String {
        let console = self.record.console_log_hint();
        match (error.kind(), stage, cause) {
            (ErrorKind::HolderDied, ..) if self.record.ephemeral => "start the VM again".to_owned(),
            (ErrorKind::HolderDied, ..) => {
                "see holder.log in the cluster's directory; start the VM again".to_owned()
            }
            (_, _, Some(cause)) => cause.hint(&console),
            (_, stage, None) if stage < Stage::Init => format!(
                "the kernel did not start systemd: look for a missing root device or a panic in {console}"
            ),
            _ => {
                format!("read {console}; give a slow host more time with FLEETBOX_BOOT_TIMEOUT=900")
            }
        }
    }
}
