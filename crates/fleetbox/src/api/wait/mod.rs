//! Wait for something to happen in a guest.
//!
//! Build a [`Condition`] with a function such as [`unit()`], [`port()`] or [`journal()`], and pass it to [`Vm::wait`].
//!
//! ```no_run
//! # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
//! use std::time::Duration;
//! use fleetbox::wait::{any, console, file, http, port, unit};
//!
//! vm.wait(unit("nginx").active()).await?;
//! vm.wait(http(80, "/health").status(204)).within(Duration::from_secs(30)).await?;
//! vm.wait(any([port(5432), file("/run/failed"), console("panic|BUG")?])).await?;
//! # Ok(())
//! # }
//! ```

mod guest;
mod outside;
mod sudo_lines;
#[cfg(test)]
mod tests;

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use regex_lite::Regex;

use crate::api::vm::Vm;
use crate::base::erased::task::TaskSet;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::{env, timeouts};

/// How long a condition is waited for by default.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(2);
/// The most characters of the last observation that an error shows.
const LAST_SEEN_CHARS_MAX: usize = 2000;

/// A condition to wait for in a guest. `Display` gives a short description.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// use fleetbox::wait::{all, port, unit};
///
/// let ready = all([unit("nginx").active(), port(80)]);
/// vm.wait(ready).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a condition does nothing until it is passed to `Vm::wait`"]
pub struct Condition(ConditionKind);

/// The state of a unit is systemd's word for it. A path fulfils `test` of the shell with the option `-e` or `-S`.
#[derive(Debug, Clone)]
enum ConditionKind {
    Unit { name: String, state: &'static str, is_strict: bool },
    Port(u16),
    Path { test: &'static str, path: String },
    Http(Http),
    Command(String),
    Console(Regex),
    Journal(Regex),
    BootFinished,
    Healthy,
    All(Vec<Condition>),
    Any(Vec<Condition>),
}

/// A systemd unit in the guest, returned by [`unit()`].
#[derive(Debug, Clone)]
#[must_use = "call `active` or `inactive` to get a condition"]
pub struct Unit(String);

/// Selects a systemd unit in the guest; `nginx` means `nginx.service`. Call [`Unit::active`] or [`Unit::inactive`] to
/// get a condition.
pub fn unit(name: impl Into<String>) -> Unit {
    Unit(name.into())
}

impl Unit {
    /// Waits for the unit to be active. If the unit has failed, the wait fails immediately and shows its last log
    /// lines.
    pub fn active(self) -> Condition {
        Condition(ConditionKind::Unit { name: self.0, state: "active", is_strict: false })
    }

    /// Waits for the unit to be inactive. If the unit has failed, the wait fails immediately.
    ///
    /// A unit that has never existed also counts as inactive. That causes a [note](Vm::on_progress), or an error if
    /// `FLEETBOX_STRICT` is set.
    pub fn inactive(self) -> Condition {
        Condition(ConditionKind::Unit {
            name: self.0,
            state: "inactive",
            is_strict: env::is_strict(),
        })
    }

    /// Like [`Unit::inactive`], but always fails for a unit that has never existed. A transient unit that has ended
    /// satisfies it.
    pub fn stopped(self) -> Condition {
        Condition(ConditionKind::Unit { name: self.0, state: "inactive", is_strict: true })
    }
}

/// Waits for a program to listen on this TCP port at the guest's network address.
pub fn port(port: u16) -> Condition {
    Condition(ConditionKind::Port(port))
}

/// Waits for a Unix socket to exist at this absolute path.
pub fn socket(path: impl Into<String>) -> Condition {
    Condition(ConditionKind::Path { test: "-S", path: path.into() })
}

/// Waits for a file of any type to exist at this absolute path.
pub fn file(path: impl Into<String>) -> Condition {
    Condition(ConditionKind::Path { test: "-e", path: path.into() })
}

/// The response expected from an HTTP server in the guest, returned by [`http()`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a condition does nothing until it is passed to `Vm::wait`"]
pub struct Http {
    port: u16,
    path: String,
    status: u16,
}

/// Waits for an HTTP server on this guest port to respond to `GET path` with status 200, or with the
/// [status](Http::status) that you set.
pub fn http(port: u16, path: impl Into<String>) -> Http {
    Http { port, path: path.into(), status: 200 }
}

impl Http {
    /// Sets the expected status. Default: 200.
    pub fn status(mut self, status: u16) -> Self {
        self.status = status;
        self
    }
}

impl From<Http> for Condition {
    fn from(http: Http) -> Self {
        Self(ConditionKind::Http(http))
    }
}

/// A shell command to poll, returned by [`command()`].
#[derive(Debug, Clone)]
#[must_use = "call `succeeds` to get a condition"]
pub struct Line(String);

/// Selects a shell command to run repeatedly as the guest user. Call [`Line::succeeds`] to get a condition.
pub fn command(line: impl Into<String>) -> Line {
    Line(line.into())
}

impl Line {
    /// Waits for the command to exit with code 0.
    pub fn succeeds(self) -> Condition {
        Condition(ConditionKind::Command(self.0))
    }
}

/// Waits for a console line to match a regular expression. All output since the VM started is searched, with colour
/// codes removed.
///
/// # Errors
/// [`ErrorKind::InvalidSpec`] if the pattern is not a valid regular expression.
pub fn console(pattern: &str) -> Result<Condition> {
    Ok(Condition(ConditionKind::Console(parse_pattern(pattern)?)))
}

/// Waits for a journal line from the current boot to match a regular expression. Lines are formatted as by
/// `journalctl -o short`. The entries in which sudo repeats a command of the login user are ignored. A pattern that
/// contains `sudo`, `COMMAND=` or `USER=` still sees the sudo calls that you wrote yourself.
///
/// # Errors
/// [`ErrorKind::InvalidSpec`] if the pattern is not a valid regular expression.
pub fn journal(pattern: &str) -> Result<Condition> {
    Ok(Condition(ConditionKind::Journal(parse_pattern(pattern)?)))
}

/// Waits for systemd to finish starting units and for cloud-init to finish, successfully or not.
pub fn boot_finished() -> Condition {
    Condition(ConditionKind::BootFinished)
}

/// Waits for the VM's [container](crate::VmBuilder::container) to pass its health check. Without a health check, it
/// waits for the container to run, and for a [job](crate::Container::job), to complete.
///
/// The wait fails at once, with the end of the log, if the container has exited and will not be restarted.
pub fn healthy() -> Condition {
    Condition(ConditionKind::Healthy)
}

/// Waits until every condition has been met, though not necessarily at the same time.
pub fn all<C: Into<Condition>>(conditions: impl IntoIterator<Item = C>) -> Condition {
    Condition(ConditionKind::All(conditions.into_iter().map(Into::into).collect()))
}

/// Waits until at least one condition is met. The wait fails once none of them can be met.
pub fn any<C: Into<Condition>>(conditions: impl IntoIterator<Item = C>) -> Condition {
    Condition(ConditionKind::Any(conditions.into_iter().map(Into::into).collect()))
}

fn parse_pattern(pattern: &str) -> Result<Regex> {
    Regex::new(pattern).map_err(|e| {
        let message = format!("cannot use the pattern \"{}\"", pattern.escape_debug());
        Error::new(ErrorKind::InvalidSpec, message).source(e).hint("use a valid regular expression")
    })
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = |all: &[Condition]| all.iter().map(ToString::to_string).collect::<Vec<_>>();
        match &self.0 {
            ConditionKind::Unit { name, state, .. } => {
                write!(f, "unit {} {state}", name.escape_debug())
            }
            ConditionKind::Port(port) => write!(f, "port {port}"),
            ConditionKind::Path { test, path } => {
                let kind = if *test == "-S" { "socket" } else { "file" };
                write!(f, "{kind} {}", path.escape_debug())
            }
            ConditionKind::Http(http) => write!(
                f,
                "status {} of http port {} {}",
                http.status,
                http.port,
                http.path.escape_debug()
            ),
            ConditionKind::Command(line) => write!(f, "success of `{}`", line.escape_debug()),
            ConditionKind::Console(pattern) => write!(f, "\"{pattern}\" on the console"),
            ConditionKind::Journal(pattern) => write!(f, "\"{pattern}\" in the journal"),
            ConditionKind::BootFinished => f.write_str("the end of the boot"),
            ConditionKind::Healthy => f.write_str("a healthy container"),
            ConditionKind::All(all) => f.write_str(&texts(all).join(" and ")),
            ConditionKind::Any(any) => f.write_str(&texts(any).join(" or ")),
        }
    }
}

/// A pending wait for a [`Condition`], returned by [`Vm::wait`]. It does nothing until awaited.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// use std::time::Duration;
///
/// vm.wait(fleetbox::wait::port(5432)).within(Duration::from_secs(30)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a wait does nothing unless it is awaited"]
pub struct Wait {
    vm: Vm,
    condition: Condition,
    limit: Duration,
}

impl Vm {
    /// Waits until a condition is met. The default timeout is two minutes; use [`Wait::within`] to change it. The
    /// condition is checked inside the guest where possible, and otherwise polled with a short backoff.
    ///
    /// # Errors
    /// - [`ErrorKind::TimedOut`] if the timeout expires. The error shows the last observed state.
    /// - [`ErrorKind::WaitFailed`] as soon as the condition can no longer be met.
    /// - [`ErrorKind::InvalidSpec`] if the condition is invalid (checked up front).
    /// - [`ErrorKind::NotRunning`] if the VM has stopped.
    ///
    /// Dropping the wait terminates its commands in the guest.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// use fleetbox::wait;
    /// vm.ssh("sudo systemctl start --no-block nginx").await?;
    /// vm.wait(wait::unit("nginx").active()).await?;
    /// vm.wait(wait::command("curl -sf localhost").succeeds()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn wait(&self, condition: impl Into<Condition>) -> Wait {
        Wait { vm: self.clone(), condition: condition.into(), limit: DEFAULT_TIMEOUT }
    }
}

impl Wait {
    /// Sets the timeout. Default: two minutes.
    pub fn within(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }
}

impl IntoFuture for Wait {
    type Output = Result<()>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { vm, condition, limit } = self;
        Box::pin(async move {
            condition.validate().map_err(|e| vm.mine(e))?;
            let place = vm.session().note(&format!("wait for {condition}"));
            let seen = LastSeen::default();
            let waited =
                match tokio::time::timeout(limit, condition.wait_until_met(&vm, &seen)).await {
                    Ok(waited) => waited.map_err(|e| condition.wrap_error(e)),
                    Err(_) => Err(timeout_error(&condition, limit, &seen)),
                };
            let waited = match (waited, &condition.0) {
                (Err(e), ConditionKind::Healthy) => Err(Box::pin(vm.container().with_log(e)).await),
                (waited, _) => waited,
            };
            let waited = waited.map_err(|e| vm.mine(e));
            if let Some(place) = place {
                place.finish(waited.as_ref().err().map(Error::report));
            }
            waited
        })
    }
}

fn timeout_error(condition: &Condition, limit: Duration, seen: &LastSeen) -> Error {
    let limit = humantime::format_duration(limit);
    let error = Error::new(
        ErrorKind::TimedOut,
        format!("the wait for {condition} took longer than {limit}"),
    )
    .hint("if this host needs more time, set a longer timeout with `.within(…)`");
    match seen.last() {
        Some(last) => error.detail(format!("last seen: {last}")),
        None => error,
    }
}

/// The last observation, with control characters made visible.
#[derive(Debug, Clone, Default)]
struct LastSeen(Arc<Mutex<Option<String>>>);

impl LastSeen {
    fn set(&self, text: &str) {
        let text = crate::base::untrusted::console::harmless(text.trim().as_bytes());
        let from = text.char_indices().rev().nth(LAST_SEEN_CHARS_MAX).map_or(0, |(at, _)| at);
        *unpoisoned(&self.0) = Some(text[from..].to_owned());
    }

    fn last(&self) -> Option<String> {
        unpoisoned(&self.0).clone().filter(|text| !text.is_empty())
    }
}

/// The error for a condition that can no longer come true.
fn wait_failed(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::WaitFailed, why)
}

impl Condition {
    /// Names the condition in the error that ended the wait for it.
    fn wrap_error(&self, error: Error) -> Error {
        error.within(format!("the wait for {self} failed"))
    }

    /// Refuses invalid conditions before any work.
    fn validate(&self) -> Result<()> {
        let (what, hint) = match &self.0 {
            ConditionKind::Unit { name, .. }
                if name.is_empty() || name.starts_with('-') || name.contains('\0') =>
            {
                let what = format!("\"{}\" is not a valid unit name", name.escape_debug());
                (what, "use a unit name, such as nginx")
            }
            ConditionKind::Path { path, .. } if !path.starts_with('/') || path.contains('\0') => {
                let what = format!("the path \"{}\" is not absolute", path.escape_debug());
                (what, "use an absolute path")
            }
            ConditionKind::Port(0) => ("0 is not a port".into(), "use a port from 1 to 65535"),
            ConditionKind::Http(http) => return outside::validate_http(http),
            ConditionKind::All(all) | ConditionKind::Any(all) if all.is_empty() => {
                ("`all` and `any` need at least one condition".into(), "add a condition")
            }
            ConditionKind::All(all) | ConditionKind::Any(all) => {
                return all.iter().try_for_each(Condition::validate);
            }
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::InvalidSpec, what).hint(hint))
    }

    /// Returns when the condition holds, or with an error when it can no longer come true.
    fn holds<'a>(
        &'a self,
        vm: &'a Vm,
        seen: &'a LastSeen,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>> {
        Box::pin(async move {
            match &self.0 {
                ConditionKind::Unit { .. } | ConditionKind::Journal(_)
                    if vm.record().spec.kernel.lean =>
                {
                    let error = Error::new(
                        ErrorKind::Unsupported,
                        "a lean VM has no systemd, so it has no units or journal",
                    );
                    Err(vm
                        .mine(error)
                        .hint("wait for a port, a command or the console, or leave out `lean`"))
                }
                ConditionKind::BootFinished if vm.record().is_lean() => {
                    guest::command(vm, "true", seen).await
                }
                ConditionKind::Unit { name, state, is_strict } => {
                    guest::unit(vm, name, state, *is_strict, seen).await
                }
                ConditionKind::Port(port) => outside::port(vm, *port, seen).await,
                ConditionKind::Path { test, path } => guest::path(vm, test, path, seen).await,
                ConditionKind::Http(http) => outside::http(vm, http, seen).await,
                ConditionKind::Command(line) => guest::command(vm, line, seen).await,
                ConditionKind::Console(pattern) => outside::console(vm, pattern, seen).await,
                ConditionKind::Journal(pattern) => guest::journal(vm, pattern, seen).await,
                ConditionKind::BootFinished => guest::boot_finished(vm, seen).await,
                ConditionKind::Healthy => guest::healthy(vm, seen).await,
                ConditionKind::All(all) => wait_for_group(all, vm, seen, true).await,
                ConditionKind::Any(any) => wait_for_group(any, vm, seen, false).await,
            }
        })
    }
}

/// Waits for all conditions at the same time or, if `all` is false, for the first that holds.
async fn wait_for_group(
    conditions: &[Condition],
    vm: &Vm,
    seen: &LastSeen,
    all: bool,
) -> Result<()> {
    let own: Vec<LastSeen> = conditions.iter().map(|_| LastSeen::default()).collect();
    let mut waits = TaskSet::new();
    for (condition, own) in conditions.iter().cloned().zip(own.iter().cloned()) {
        let vm = vm.clone();
        waits.spawn(async move {
            let held = condition.wait_until_met(&vm, &own).await;
            held.map_err(|e| condition.wrap_error(e))
        });
    }
    let mut failed = None;
    let mut tell = tokio::time::interval(timeouts::CONDITION_POLL.longest());
    loop {
        tokio::select! {
            next = waits.join_next() => match next {
                None => return failed.map_or(Ok(()), Err),
                Some(Err(e)) => return Err(Error::new(ErrorKind::Internal, "a wait task died").source(e)),
                Some(Ok(Ok(()))) if !all => return Ok(()),
                Some(Ok(Err(e))) if all => return Err(e),
                Some(Ok(held)) => failed = held.err().or(failed),
            },
            _ = tell.tick() => {
                let words: Vec<String> = conditions.iter().zip(&own)
                    .filter_map(|(condition, own)| Some(format!("{condition}: {}", own.last()?)))
                    .collect();
                seen.set(&words.join("; "));
            }
        }
    }
}
