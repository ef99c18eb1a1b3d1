//! Owns the forks of a crash test, and checking one state in one of them. It does not choose states.
//!
//! A new fork costs as much as many checks, so a fork is used again if its agent can release the disk and undo what the check
//! has left behind.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use serde::Deserialize;

use super::agent::{AGENT_TIMEOUT, AgentRequest, CrashAgent};
use super::panics::{kernel_panic, unless_panicked};
use super::record::WorkloadRun;
use super::restart::Restarts;
use super::saved::SavedSetup;
use super::{CrashCheck, CrashFailure, container, shell};
use crate::api::health::check::{HealthCheck, health_report};
use crate::api::vm::Vm;
use crate::base::erased::join::join_all;
use crate::base::error::{ErrorKind, Result};
use crate::base::untrusted::console::{KERNEL_PANIC, harmless};
use crate::model::crash::{CrashState, RecordingId};
use crate::testing::trial::{ProgressReporter, failure_of, overdue};

/// A start that takes longer may be waiting for memory that another test has just taken.
const SLOW_START: Duration = Duration::from_secs(15);
const BACKUPS_MAX: usize = 64;
const PATH_BYTES_MAX: usize = 4096;
/// After this many forks that could not be reused, the user is told why the test is slow.
const DISCARDS_BEFORE_NOTICE: usize = 5;

/// What a check is given.
#[derive(Clone)]
pub(super) struct CheckInput {
    pub recording: RecordingId,
    pub state: CrashState,
    pub marks: Vec<String>,
}

impl CheckInput {
    /// The state with the marks before it.
    pub(super) fn new(run: &WorkloadRun, state: CrashState) -> Self {
        Self { recording: run.id, marks: state.marks(&run.events), state }
    }

    pub(super) fn with_first_marks(&self, count: usize) -> Self {
        Self {
            recording: self.recording,
            state: self.state.clone(),
            marks: self.marks[..count].to_vec(),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct CheckFailure {
    pub kind: CrashFailure,
    pub message: String,
    /// Whether a shell check has failed without any output, so that the message only has its exit status.
    pub is_silent: bool,
}

impl CheckFailure {
    pub(super) fn new(kind: CrashFailure, message: String) -> Self {
        Self { kind, message, is_silent: false }
    }
}

/// When the guest's logs are searched for problems, which takes longer than most checks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HealthTiming {
    Now,
    /// Once for many checks. Until [`ForkPool::run_deferred_health_checks`] has found nothing, their passes are provisional.
    Deferred,
}

/// What has happened to the machine between the workload and a check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interruption {
    None,
    PowerCut,
}

pub(super) struct CheckFork {
    pub vm: Vm,
    pub agent: CrashAgent,
    pub is_used: bool,
    health: HealthCheck,
    owes_health_check: bool,
    /// It hangs, has panicked, or has a problem in its logs.
    is_broken: bool,
}

impl CheckFork {
    pub(super) async fn destroy(self) {
        destroy(&self.vm).await;
    }
}

/// Why the agent cannot make its fork ready for another check.
#[derive(Deserialize)]
struct CheckLeftovers {
    reason: String,
    changed_files: Vec<String>,
}

pub(super) struct ForkPool<'a, 'c> {
    pub saved: &'a SavedSetup,
    pub restarts: Restarts<'a>,
    check: CrashCheck<'c>,
    progress: &'a ProgressReporter,
    idle: RefCell<Vec<CheckFork>>,
    reuses_forks: Cell<bool>,
    defers_health: Cell<bool>,
    /// Files outside the disk that checks have changed. New forks back them up.
    changed_files: RefCell<BTreeSet<String>>,
    discard_count: Cell<usize>,
    has_printed_health_warning: Cell<bool>,
    /// A problem in the logs of a fork that had checked several states.
    unattributed_problem: RefCell<Option<String>>,
}

impl<'a, 'c> ForkPool<'a, 'c> {
    pub(super) fn new(
        saved: &'a SavedSetup,
        check: CrashCheck<'c>,
        progress: &'a ProgressReporter,
    ) -> Self {
        // A container keeps files and processes that the agent cannot undo.
        let is_reusable = !container::is_tested(&saved.settings) && !saved.settings.real_boots;
        Self {
            saved,
            restarts: Restarts::new(&saved.settings),
            check,
            progress,
            idle: RefCell::default(),
            reuses_forks: Cell::new(is_reusable),
            defers_health: Cell::new(is_reusable),
            changed_files: RefCell::default(),
            discard_count: Cell::new(0),
            has_printed_health_warning: Cell::new(false),
            unattributed_problem: RefCell::default(),
        }
    }

    pub(super) fn reuses_forks(&self) -> bool {
        self.reuses_forks.get()
    }

    /// From now on every check gets a new fork.
    pub(super) async fn stop_reusing_forks(&self) {
        self.reuses_forks.set(false);
        self.stop_deferring_health().await;
    }

    /// From now on every check is followed by a health check. The caller must not rely on provisional passes.
    pub(super) async fn stop_deferring_health(&self) {
        self.defers_health.set(false);
        self.destroy_idle().await;
    }

    pub(super) fn take_idle(&self) -> Vec<CheckFork> {
        self.idle.take()
    }

    pub(super) async fn destroy_idle(&self) {
        join_all(self.take_idle().into_iter().map(CheckFork::destroy)).await;
    }

    /// The fork that was used last, or else a new one. A new one may wait for memory while other forks become idle.
    pub(super) async fn any_fork(&self) -> Result<CheckFork> {
        let fork = self.any_fork_unless(std::future::pending()).await?;
        Ok(fork.expect("the wait never ends"))
    }

    /// Like [`ForkPool::any_fork`], but stops waiting for a VM once it is `unneeded`. One that has started is worth keeping.
    pub(super) async fn any_fork_unless(
        &self,
        unneeded: impl Future<Output = ()>,
    ) -> Result<Option<CheckFork>> {
        let idle = self.idle.borrow_mut().pop();
        if idle.is_some() {
            return Ok(idle);
        }
        let vm = tokio::select! {
            biased;
            () = unneeded => return Ok(None),
            vm = Box::pin(self.saved.fork_builder()?.start()) => vm?,
        };
        self.prepare_fork(vm).await.map(Some)
    }

    /// A fork that has not seen any state.
    pub(super) async fn fresh_fork(&self) -> Result<CheckFork> {
        let unused = self.idle.borrow_mut().extract_if(.., |fork| !fork.is_used).next();
        match unused {
            Some(fork) => Ok(fork),
            None => self.prepare_fork(self.start_vm().await?).await,
        }
    }

    pub(super) fn has_unused_fork(&self) -> bool {
        self.idle.borrow().iter().any(|fork| !fork.is_used)
    }

    /// Starts a fork. If the host is short of memory, the idle forks give up theirs.
    pub(super) async fn start_vm(&self) -> Result<Vm> {
        let snapshot = &self.saved.snapshot;
        let memory_mib =
            snapshot.record().members.iter().map(|it| u64::from(it.record.spec.memory_mib)).sum();
        let has_room = snapshot.engine.claim_memory(memory_mib, None).await?.value;
        let mut start = Box::pin(self.saved.fork_builder()?.start());
        if has_room && let Ok(started) = tokio::time::timeout(SLOW_START, &mut start).await {
            return started;
        }
        for fork in self.take_idle() {
            self.retire(fork).await?;
        }
        start.await
    }

    pub(super) async fn prepare_fork(&self, vm: Vm) -> Result<CheckFork> {
        let (health, mut agent) = tokio::try_join!(
            HealthCheck::of_new_vm(&vm, &self.saved.allowed_health),
            self.saved.start_agent(&vm)
        )?;
        let back_up = self.changed_files.borrow().iter().cloned().collect();
        agent.ask::<()>(AgentRequest::TakeBaseline { back_up }, AGENT_TIMEOUT).await?;
        Ok(CheckFork {
            vm,
            agent,
            health,
            is_used: false,
            owes_health_check: false,
            is_broken: false,
        })
    }

    /// Unused forks are handed out last, so that they stay available for [`ForkPool::fresh_fork`].
    pub(super) fn put_back(&self, fork: CheckFork) {
        let mut idle = self.idle.borrow_mut();
        let index = if fork.is_used { idle.len() } else { 0 };
        idle.insert(index, fork);
    }

    /// Mounts and checks the state, and keeps the fork for another one if that is safe.
    pub(super) async fn check(
        &self,
        mut fork: CheckFork,
        input: &CheckInput,
        timing: HealthTiming,
    ) -> Result<Option<CheckFailure>> {
        // The journal is only restarted once a check is known to read logs.
        let is_ready_for_log_reads = self.restarts.reads_logs() && !fork.is_used;
        let has_provisional_passes = fork.owes_health_check;
        let mut failure = self.run_check(&mut fork, input, timing, Interruption::PowerCut).await?;
        if self.restarts.reads_logs() && !is_ready_for_log_reads {
            // The check may have seen the lines of earlier checks, or missed its own, so its result does not count.
            if has_provisional_passes && fork.is_broken {
                // The health check that those passes have waited for can no longer run.
                self.unattributed_problem
                    .replace(Some("a fork failed before its health check".to_owned()));
            }
            self.retire(fork).await?;
            self.retire_used_forks().await?;
            fork = self.fresh_fork().await?;
            failure = self.run_check(&mut fork, input, timing, Interruption::PowerCut).await?;
        }
        self.reuse_or_retire(fork).await?;
        Ok(failure)
    }

    /// Unlike [`ForkPool::stop_reusing_forks`], this keeps the provisional passes.
    async fn retire_used_forks(&self) -> Result<()> {
        if self.reuses_forks.replace(false) {
            self.progress
                .say("the check may read the system's logs, so each state gets a new fork");
        }
        let used: Vec<_> = self.idle.borrow_mut().extract_if(.., |fork| fork.is_used).collect();
        for fork in used {
            self.retire(fork).await?;
        }
        Ok(())
    }

    /// Takes back a fork in which the check has run while it was recorded.
    pub(super) async fn release_after_recording(&self, mut fork: CheckFork) -> Result<()> {
        fork.is_used = true;
        fork.owes_health_check = true;
        self.reuse_or_retire(fork).await
    }

    async fn reuse_or_retire(&self, mut fork: CheckFork) -> Result<()> {
        if !fork.is_broken && self.reuses_forks() && self.clean_up(&mut fork).await? {
            self.put_back(fork);
            return Ok(());
        }
        self.retire(fork).await
    }

    /// Checks the disk without a crash. Whatever the fork remembers of it could hide every loss, so it is never used again.
    pub(super) async fn check_uncrashed(
        &self,
        mut fork: CheckFork,
        run: &WorkloadRun,
    ) -> Result<Option<CheckFailure>> {
        let input = CheckInput::new(run, run.uncrashed_state());
        let failure =
            self.run_check(&mut fork, &input, HealthTiming::Now, Interruption::None).await;
        fork.destroy().await;
        failure
    }

    async fn run_check(
        &self,
        fork: &mut CheckFork,
        input: &CheckInput,
        timing: HealthTiming,
        interruption: Interruption,
    ) -> Result<Option<CheckFailure>> {
        let vm = fork.vm.clone();
        let has_restarted_journal = self.restarts.reads_logs();
        if interruption == Interruption::PowerCut {
            self.restart(fork).await?;
        }
        self.saved.load_state(&vm, input.recording, &input.state).await?;
        fork.is_used = true;
        fork.is_broken = true;
        let ends_at_log_read = interruption == Interruption::PowerCut && !has_restarted_journal;
        let timeout = self.saved.settings.check_timeout;
        let failure = tokio::select! {
            failure = Box::pin(self.mount_and_check(fork, input, ends_at_log_read)) => failure?,
            () = tokio::time::sleep(timeout) => {
                let message = overdue("the check", timeout);
                return Ok(Some(CheckFailure::new(CrashFailure::Timeout, message)));
            }
            message = kernel_panic(&vm) => {
                return Ok(Some(CheckFailure::new(CrashFailure::Health, message)));
            }
        };
        if interruption == Interruption::PowerCut {
            let ended = self.restarts.end(&vm, &mut fork.agent);
            if let Err(panic) = unless_panicked(&vm, ended.map(Ok)).await {
                let message = panic.message().to_owned();
                return Ok(Some(CheckFailure::new(CrashFailure::Health, message)));
            }
        }
        fork.is_broken = false;
        fork.owes_health_check = true;
        if timing == HealthTiming::Deferred && self.defers_health.get() {
            return Ok(failure);
        }
        let Some(problem) = self.find_health_problem(fork).await? else { return Ok(failure) };
        Ok(Some(match failure {
            // A check whose guest has panicked fails too, but that is not the news.
            Some(failure) if !problem.contains(KERNEL_PANIC) => {
                CheckFailure::new(failure.kind, format!("{}\n{problem}", failure.message))
            }
            _ => CheckFailure::new(CrashFailure::Health, problem),
        }))
    }

    pub(super) async fn restart(&self, fork: &mut CheckFork) -> Result<()> {
        self.restarts.begin(&fork.vm, &mut fork.agent).await?;
        if self.saved.settings.real_boots {
            // The shutdown and the boot are not the check's doing.
            fork.health = HealthCheck::begin(&fork.vm, &self.saved.allowed_health).await?;
        }
        Ok(())
    }

    /// With `ends_at_log_read`, a check that reads the system's logs is abandoned, and [`ForkPool::check`] repeats it. It
    /// might otherwise wait for a line that the journal files under the old boot ID.
    async fn mount_and_check(
        &self,
        fork: &mut CheckFork,
        input: &CheckInput,
        ends_at_log_read: bool,
    ) -> Result<Option<CheckFailure>> {
        let mounted = mount(self.saved, &mut fork.agent, &input.marks, Duration::MAX);
        if let Some(message) = failure_of(mounted).await? {
            return Ok(Some(CheckFailure::new(CrashFailure::Mount, message)));
        }
        tokio::select! {
            failure = self.start_and_check(&fork.vm, input.marks.clone()) => failure,
            () = fork.agent.wait_for_log_read(), if ends_at_log_read => {
                self.restarts.note_log_read();
                Ok(None)
            }
        }
    }

    async fn start_and_check(&self, vm: &Vm, marks: Vec<String>) -> Result<Option<CheckFailure>> {
        let mut is_silent = false;
        let check = async {
            container::start(&self.saved.settings, vm).await?;
            self.call_check(vm.clone(), marks)
                .await
                .inspect_err(|e| is_silent = shell::is_silent(e))
        };
        let failure = failure_of(Box::pin(check)).await?;
        Ok(failure.map(|message| CheckFailure { kind: CrashFailure::Check, message, is_silent }))
    }

    pub(super) fn call_check(&self, vm: Vm, marks: Vec<String>) -> LocalBoxFuture<'c, Result<()>> {
        (self.check)(vm, marks)
    }

    /// Checks the disk as it is mounted in a VM that is not one of the pool's.
    pub(super) async fn check_mounted(
        &self,
        vm: &Vm,
        marks: Vec<String>,
    ) -> Result<Option<CheckFailure>> {
        let timeout = self.saved.settings.check_timeout;
        let checked =
            tokio::time::timeout(timeout, Box::pin(self.start_and_check(vm, marks))).await;
        checked.unwrap_or_else(|_| {
            Ok(Some(CheckFailure::new(CrashFailure::Timeout, overdue("the check", timeout))))
        })
    }

    /// Returns whether the fork can check another state.
    async fn clean_up(&self, fork: &mut CheckFork) -> Result<bool> {
        let cleaned =
            fork.agent.ask::<Option<CheckLeftovers>>(AgentRequest::CleanUp, AGENT_TIMEOUT);
        let reason = match unless_panicked(&fork.vm, cleaned).await {
            Ok(None) => return Ok(true),
            Ok(Some(leftovers)) => {
                let mut known = self.changed_files.borrow_mut();
                let room = BACKUPS_MAX - known.len();
                let paths =
                    leftovers.changed_files.into_iter().filter(|path| path.len() < PATH_BYTES_MAX);
                known.extend(paths.take(room));
                format!("{:.300}", harmless(leftovers.reason.as_bytes()))
            }
            Err(e) if e.kind() == ErrorKind::Internal => return Err(e),
            Err(e) => e.report(),
        };
        log::info!("a fork is not used again: {reason}");
        self.discard_count.update(|count| count + 1);
        if self.discard_count.get() == DISCARDS_BEFORE_NOTICE {
            self.progress
                .say(&format!("forks cannot be reused, so checking will be slower: {reason}"));
        }
        Ok(false)
    }

    async fn retire(&self, mut fork: CheckFork) -> Result<()> {
        self.run_deferred_health_check(&mut fork).await?;
        fork.destroy().await;
        Ok(())
    }

    /// Runs all health checks that were put off. A problem that they find may belong to any state that was checked.
    pub(super) async fn run_deferred_health_checks(&self) -> Result<Option<String>> {
        let mut forks = self.take_idle();
        let results =
            join_all(forks.iter_mut().map(|fork| self.run_deferred_health_check(fork))).await;
        self.idle.replace(forks);
        results.into_iter().collect::<Result<()>>()?;
        Ok(self.unattributed_problem.take())
    }

    async fn run_deferred_health_check(&self, fork: &mut CheckFork) -> Result<()> {
        // A broken fork has failed a state, so the test cannot pass on its account.
        if fork.owes_health_check
            && !fork.is_broken
            && let Some(problem) = self.find_health_problem(fork).await?
        {
            self.unattributed_problem.replace(Some(problem));
        }
        Ok(())
    }

    async fn find_health_problem(&self, fork: &mut CheckFork) -> Result<Option<String>> {
        let allowed = &self.saved.allowed_health;
        let mut findings = allowed.unexpected(&fork.health.findings().await?);
        let doubts: Vec<_> = findings.extract_if(.., |it| allowed.only_warns_of(it)).collect();
        if !doubts.is_empty() && !self.has_printed_health_warning.replace(true) {
            self.progress
                .say(&format!("warning: problems during a check:\n{}", health_report(&doubts)));
        }
        fork.owes_health_check = false;
        fork.is_broken = !findings.is_empty();
        Ok(fork.is_broken.then(|| health_report(&findings).trim_start().to_owned()))
    }
}

/// Mounts the state that the fork's disk shows, and puts the marks in their file.
pub(super) async fn mount(
    saved: &SavedSetup,
    agent: &mut CrashAgent,
    marks: &[String],
    timeout: Duration,
) -> Result<()> {
    let mounted =
        agent.ask(AgentRequest::Mount { marks: shell::marks_as_lines(marks) }, timeout).await;
    mounted.map_err(|e| e.within(format!("cannot mount {}", saved.settings.mount_point())))
}

pub(super) async fn destroy(fork: &Vm) {
    // An ephemeral VM also goes with its handle.
    if let Err(e) = fork.clone().destroy().await {
        log::warn!("{}", e.report());
    }
}
