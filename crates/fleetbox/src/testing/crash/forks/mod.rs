//! The pool of forks in which a crash test checks its states. `check` runs one check in a fork, and the caller chooses
//! the states.
//!
//! A state is one of the disk contents that a power cut could leave. A fork is a VM restored from the snapshot that was
//! taken after the user's setup, and its *agent* is fleetbox's helper in the guest. The pool takes two shortcuts:
//!
//! - Starting a fork costs as much as many checks. So a fork is reused if its agent can release the disk and undo what
//!   the check has left behind.
//! - A health check, which searches the guest's logs, takes longer than most checks. So it can be deferred, and then
//!   covers many states at once. Their passes are provisional until it has run.
//!
//! A caller takes a fork with [`ForkPool::any_fork`] or [`ForkPool::fresh_fork`], and passes it to [`ForkPool::check`].
//! The fork then either returns to the idle list, or is *retired*: it gets its deferred health check and is destroyed.

mod check;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;

use super::agent::{AGENT_TIMEOUT, AgentRequest, CrashAgent};
use super::panics::unless_panicked;
use super::record::WorkloadRun;
use super::restart::Restarts;
use super::saved::SavedSetup;
use super::{CrashCheck, CrashFailure, container, shell};
use crate::api::health::check::{HealthCheck, health_report};
use crate::api::vm::Vm;
use crate::base::erased::join::join_all;
use crate::base::error::{ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::model::crash::{CrashState, RecordingId};
use crate::testing::trial::ProgressReporter;

/// A start that takes longer than this may be waiting for memory that another test has just taken.
const SLOW_START: Duration = Duration::from_secs(15);
/// These two bound the list of files that new forks back up, because it comes from guests.
const BACKUPS_MAX: usize = 64;
const PATH_BYTES_MAX: usize = 4096;
/// After this many forks that could not be reused, the user is told why the test is slow.
const DISCARDS_BEFORE_NOTICE: usize = 5;

/// A crash state to check, and the marks to give to the check: the lines that say which changes the program has
/// acknowledged.
#[derive(Clone)]
pub(super) struct CheckInput {
    pub recording: RecordingId,
    pub state: CrashState,
    pub marks: Vec<String>,
}

impl CheckInput {
    /// Pairs the state with all marks that were made before its power cut.
    pub(super) fn new(run: &WorkloadRun, state: CrashState) -> Self {
        Self { recording: run.id, marks: state.marks(&run.events), state }
    }

    /// The same state with only its first `count` marks.
    pub(super) fn with_first_marks(&self, count: usize) -> Self {
        Self {
            recording: self.recording,
            state: self.state.clone(),
            marks: self.marks[..count].to_vec(),
        }
    }
}

/// How a crash state has failed.
#[derive(Debug, Clone)]
pub(super) struct CheckFailure {
    pub kind: CrashFailure,
    pub message: String,
    /// Whether a shell check has failed without any output, so that the message only contains its exit status.
    pub is_silent: bool,
}

impl CheckFailure {
    pub(super) fn new(kind: CrashFailure, message: String) -> Self {
        Self { kind, message, is_silent: false }
    }
}

/// When the health check for a state runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HealthTiming {
    /// Right after the user's check.
    Now,
    /// Later, if the pool still allows that. A pass is provisional until [`ForkPool::run_deferred_health_checks`] has
    /// found nothing.
    Deferred,
}

/// A running fork with its crash agent.
pub(super) struct CheckFork {
    pub vm: Vm,
    pub agent: CrashAgent,
    /// Whether any check has run in it.
    pub is_used: bool,
    health: HealthCheck,
    /// Whether a check has run in it since its last health check.
    owes_health_check: bool,
    /// Whether it hangs, has panicked, or has a problem in its logs.
    is_broken: bool,
}

impl CheckFork {
    pub(super) async fn destroy(self) {
        destroy(&self.vm).await;
    }
}

/// The agent's answer if it cannot make its fork ready for another check.
#[derive(Deserialize)]
struct CheckLeftovers {
    reason: String,
    /// Files outside the recorded disk that the check has changed, and that the agent could not restore.
    changed_files: Vec<String>,
}

/// The forks of one crash test. All its users run in one task, so cells are enough to share it.
pub(super) struct ForkPool<'a, 'c> {
    pub saved: &'a SavedSetup,
    pub restarts: Restarts<'a>,
    check: CrashCheck<'c>,
    progress: &'a ProgressReporter,
    /// The unused forks first, and the most recently used one last.
    idle: RefCell<Vec<CheckFork>>,
    reuses_forks: Cell<bool>,
    defers_health: Cell<bool>,
    /// Files outside the recorded disk that checks have changed. New forks back them up, so that they can be restored.
    changed_files: RefCell<BTreeSet<String>>,
    /// The number of forks that could not be cleaned up.
    discard_count: Cell<usize>,
    has_printed_health_warning: Cell<bool>,
    /// A problem that a deferred health check has found. Any state that was checked in that fork may have caused it.
    unattributed_problem: RefCell<Option<String>>,
}

impl<'a, 'c> ForkPool<'a, 'c> {
    pub(super) fn new(
        saved: &'a SavedSetup,
        check: CrashCheck<'c>,
        progress: &'a ProgressReporter,
    ) -> Self {
        // A container keeps files and processes that the agent cannot undo. With `real_boots`, the user has asked for a
        // new, rebooted fork for each check.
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

    /// Gives every later check a new fork. This includes [`ForkPool::stop_deferring_health`].
    pub(super) async fn stop_reusing_forks(&self) {
        self.reuses_forks.set(false);
        self.stop_deferring_health().await;
    }

    /// Follows every later check with a health check. The idle forks are destroyed without theirs, so the caller must
    /// not rely on provisional passes.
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

    /// Returns the most recently used idle fork, or else starts a new one. That start may keep waiting for memory even
    /// if other forks become idle meanwhile.
    pub(super) async fn any_fork(&self) -> Result<CheckFork> {
        let fork = self.any_fork_unless(std::future::pending()).await?;
        Ok(fork.expect("the wait never ends"))
    }

    /// Like [`ForkPool::any_fork`], but returns `None` if `unneeded` completes before a new VM has started.
    pub(super) async fn any_fork_unless(
        &self,
        unneeded: impl Future<Output = ()>,
    ) -> Result<Option<CheckFork>> {
        let idle = self.idle.borrow_mut().pop();
        if idle.is_some() {
            return Ok(idle);
        }

        // No fork is idle, so there are none to retire for their memory, as `start_vm` would do.
        let vm = tokio::select! {
            biased;
            () = unneeded => return Ok(None),
            vm = Box::pin(self.saved.fork_builder()?.start()) => vm?,
        };
        // A VM that has started is worth keeping for later checks, so this part is not cancelled.
        let fork = self.prepare_fork(vm).await?;
        Ok(Some(fork))
    }

    /// Returns a fork in which no check has run. Use it to confirm a result, which the leftovers of an earlier check
    /// must not influence.
    pub(super) async fn fresh_fork(&self) -> Result<CheckFork> {
        let unused = self.idle.borrow_mut().extract_if(.., |fork| !fork.is_used).next();
        if let Some(fork) = unused {
            return Ok(fork);
        }
        let vm = self.start_vm().await?;
        self.prepare_fork(vm).await
    }

    pub(super) fn has_unused_fork(&self) -> bool {
        self.idle.borrow().iter().any(|fork| !fork.is_used)
    }

    /// Starts a new VM from the snapshot.
    ///
    /// A start waits until the host has enough memory. If the pool's own idle forks hold that memory, it would wait
    /// forever, so they are retired first when memory seems short.
    pub(super) async fn start_vm(&self) -> Result<Vm> {
        let snapshot = &self.saved.snapshot;
        let members = &snapshot.record().members;
        let memory_mib =
            members.iter().map(|member| u64::from(member.record.spec.memory_mib)).sum();
        // This only tests for free memory. The claim is dropped at once, so another test may still take the memory.
        let has_room = snapshot.engine.claim_memory(memory_mib, None).await?.value;

        let mut start = Box::pin(self.saved.fork_builder()?.start());
        // A timeout does not cancel the start, which is only borrowed here. It is awaited again below.
        if has_room && let Ok(started) = tokio::time::timeout(SLOW_START, &mut start).await {
            return started;
        }
        for fork in self.take_idle() {
            self.retire(fork).await?;
        }
        start.await
    }

    /// Makes a new VM ready for checks: connects to its agent, and has it take the *baseline*, a record of the clean
    /// guest to which it returns after each check.
    pub(super) async fn prepare_fork(&self, vm: Vm) -> Result<CheckFork> {
        let (health, mut agent) = tokio::try_join!(
            HealthCheck::begin_on_new_vm(&vm, &self.saved.allowed_health),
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

    /// Adds a fork to the idle list. Unused forks are handed out last, so that they stay available for
    /// [`ForkPool::fresh_fork`].
    pub(super) fn put_back(&self, fork: CheckFork) {
        let mut idle = self.idle.borrow_mut();
        if fork.is_used {
            idle.push(fork);
        } else {
            idle.insert(0, fork);
        }
    }

    /// Takes back a fork in which the check has run in order to record a recovery.
    pub(super) async fn release_after_recording(&self, mut fork: CheckFork) -> Result<()> {
        fork.is_used = true;
        fork.owes_health_check = true;
        self.reuse_or_retire(fork).await
    }

    async fn reuse_or_retire(&self, mut fork: CheckFork) -> Result<()> {
        let may_reuse = !fork.is_broken && self.reuses_forks();
        if may_reuse && self.clean_up(&mut fork).await? {
            self.put_back(fork);
            return Ok(());
        }
        self.retire(fork).await
    }

    /// Has the agent undo what a check has left behind. Returns whether the fork can check another state.
    async fn clean_up(&self, fork: &mut CheckFork) -> Result<bool> {
        let request =
            fork.agent.ask::<Option<CheckLeftovers>>(AgentRequest::CleanUp, AGENT_TIMEOUT);
        let reason = match unless_panicked(&fork.vm, request).await {
            Ok(None) => return Ok(true),
            Ok(Some(leftovers)) => {
                self.remember_changed_files(leftovers.changed_files);
                format!("{:.300}", harmless(leftovers.reason.as_bytes()))
            }
            // A bug in fleetbox ends the test. Any other error only costs this fork.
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

    fn remember_changed_files(&self, paths: Vec<String>) {
        let mut changed_files = self.changed_files.borrow_mut();
        let room = BACKUPS_MAX - changed_files.len();
        let valid_paths = paths.into_iter().filter(|path| path.len() < PATH_BYTES_MAX);
        changed_files.extend(valid_paths.take(room));
    }

    async fn retire(&self, mut fork: CheckFork) -> Result<()> {
        self.run_deferred_health_check(&mut fork).await?;
        fork.destroy().await;
        Ok(())
    }

    /// Runs the health checks that the idle forks still owe. Returns a problem that they or the retired forks have
    /// found, which cannot be blamed on a particular state.
    pub(super) async fn run_deferred_health_checks(&self) -> Result<Option<String>> {
        let mut forks = self.take_idle();
        let results =
            join_all(forks.iter_mut().map(|fork| self.run_deferred_health_check(fork))).await;
        self.idle.replace(forks);

        for result in results {
            result?;
        }
        Ok(self.unattributed_problem.take())
    }

    async fn run_deferred_health_check(&self, fork: &mut CheckFork) -> Result<()> {
        // A broken fork has already failed a state, so skipping its health check cannot make the test pass.
        if !fork.owes_health_check || fork.is_broken {
            return Ok(());
        }
        if let Some(problem) = self.find_health_problem(fork).await? {
            self.unattributed_problem.replace(Some(problem));
        }
        Ok(())
    }

    /// Runs the fork's health check. Returns a report of the problems that fail a state, if there are any.
    async fn find_health_problem(&self, fork: &mut CheckFork) -> Result<Option<String>> {
        let allowed = &self.saved.allowed_health;
        let mut problems = allowed.unexpected(&fork.health.findings().await?);

        // Some problems only cause a warning, which is printed once per test.
        let warnings: Vec<_> =
            problems.extract_if(.., |problem| allowed.is_only_a_warning(problem)).collect();
        if !warnings.is_empty() && !self.has_printed_health_warning.get() {
            self.has_printed_health_warning.set(true);
            self.progress
                .say(&format!("warning: problems during a check:\n{}", health_report(&warnings)));
        }

        fork.owes_health_check = false;
        fork.is_broken = !problems.is_empty();
        if problems.is_empty() {
            return Ok(None);
        }
        Ok(Some(health_report(&problems).trim_start().to_owned()))
    }
}

/// Mounts the crash state that has been loaded into a fork's disk, and writes the marks to their file in the guest.
pub(super) async fn mount(
    saved: &SavedSetup,
    agent: &mut CrashAgent,
    marks: &[String],
    timeout: Duration,
) -> Result<()> {
    let request = AgentRequest::Mount { marks: shell::marks_as_lines(marks) };
    let mounted = agent.ask(request, timeout).await;
    mounted.map_err(|e| e.within(format!("cannot mount {}", saved.settings.mount_point())))
}

/// Destroys a fork. An error is only logged, because an ephemeral VM is also removed when its handle is dropped.
pub(super) async fn destroy(fork: &Vm) {
    if let Err(e) = fork.clone().destroy().await {
        log::warn!("{}", e.report());
    }
}
