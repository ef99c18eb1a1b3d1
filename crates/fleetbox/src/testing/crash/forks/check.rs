//! Runs the user's check on one crash state, in a fork from the pool.
//!
//! The fork restarts, or imitates a restart. Its disk then gets the content of the state, the agent mounts it, and the
//! check runs. The state fails if the mount or the check fails, if they time out, or if the guest is not healthy.
//!
//! A check that reads the system's logs needs extra care. A used fork has the log lines of earlier checks, and journald
//! keeps using the old boot ID until it is restarted. Avoiding both is slow, so it is only done once the agent has seen
//! a check read the logs.
//!
//! A *crash state* is one of the disk contents that a power cut could leave. A *fork* is a copy of the VM, restored
//! from a snapshot, and is reused for many states. The search of its logs, the *health check*, may be deferred; its
//! passes are *provisional* until then. To *retire* a fork is to run that health check and destroy it.

use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};

use super::{CheckFailure, CheckFork, CheckInput, ForkPool, HealthTiming, mount};
use crate::api::health::check::HealthCheck;
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::base::untrusted::console::KERNEL_PANIC;
use crate::testing::crash::panics::{kernel_panic, unless_panicked};
use crate::testing::crash::record::WorkloadRun;
use crate::testing::crash::{CrashFailure, container, shell};
use crate::testing::trial::{failure_of, overdue};

/// What is supposed to have happened to the VM between the workload and a check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interruption {
    None,
    /// The check must see a guest that has restarted.
    PowerCut,
}

impl<'c> ForkPool<'_, 'c> {
    /// Checks a crash state, and returns its failure if it has one. The fork goes back to the pool if that is safe.
    pub(in crate::testing::crash) async fn check(
        &self,
        mut fork: CheckFork,
        input: &CheckInput,
        timing: HealthTiming,
    ) -> Result<Option<CheckFailure>> {
        // A fork's logs only look right if it is new and its journal is restarted. The journal is only restarted once
        // some check is known to read logs.
        let is_ready_for_log_reads = self.restarts.reads_logs() && !fork.is_used;
        let has_provisional_passes = fork.owes_health_check;
        let mut failure = self.run_check(&mut fork, input, timing, Interruption::PowerCut).await?;

        if self.restarts.reads_logs() && !is_ready_for_log_reads {
            // The check may have seen the lines of earlier checks, or missed its own. So its result is discarded, and
            // it runs again in a new fork.
            if has_provisional_passes && fork.is_broken {
                // A broken fork gets no deferred health check. Its failure normally makes up for that, but this one is
                // discarded, so the earlier passes in this fork must be called into doubt.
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

    /// Gives every later check a new fork. Unlike [`ForkPool::stop_reusing_forks`], this runs the deferred health
    /// checks, so the provisional passes stay valid.
    async fn retire_used_forks(&self) -> Result<()> {
        let was_reusing = self.reuses_forks.replace(false);
        if was_reusing {
            self.progress
                .say("the check may read the system's logs, so each state gets a new fork");
        }

        let used: Vec<_> = self.idle.borrow_mut().extract_if(.., |fork| fork.is_used).collect();
        for fork in used {
            self.retire(fork).await?;
        }
        Ok(())
    }

    /// Checks the disk as the run left it, without a crash or a restart.
    ///
    /// The fork is destroyed afterwards. It has seen all the data, and anything that it remembers could hide a loss.
    pub(in crate::testing::crash) async fn check_uncrashed(
        &self,
        mut fork: CheckFork,
        run: &WorkloadRun,
    ) -> Result<Option<CheckFailure>> {
        let input = CheckInput::new(run, run.uncrashed_state());
        let result = self.run_check(&mut fork, &input, HealthTiming::Now, Interruption::None).await;
        fork.destroy().await;
        result
    }

    async fn run_check(
        &self,
        fork: &mut CheckFork,
        input: &CheckInput,
        timing: HealthTiming,
        interruption: Interruption,
    ) -> Result<Option<CheckFailure>> {
        let vm = fork.vm.clone();
        let restarts_journal = self.restarts.reads_logs();
        if interruption == Interruption::PowerCut {
            self.restart(fork).await?;
        }
        self.saved.load_state(&vm, input.recording, &input.state).await?;

        // The fork counts as broken until the check has ended, so it is never reused after one of the early returns.
        fork.is_used = true;
        fork.is_broken = true;
        // Only a new boot ID with the old journal can mislead a check that reads the logs. The uncrashed disk is
        // checked without a new boot ID.
        let ends_at_log_read = interruption == Interruption::PowerCut && !restarts_journal;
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
        // The guest has survived, so a failed mount or check does not rule out reusing the fork.
        fork.is_broken = false;

        fork.owes_health_check = true;
        if timing == HealthTiming::Deferred && self.defers_health.get() {
            return Ok(failure);
        }
        match self.find_health_problem(fork).await? {
            Some(problem) => Ok(Some(with_health_problem(failure, problem))),
            None => Ok(failure),
        }
    }

    /// Reboots the fork, or begins an imitated restart.
    pub(in crate::testing::crash) async fn restart(&self, fork: &mut CheckFork) -> Result<()> {
        self.restarts.begin(&fork.vm, &mut fork.agent).await?;
        if self.saved.settings.real_boots {
            // Start the health check anew, so that the shutdown and the boot are not blamed on the state.
            fork.health = HealthCheck::begin(&fork.vm, &self.saved.allowed_health).await?;
        }
        Ok(())
    }

    /// Mounts the loaded state and runs the check on it. The caller enforces the timeout.
    ///
    /// With `ends_at_log_read`, the check is abandoned as soon as it reads the system's logs. It might otherwise hang,
    /// waiting for a line that the journal stores under the old boot ID. The result then looks like a pass, but
    /// [`ForkPool::check`] discards it and repeats the check.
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

    /// Starts the container if one is under test, and runs the check. An error or a panic of either becomes a failure.
    async fn start_and_check(&self, vm: &Vm, marks: Vec<String>) -> Result<Option<CheckFailure>> {
        // `failure_of` only returns the error's text, so the error has to be inspected before that.
        let mut is_silent = false;
        let check = async {
            container::start(&self.saved.settings, vm).await?;
            let result = self.call_check(vm.clone(), marks).await;
            is_silent = result.as_ref().is_err_and(shell::is_silent);
            result
        };
        let message = failure_of(Box::pin(check)).await?;
        Ok(message.map(|message| CheckFailure { kind: CrashFailure::Check, message, is_silent }))
    }

    /// Calls the user's check, and does nothing else.
    pub(in crate::testing::crash) fn call_check(
        &self,
        vm: Vm,
        marks: Vec<String>,
    ) -> LocalBoxFuture<'c, Result<()>> {
        (self.check)(vm, marks)
    }

    /// Runs the check in a VM from outside the pool, whose disk is already mounted.
    pub(in crate::testing::crash) async fn check_mounted(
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
}

/// Combines a health problem with the check's own failure, if it had one.
fn with_health_problem(failure: Option<CheckFailure>, problem: String) -> CheckFailure {
    match failure {
        Some(failure) if !problem.contains(KERNEL_PANIC) => {
            CheckFailure::new(failure.kind, format!("{}\n{problem}", failure.message))
        }
        // After a kernel panic the check's failure is only a symptom, so the panic is reported alone.
        _ => CheckFailure::new(CrashFailure::Health, problem),
    }
}
