//! Runs a wait: validates the condition, waits for it under a timeout, and explains a failure.
//!
//! The checks of single conditions are in `guest` and `outside`. This file chooses among them, and combines them for
//! `all` and `any`.

use std::time::Duration;

use futures_util::future::BoxFuture;

use super::poll::LastSeen;
use super::{Condition, ConditionKind, guest, outside};
use crate::api::vm::Vm;
use crate::base::erased::task::TaskSet;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;

/// Waits for up to `limit` until the condition is met. In a test, the wait is one entry in the transcript, the list of
/// operations that a failed test shows.
pub(super) async fn wait(vm: &Vm, condition: &Condition, limit: Duration) -> Result<()> {
    condition.validate().map_err(|e| vm.label_error(e))?;
    let transcript_entry = vm.session().note(&format!("wait for {condition}"));

    let seen = LastSeen::default();
    let outcome = match tokio::time::timeout(limit, condition.wait_until_met(vm, &seen)).await {
        Ok(outcome) => outcome.map_err(|e| condition.wrap_error(e)),
        Err(_) => Err(timeout_error(condition, limit, &seen)),
    };
    // If a container did not become healthy, the error shows the end of its log.
    let outcome = match (outcome, &condition.0) {
        (Err(e), ConditionKind::Healthy) => Err(Box::pin(vm.container().with_log(e)).await),
        (outcome, _) => outcome,
    };
    let outcome = outcome.map_err(|e| vm.label_error(e));

    if let Some(entry) = transcript_entry {
        entry.finish(outcome.as_ref().err().map(Error::report));
    }
    outcome
}

fn timeout_error(condition: &Condition, limit: Duration, seen: &LastSeen) -> Error {
    let limit = humantime::format_duration(limit);
    let message = format!("the wait for {condition} took longer than {limit}");
    let error = Error::new(ErrorKind::TimedOut, message)
        .hint("if this host needs more time, set a longer timeout with `.within(…)`");
    match seen.last() {
        Some(last) => error.detail(format!("last seen: {last}")),
        None => error,
    }
}

impl Condition {
    /// Names the condition in the error that ended the wait for it.
    fn wrap_error(&self, error: Error) -> Error {
        error.within(format!("the wait for {self} failed"))
    }

    /// Rejects a condition that is invalid, or contains an invalid one, without contacting the guest.
    pub(super) fn validate(&self) -> Result<()> {
        match &self.0 {
            ConditionKind::Unit { name, .. }
                if name.is_empty() || name.starts_with('-') || name.contains('\0') =>
            {
                let message = format!("\"{}\" is not a valid unit name", name.escape_debug());
                Err(Error::refused(message, "use a unit name, such as nginx"))
            }
            ConditionKind::Path { path, .. } if !path.starts_with('/') || path.contains('\0') => {
                let message = format!("the path \"{}\" is not absolute", path.escape_debug());
                Err(Error::refused(message, "use an absolute path"))
            }
            ConditionKind::Port(0) => {
                Err(Error::refused("0 is not a port", "use a port from 1 to 65535"))
            }
            ConditionKind::Http(http) => outside::validate_http(http),
            ConditionKind::All(conditions) | ConditionKind::Any(conditions) => {
                if conditions.is_empty() {
                    let message = "`all` and `any` need at least one condition";
                    return Err(Error::refused(message, "add a condition"));
                }
                conditions.iter().try_for_each(Condition::validate)
            }
            _ => Ok(()),
        }
    }

    /// Returns when the condition is met, or with an error once it no longer can be. There is no timeout here.
    ///
    /// The future is boxed because `all` and `any` make this function recursive.
    fn wait_until_met<'a>(&'a self, vm: &'a Vm, seen: &'a LastSeen) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match &self.0 {
                // A lean boot skips systemd and cloud-init. This arm tests the option itself, so it also applies on the
                // fake backend, where `is_lean` is always false.
                ConditionKind::Unit { .. } | ConditionKind::Journal(_)
                    if vm.record().spec.kernel.lean =>
                {
                    Err(no_systemd_error(vm))
                }
                // A lean boot has nothing else to wait for, so it is enough that a command runs.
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
                ConditionKind::All(conditions) => {
                    wait_for_group(conditions, ConditionGroupMode::All, vm, seen).await
                }
                ConditionKind::Any(conditions) => {
                    wait_for_group(conditions, ConditionGroupMode::Any, vm, seen).await
                }
            }
        })
    }
}

fn no_systemd_error(vm: &Vm) -> Error {
    let message = "a lean VM has no systemd, so it has no units or journal";
    let error = vm.label_error(Error::new(ErrorKind::Unsupported, message));
    error.hint("wait for a port, a command or the console, or leave out `lean`")
}

/// How many conditions of a group must be met.
#[derive(Clone, Copy)]
enum ConditionGroupMode {
    All,
    Any,
}

/// Waits for several conditions concurrently, each in a task of its own. Returning aborts the remaining tasks.
async fn wait_for_group(
    conditions: &[Condition],
    mode: ConditionGroupMode,
    vm: &Vm,
    seen: &LastSeen,
) -> Result<()> {
    // Each condition gets its own observation (what its last check saw instead of the wanted state), so that a timeout
    // can report all of them.
    let observations: Vec<LastSeen> = conditions.iter().map(|_| LastSeen::default()).collect();
    let mut tasks = TaskSet::new();
    for (condition, observation) in conditions.iter().zip(&observations) {
        let condition = condition.clone();
        let observation = observation.clone();
        let vm = vm.clone();
        tasks.spawn(async move {
            let outcome = condition.wait_until_met(&vm, &observation).await;
            outcome.map_err(|e| condition.wrap_error(e))
        });
    }

    // A timeout drops this future without warning, so the observations are copied to `seen` at regular intervals.
    let mut summary_timer = tokio::time::interval(timeouts::CONDITION_POLL.longest());
    let mut last_failure = None;
    loop {
        let next_task = tokio::select! {
            next_task = tasks.join_next() => next_task,
            _ = summary_timer.tick() => {
                seen.set(&summarize(conditions, &observations));
                continue;
            }
        };
        let Some(finished) = next_task else { break };
        let outcome =
            finished.map_err(|e| Error::new(ErrorKind::Internal, "a wait task died").source(e))?;

        // An error means that this condition can no longer be met. That decides an `all`, but an `any` can still be met
        // by one of the others.
        match (mode, outcome) {
            (ConditionGroupMode::All, Ok(())) => {}
            (ConditionGroupMode::All, Err(e)) => return Err(e),
            (ConditionGroupMode::Any, Ok(())) => return Ok(()),
            (ConditionGroupMode::Any, Err(e)) => last_failure = Some(e),
        }
    }

    // No task has ended the wait early: every condition of an `all` was met, or every condition of an `any` failed.
    match last_failure {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Joins the observations of a group's conditions into one.
fn summarize(conditions: &[Condition], observations: &[LastSeen]) -> String {
    let mut parts = Vec::new();
    for (condition, observation) in conditions.iter().zip(observations) {
        if let Some(text) = observation.last() {
            parts.push(format!("{condition}: {text}"));
        }
    }
    parts.join("; ")
}
