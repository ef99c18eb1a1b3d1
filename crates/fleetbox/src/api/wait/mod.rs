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

// This file defines the conditions. When a `Wait` is awaited, `evaluate` validates its condition, applies the timeout,
// and calls the function for that kind of condition. `guest` checks conditions with commands in the guest, and
// `outside` checks ports, HTTP and the console from the host. `poll` contains their retry loop and the last
// observation, which a timeout reports. `sudo_lines` keeps a log search from matching fleetbox's own commands.
mod evaluate;
mod guest;
mod outside;
mod poll;
mod sudo_lines;
#[cfg(test)]
mod tests;

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use regex_lite::Regex;

use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(2);
/// The `test(1)` operator for "a file of any type exists".
const TEST_EXISTS: &str = "-e";
/// The `test(1)` operator for "a socket exists".
const TEST_IS_SOCKET: &str = "-S";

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

#[derive(Debug, Clone)]
enum ConditionKind {
    Unit {
        name: String,
        /// The `ActiveState` that systemd must report.
        state: &'static str,
        /// Whether the wait fails for a unit that is only inactive because it has never existed.
        is_strict: bool,
    },
    Port(u16),
    Path {
        /// [`TEST_EXISTS`] or [`TEST_IS_SOCKET`].
        test: &'static str,
        path: String,
    },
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
    Condition(ConditionKind::Path { test: TEST_IS_SOCKET, path: path.into() })
}

/// Waits for a file of any type to exist at this absolute path.
pub fn file(path: impl Into<String>) -> Condition {
    Condition(ConditionKind::Path { test: TEST_EXISTS, path: path.into() })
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
        match &self.0 {
            ConditionKind::Unit { name, state, .. } => {
                write!(f, "unit {} {state}", name.escape_debug())
            }
            ConditionKind::Port(port) => write!(f, "port {port}"),
            ConditionKind::Path { test, path } => {
                let kind = if *test == TEST_IS_SOCKET { "socket" } else { "file" };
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
            ConditionKind::All(all) => f.write_str(&describe_each(all).join(" and ")),
            ConditionKind::Any(any) => f.write_str(&describe_each(any).join(" or ")),
        }
    }
}

fn describe_each(conditions: &[Condition]) -> Vec<String> {
    conditions.iter().map(ToString::to_string).collect()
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
        Box::pin(async move { evaluate::wait(&vm, &condition, limit).await })
    }
}
