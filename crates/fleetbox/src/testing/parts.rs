//! Provides VMs to a test framework, such as pytest, that needs several verdicts on them: after a test, after its
//! teardown, and after each later test that shares the VMs. Each of these is a *part*, and each failed part gets its
//! own failure page.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::external::with_vms;
use super::machines::sealed::Take;
use super::running::{BodyRole, RunningTest};
use super::{Test, trial};
use crate::api::cluster::Cluster;
use crate::api::health::Finding;
use crate::api::health::check::{HealthCheck, fails_kernel_check, health_report};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::answer::Leased;

/// A request from the test framework.
#[derive(Debug, Serialize, Deserialize)]
pub enum PartRequest {
    /// Checks the VMs' health, and answers with the failure, the health problems and the page.
    Judge(EndedPart),
    /// Saves the VM with this name, or else all VMs. The snapshot is removed with them.
    Snapshot(Option<String>),
}

/// A test, or a phase of one, that has just ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct EndedPart {
    name: String,
    /// How to run it again.
    command_line: String,
    /// The framework's own failure message, if any.
    failure: Option<String>,
    duration_s: f64,
}

struct PartCall {
    request: PartRequest,
    reply: oneshot::Sender<Result<Value>>,
}

/// Passes requests to [`run_in_parts`].
#[derive(Clone)]
pub struct PartSender(mpsc::UnboundedSender<PartCall>);

impl PartSender {
    /// Sends a request and waits for the reply.
    pub async fn ask(&self, request: PartRequest) -> Result<Value> {
        let (reply, answer) = oneshot::channel();
        // A failed send drops `reply`, which causes the error below.
        drop(self.0.send(PartCall { request, reply }));
        answer.await.map_err(|_| Error::new(ErrorKind::NotRunning, "the test has ended"))?
    }
}

/// Answers the requests of `body` until it returns, and then removes the VMs.
pub fn run_in_parts(
    test: Test,
    command_line: String,
    body: impl AsyncFnOnce(&Cluster, PartSender) -> Result<()>,
) -> Result<()> {
    with_vms(test, command_line, |mut running| {
        // The framework shows the problems and the failure page itself, so nothing is printed here.
        running.record.is_quiet = true;
        let runtime = running.runtime;
        let cluster = Cluster::take(running.fleet.clone());
        let vms = cluster.vms();
        running.start_recording();
        let checks = runtime.block_on(running.begin_health_checks(&vms))?;
        // If a kernel module crashed while loading, no part can run: `modprobe` would wait for it forever.
        if let Some(report) = checks.iter().find_map(|check| check.crash_at_boot()) {
            running.end(Some(&report))?;
            return Err(Error::new(ErrorKind::BootFailed, report));
        }
        let mut test = SharedVms { running, vms, checks, has_failed: false };
        let mut snapshots = Vec::new();
        let (sender, mut calls) = mpsc::unbounded_channel();
        let mut body = pin!(body(&cluster, PartSender(sender)));
        let ended = loop {
            // Handling a request calls `block_on`, which cannot be nested. So the loop leaves the runtime for each
            // request, and `body` is suspended until the reply is ready.
            let next = runtime.block_on(async {
                tokio::select! {
                    Some(call) = calls.recv() => ControlFlow::Continue(call),
                    ended = &mut body => ControlFlow::Break(ended),
                }
            });
            let PartCall { request, reply } = match next {
                ControlFlow::Continue(call) => call,
                ControlFlow::Break(ended) => break ended,
            };
            let answer = match request {
                PartRequest::Judge(part) => Ok(test.judge(part)),
                PartRequest::Snapshot(vm) => runtime.block_on(save(&cluster, vm)).map(|saved| {
                    snapshots.push(saved);
                    Value::Null
                }),
            };
            // The framework may have been interrupted.
            drop(reply.send(answer));
        };
        test.running.clean_up(test.has_failed)?;
        // A snapshot cannot be removed while VMs run from it, so this comes after the cleanup.
        for saved in &snapshots {
            trial::discard(&saved.snapshot);
        }
        ended
    })
}

struct TemporarySnapshot {
    snapshot: Snapshot,
    /// Marks the snapshot as temporary. If this process is killed, the claim ends, and the next command removes the
    /// snapshot.
    _claim: Leased<()>,
}

async fn save(cluster: &Cluster, vm: Option<String>) -> Result<TemporarySnapshot> {
    let (name, claim) = trial::claim(cluster.engine(), "test").await?;
    let snapshot = match vm {
        Some(vm) => cluster.vm(&vm)?.snapshot(name.as_str()).await?,
        None => cluster.snapshot(name.as_str()).await?,
    };
    Ok(TemporarySnapshot { snapshot, _claim: claim })
}

/// The VMs and their health state, which carry over from one part to the next.
struct SharedVms<'a> {
    running: RunningTest<'a>,
    vms: Vec<Vm>,
    /// One for each VM.
    checks: Vec<Arc<HealthCheck>>,
    /// Whether any part has failed, in which case `FLEETBOX_KEEP` keeps the VMs at the end.
    has_failed: bool,
}

impl SharedVms<'_> {
    /// Decides whether a part failed, writes its failure page if so, and returns the reply for the framework.
    fn judge(&mut self, part: EndedPart) -> Value {
        let running = &mut self.running;
        // The framework runs the part, so the timeout is checked here only after it has ended.
        let exceeded = running.plan.timeout.filter(|limit| part.duration_s > limit.as_secs_f64());
        let failure = part.failure.or(exceeded.map(|limit| trial::overdue("the test", limit)));
        running.record.test = part.name;
        running.record.command_line = Some(part.command_line);
        running.record.body_failure = failure.map(|why| (SystemTime::now(), why));
        // `collect_findings` appends checks for added VMs, but `self.checks` must stay parallel to `self.vms`.
        let mut checks = self.checks.clone();
        let examined = running.runtime.block_on(running.collect_findings(&self.vms, &mut checks));
        // Warnings accumulate over all parts, and the reply contains only the new ones.
        let old_warnings = running.record.warnings.len();
        // `judge` fails the part for its own failure or for a problem in the guests' logs. `judge_modules` only warns
        // here if none of the user's kernel modules was loaded, since another part may load one.
        let failure = running
            .judge(examined, &checks)
            .or_else(|| running.judge_modules(&checks, BodyRole::Part));
        let page = failure.as_deref().and_then(|failure| running.report(failure));
        self.has_failed |= failure.is_some();
        // All parts share the record, so this part's findings are removed once its page has been written.
        let findings = std::mem::take(&mut running.record.findings);
        let problems = running.plan.allowed.unexpected(&findings);
        self.reset_health_checks(&problems);
        json!({
            "failure": failure.unwrap_or_default(),
            "problems": health_report(&problems),
            "warnings": self.running.record.warnings[old_warnings..],
            "page": page.unwrap_or_default().display().to_string(),
        })
    }

    /// Restarts the health check of each VM with a reported problem, so that one failed systemd unit does not fail all
    /// later parts. A VM whose kernel has failed keeps its findings, because nothing on it can be trusted any more.
    fn reset_health_checks(&mut self, reported: &[Finding]) {
        let RunningTest { runtime, plan, .. } = &self.running;
        for (vm, check) in self.vms.iter().zip(&mut self.checks) {
            let own: Vec<_> = reported.iter().filter(|finding| finding.vm == vm.label()).collect();
            let can_reset = !own.is_empty() && !own.into_iter().any(fails_kernel_check);
            if can_reset
                && runtime.block_on(vm.state()).is_ok_and(|state| state == State::Running)
                && let Ok(fresh) = runtime.block_on(HealthCheck::begin(vm, &plan.allowed))
            {
                *check = fresh.attached();
            }
        }
    }
}
