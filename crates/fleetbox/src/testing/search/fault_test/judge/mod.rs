//! Decides from a run's history whether the run has passed, failed or is inconclusive. Nothing here does I/O.
//!
//! This code, the *judge*, collects two kinds of problem from the logged events and from the checker for the data,
//! which is either a *set* of numbers or a *register* with a single value:
//!
//! - A *failure* is a bug in the system under test. It counts wherever in the run it happened.
//! - An *inconclusive reason* means that the test did not work as intended, for example because a fault had no effect.
//!   It only matters if there is no failure.
//!
//! The absence of problems is not enough for a pass. The history must also contain the *evidence* that the whole test
//! took place: each planned fault and its effect, a read after the last fault, and the guests' health.
//!
//! One problem often causes others. A crashed kernel, for example, also stops the writes. Only the problem that is most
//! likely to be the cause is reported (see [`ProblemSource`]).

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::api::cluster::evidence::FaultEffect;
use crate::base::error::{Error, Result};
use crate::testing::search::check::READ;
use crate::testing::search::check::register::{self, RegisterVerdict};
use crate::testing::search::check::set::{self, SetRules};
use crate::testing::search::forks::{kernel_report_warning, unhealthy_guest_warning};
use crate::testing::search::history::{
    AwaitedState, GuestHealth, History, HistoryLog, RunEvent, ServerTrouble,
};
use crate::testing::search::report::SearchWarningKind::{
    FaultNotApplied, FewOperations, LateFault, NoRecovery, NoServer, NoSingleLeader, StepFailed,
    Unfinished, UnhealthyGuest,
};
use crate::testing::search::report::{Anomaly, RunFailure, SearchWarning, SearchWarningKind};
use crate::testing::search::run_result::RunResult;
use crate::testing::search::server_state::{client_error, start_error};

const SLOW_CHECK_HINT: &str = "use fewer clients, or raise --check-timeout";

/// What the judge needs to know besides the history.
#[derive(Clone, Copy, Default)]
pub(super) struct JudgeSettings {
    /// Whether the test uses a register. Otherwise it uses a set, and `rules` apply.
    pub is_register: bool,
    pub rules: SetRules,
    /// The time limit for the linearizability checker.
    pub check_timeout: Duration,
    /// The number of faults in the plan. It is `None` for a run that only prepares or measures the cluster, which can
    /// pass without evidence.
    pub faults: Option<usize>,
}

/// Where a problem comes from. The order matters: a problem from one source may have caused problems from later
/// sources, so the earliest source is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemSource {
    /// A guest kernel failed.
    Kernel,
    /// A server exited, or its agent was lost.
    Server,
    /// Some other process in a guest crashed.
    OtherProcess,
    /// The checker found an anomaly, or gave up.
    Data,
    /// A fault had no observed effect.
    Fault,
    /// The run could not proceed as planned, for example because the cluster did not recover.
    Progress,
    /// Writes failed during a fault, or one of the user's steps failed.
    Availability,
    Other,
}

struct RankedProblem<T> {
    source: ProblemSource,
    problem: T,
}

/// The problems that have been found in one history so far.
struct RunJudge<'a> {
    log: &'a HistoryLog,
    /// The counts and warnings. [`RunJudge::into_result`] adds the verdict.
    result: RunResult,
    failures: Vec<RankedProblem<RunFailure>>,
    inconclusive_reasons: Vec<RankedProblem<SearchWarning>>,
    /// A line for each fault whose effect was not seen, although it should have been.
    missed_faults: Vec<String>,
    /// Lines to append to a failure's message, such as which file had been damaged.
    context_lines: Vec<&'a str>,
    /// The operation indexes of each round of *final reads*, which are made on all members after the recovery.
    final_reads: Vec<Range<usize>>,
    /// Set if the user's start command or long-lived client does not work.
    command_error: Option<Error>,
}

/// Returns the verdict on a history. It returns an error if one of the user's commands is wrong.
pub(super) fn judge(history: &History, settings: JudgeSettings) -> Result<RunResult> {
    // The register checker can take minutes, during which the agents must still be able to log a server's exit. So it
    // works on a copy, before the log is locked.
    let register_verdict = if settings.is_register {
        let operations = history.log().operations.clone();
        Some(register::check(&operations, Instant::now() + settings.check_timeout))
    } else {
        None
    };

    let log = history.log();
    let mut run_judge = RunJudge {
        log: &log,
        result: RunResult::new(history.clone()),
        failures: Vec::new(),
        inconclusive_reasons: Vec::new(),
        missed_faults: Vec::new(),
        context_lines: Vec::new(),
        final_reads: Vec::new(),
        command_error: None,
    };
    for event in &log.events {
        run_judge.add_event(event);
    }
    for trouble in log.troubles() {
        run_judge.add_trouble(&trouble);
    }
    match register_verdict {
        Some(verdict) => run_judge.add_register_verdict(verdict),
        None => run_judge.check_set(settings.rules),
    }

    if let Some(planned_faults) = settings.faults
        && let Some(missing) = run_judge.missing_evidence(planned_faults)
    {
        let message = format!("the log of the run lacks {missing}");
        run_judge.add_inconclusive(
            ProblemSource::Other,
            Unfinished,
            &message,
            "run the test again",
        );
    }
    run_judge.into_result()
}

impl<'a> RunJudge<'a> {
    fn add_failure(&mut self, source: ProblemSource, kind: Anomaly, message: &str) {
        let problem = RunFailure::new(kind, message.to_owned());
        self.failures.push(RankedProblem { source, problem });
    }

    fn add_inconclusive(
        &mut self,
        source: ProblemSource,
        kind: SearchWarningKind,
        message: &str,
        hint: &str,
    ) {
        let problem = SearchWarning::new(kind, message, hint);
        self.inconclusive_reasons.push(RankedProblem { source, problem });
    }

    fn add_event(&mut self, event: &'a RunEvent) {
        match event {
            // `add_trouble` handles the first two together. The others only mark stages of the run.
            RunEvent::Trouble { .. }
            | RunEvent::LastWords { .. }
            | RunEvent::Settled
            | RunEvent::End => {}
            RunEvent::Disturbed(message) => {
                let hint = "use --fresh-servers";
                self.add_inconclusive(ProblemSource::Progress, UnhealthyGuest, message, hint);
            }
            RunEvent::Stalled { awaited, why } => self.add_stall(*awaited, why),
            RunEvent::HistoryFull => self.add_inconclusive(
                ProblemSource::Progress,
                Unfinished,
                "the history reached its limit of a million operations or 30 million values read",
                "use a shorter plan, fewer clients or a longer --interval",
            ),
            RunEvent::Effect { fault, effect } => self.add_effect(fault, effect),
            RunEvent::NotInjected(error) => {
                let message = format!("a fault could not be injected or healed: {error}");
                let hint = "fix the cause, or leave out this plan";
                self.add_inconclusive(ProblemSource::Progress, FaultNotApplied, &message, hint);
            }
            RunEvent::Late(message) => {
                let hint = "use longer faults, or a host that is less busy";
                self.add_inconclusive(ProblemSource::Progress, LateFault, message, hint);
            }
            RunEvent::Lag(writes) => {
                self.result.largest_lag = self.result.largest_lag.max(Some(*writes));
            }
            RunEvent::TooFewWrites { fault, writes, wanted, is_required } => {
                self.add_too_few_writes(fault, *writes, *wanted, *is_required);
            }
            RunEvent::Damaged { path, description } => {
                self.result.damaged_files.push(path.clone());
                self.context_lines.push(description);
            }
            RunEvent::StepFailed(message) => {
                let hint = "a step must work on any member of a healthy cluster, within twice --recovery-timeout";
                self.add_inconclusive(ProblemSource::Availability, StepFailed, message, hint);
                self.context_lines.push(message);
            }
            RunEvent::Restarted(member_count) => self.result.restarts += member_count,
            RunEvent::NotTested(gap) => self.result.not_tested.push(gap.clone()),
            RunEvent::ExplainedExit => self.result.server_exits += 1,
            RunEvent::UnexplainedExit(message) => {
                let hint = "only a kernel with CONFIG_PROC_EVENTS tells whether that was a crash";
                self.result.warnings.push(SearchWarning::new(NoServer, message, hint));
            }
            RunEvent::FinalReads(operations) => self.final_reads.push(operations.clone()),
            RunEvent::Health(health) => self.add_health(health),
            RunEvent::CheckFailed(message) => {
                self.add_failure(ProblemSource::Other, Anomaly::Check, message);
            }
            RunEvent::CheckTimedOut(message) => {
                self.add_inconclusive(ProblemSource::Other, Unfinished, message, SLOW_CHECK_HINT);
            }
        }
    }

    /// A failed kernel or a crashed process is a failure. A guest whose logs cannot be read might hide either, so it
    /// prevents a pass. A lesser kernel report, such as a `WARNING`, is only passed on as a warning.
    fn add_health(&mut self, health: &GuestHealth) {
        if let Some(report) = &health.kernel_failures {
            self.add_failure(ProblemSource::Kernel, Anomaly::Kernel, report);
        }
        if let Some(report) = &health.crashes {
            self.add_failure(ProblemSource::OtherProcess, Anomaly::Crash, report);
        }
        if let Some(report) = &health.unreadable {
            let problem = unhealthy_guest_warning(report.clone());
            self.inconclusive_reasons.push(RankedProblem { source: ProblemSource::Other, problem });
        }
        if let Some(report) = &health.kernel_reports {
            self.result.warnings.push(kernel_report_warning(report.clone()));
        }
    }

    /// Handles a timeout. It is a failure if the system has broken a promise about its availability. The other timeouts
    /// can come from the test's own settings, so they only make the run inconclusive.
    fn add_stall(&mut self, awaited: AwaitedState, message: &str) {
        match awaited {
            AwaitedState::Recovery | AwaitedState::BareMajorityWrite => {
                self.add_failure(ProblemSource::Progress, Anomaly::NoRecovery, message);
            }
            AwaitedState::MajorityWrite => {
                self.add_failure(ProblemSource::Availability, Anomaly::Unavailable, message);
            }
            AwaitedState::Formation => {
                let hint = "try the commands in a VM; if the system is only slow, raise --recovery-timeout";
                self.add_inconclusive(ProblemSource::Progress, FewOperations, message, hint);
            }
            AwaitedState::SingleLeader => {
                let hint = "--leader must exit with 0 on exactly one member of a healthy cluster; a timeout may mean that the VM needs more CPUs";
                self.add_inconclusive(ProblemSource::Progress, NoSingleLeader, message, hint);
            }
            AwaitedState::ReadsAfterDamage => {
                let message =
                    format!("the data cannot be checked without the damaged members: {message}");
                let hint = "let --read work on a follower, or damage only followers with --plan";
                self.add_inconclusive(ProblemSource::Progress, NoRecovery, &message, hint);
            }
        }
    }

    fn add_effect(&mut self, fault: &str, effect: &FaultEffect) {
        match effect {
            FaultEffect::Seen => {}
            // The fault was too slight to observe, or another fault hid it. That is only counted.
            FaultEffect::Unobservable => self.result.unobserved_faults += 1,
            FaultEffect::Unknown => {
                self.missed_faults.push(format!("the effect of `{fault}` could not be observed"));
            }
            FaultEffect::Absent(seen) => {
                self.missed_faults.push(format!("`{fault}` had no effect: {seen}"));
            }
        }
    }

    /// Handles a fault that was meant to last for `wanted` writes. If the plan has limited that wait with `--at-most`,
    /// it accepts fewer writes, so `is_required` is false and the report only mentions the shortfall.
    fn add_too_few_writes(&mut self, fault: &str, writes: usize, wanted: usize, is_required: bool) {
        if is_required {
            let message =
                format!("`{fault}` ended after {writes} of the {wanted} writes that it waits for");
            let hint =
                "wait for fewer writes, add --at-most to that step, or raise --recovery-timeout";
            self.add_inconclusive(ProblemSource::Progress, Unfinished, &message, hint);
        } else {
            self.result.not_tested.push(format!(
                "a follower that falls more than {writes} writes behind; --client without --interval writes fastest"
            ));
        }
    }

    fn add_trouble(&mut self, trouble: &ServerTrouble) {
        // Only a *fork*, a copy of a running cluster restored from a snapshot, inherits operations. A run has *settled*
        // once its faults may begin.
        let is_fork_before_faults = self.log.inherited > 0 && !self.log.has_settled();
        match trouble {
            // Some correct servers exit if their clock jumps or their VM's identity changes, which forking can cause.
            // The run is then discarded and repeated (`site.rs`). A fatal signal has no such excuse.
            ServerTrouble::Exited(message) if is_fork_before_faults => {
                self.result.has_exited_in_fork = true;
                let hint = "use --fresh-servers";
                self.add_inconclusive(ProblemSource::Server, NoServer, message, hint);
            }
            ServerTrouble::Crashed(message) | ServerTrouble::Exited(message) => {
                self.add_failure(ProblemSource::Server, Anomaly::Crash, message);
            }
            ServerTrouble::AgentLost(message) => {
                let problem = unhealthy_guest_warning(message.clone());
                self.inconclusive_reasons
                    .push(RankedProblem { source: ProblemSource::Server, problem });
            }
            // A wrong start command takes precedence over a wrong client.
            ServerTrouble::CannotRun(message) => self.command_error = Some(start_error(message)),
            ServerTrouble::BadClient(message) => {
                self.command_error.get_or_insert_with(|| client_error(message));
            }
        }
    }

    fn add_register_verdict(&mut self, verdict: RegisterVerdict) {
        match verdict {
            RegisterVerdict::Linearizable => {}
            RegisterVerdict::Violation(problem) => {
                self.failures.push(RankedProblem { source: ProblemSource::Data, problem });
            }
            RegisterVerdict::Undecided => {
                let message = "the linearizability checker ran out of time or memory";
                self.add_inconclusive(ProblemSource::Data, Unfinished, message, SLOW_CHECK_HINT);
            }
        }
    }

    /// Runs the set checker. The events must have been added first, because they identify the final reads.
    fn check_set(&mut self, rules: SetRules) {
        if let Err(problem) = set::check(self.log, &self.final_reads, rules) {
            self.failures.push(RankedProblem { source: ProblemSource::Data, problem });
        }
    }

    /// Names the first piece of evidence for a pass that the history lacks. This keeps a run from passing if it has
    /// skipped a stage without logging a problem.
    fn missing_evidence(&self, planned_faults: usize) -> Option<&'static str> {
        let HistoryLog { events, faults, .. } = self.log;

        // A fault with a purpose was added by the test itself. It is not part of the plan, but needs an effect too.
        let injected_from_plan = faults.iter().filter(|fault| fault.purpose.is_none()).count();
        if injected_from_plan != planned_faults {
            return Some("a fault of its plan");
        }
        let effect_count =
            events.iter().filter(|event| matches!(event, RunEvent::Effect { .. })).count();
        if effect_count != faults.len() {
            return Some("the effect of a fault");
        }
        if !self.has_final_read_after_faults() {
            return Some("a read after the last fault");
        }
        if !events.iter().any(|event| matches!(event, RunEvent::Health(_))) {
            return Some("the health of the guests");
        }
        if !events.contains(&RunEvent::End) {
            return Some("its end");
        }
        None
    }

    /// Whether the last round of final reads contains a successful read that began after every fault was healed.
    fn has_final_read_after_faults(&self) -> bool {
        let Some(last_round) = self.final_reads.last() else { return false };
        let Some(operations) = self.log.operations.get(last_round.clone()) else { return false };

        let are_faults_healed_before = |event_index: usize| {
            self.log
                .faults
                .iter()
                .all(|fault| fault.healed.is_some_and(|healed| healed.index < event_index))
        };
        operations.iter().any(|operation| {
            operation.function == READ
                && operation.is_ok()
                && are_faults_healed_before(operation.invoked.index)
        })
    }

    /// Chooses the one problem to report.
    fn into_result(mut self) -> Result<RunResult> {
        // A wrong command can cause any other problem, so it normally comes first. But a failed kernel or server can
        // make a correct command look wrong.
        let has_crashed =
            self.failures.iter().any(|failure| failure.source <= ProblemSource::Server);
        if !has_crashed && let Some(error) = self.command_error.take() {
            return Err(error);
        }

        if !self.missed_faults.is_empty() {
            let message = self.missed_faults.join("\n");
            let hint = "stop whatever undoes the fault, such as a time daemon or a cron job, and let guests send to UDP port 1009";
            self.add_inconclusive(ProblemSource::Fault, FaultNotApplied, &message, hint);
        }

        let mut result = self.result;
        if let Some(mut failure) = likely_cause(self.failures) {
            for line in self.context_lines {
                failure.message.push('\n');
                failure.message.push_str(line);
            }
            result.failure = Some(failure);
        } else {
            result.inconclusive = likely_cause(self.inconclusive_reasons);
        }
        Ok(result)
    }
}

/// Returns the problem with the earliest source. Among equals, it returns the one that was added first.
fn likely_cause<T>(problems: Vec<RankedProblem<T>>) -> Option<T> {
    let cause = problems.into_iter().min_by_key(|ranked| ranked.source)?;
    Some(cause.problem)
}
