//! Judges the log of a run against what the test promises. Nothing here does I/O.
//!
//! A run passes if nothing in its log speaks against it, and the log contains all the evidence of a pass. A finding counts
//! wherever it happened, and despite any doubt.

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
use crate::testing::search::history::{AwaitedState, History, HistoryLog, RunEvent, ServerTrouble};
use crate::testing::search::report::SearchWarningKind::{
    FaultNotApplied, FewOperations, LateFault, NoRecovery, NoServer, NoSingleLeader, StepFailed,
    Unfinished, UnhealthyGuest,
};
use crate::testing::search::report::{Anomaly, RunFailure, SearchWarning, SearchWarningKind};
use crate::testing::search::run_result::RunResult;
use crate::testing::search::server_state::{client_error, start_error};

const SLOW_CHECK_HINT: &str = "use fewer clients, or raise --check-timeout";

#[derive(Clone, Copy, Default)]
pub(super) struct JudgeSettings {
    pub is_register: bool,
    pub rules: SetRules,
    /// The time for the linearizability checker.
    pub check_timeout: Duration,
    /// How many faults the plan has. `None` for a run that only prepares or measures, and so needs no evidence.
    pub faults: Option<usize>,
}

/// When a run has several problems, each of these may have caused the ones after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemSource {
    Kernel,
    Server,
    OtherProcess,
    Data,
    Fault,
    Progress,
    Availability,
    Other,
}

struct RankedProblem<T> {
    source: ProblemSource,
    problem: T,
}

struct RunJudge<'a> {
    log: &'a HistoryLog,
    result: RunResult,
    failures: Vec<RankedProblem<RunFailure>>,
    inconclusive_reasons: Vec<RankedProblem<SearchWarning>>,
    /// A line for each fault whose effect was not seen, although it should have been.
    missed_faults: Vec<String>,
    /// The lines that a finding's message ends with.
    context_lines: Vec<&'a str>,
    final_reads: Vec<Range<usize>>,
    /// A command of the test is wrong.
    command_error: Option<Error>,
}

/// An error is a mistake in the test's commands.
pub(super) fn judge(history: &History, promises: JudgeSettings) -> Result<RunResult> {
    // This check can take minutes, in which the agents must still be able to log an exit.
    let of_register = promises.is_register.then(|| {
        let operations = history.log().operations.clone();
        register::check(&operations, Instant::now() + promises.check_timeout)
    });
    let log = history.log();
    let mut judgement = RunJudge {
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
        judgement.add_event(event);
    }
    log.troubles().for_each(|trouble| judgement.add_trouble(&trouble));
    judgement.check_operations(of_register, promises.rules);
    if let Some(what) = promises.faults.and_then(|faults| judgement.missing_evidence(faults)) {
        let message = format!("the log of the run lacks {what}");
        judgement.add_inconclusive(
            ProblemSource::Other,
            Unfinished,
            &message,
            "run the test again",
        );
    }
    judgement.into_result()
}

impl<'a> RunJudge<'a> {
    fn add_failure(&mut self, source: ProblemSource, kind: Anomaly, message: &str) {
        self.failures
            .push(RankedProblem { source, problem: RunFailure::new(kind, message.to_owned()) });
    }

    fn add_inconclusive(
        &mut self,
        source: ProblemSource,
        kind: SearchWarningKind,
        message: &str,
        hint: &str,
    ) {
        self.inconclusive_reasons
            .push(RankedProblem { source, problem: SearchWarning::new(kind, message, hint) });
    }

    fn add_event(&mut self, event: &'a RunEvent) {
        match event {
            // `add_trouble` gets each trouble together with its last words.
            RunEvent::Trouble { .. }
            | RunEvent::LastWords { .. }
            | RunEvent::Settled
            | RunEvent::End => {}
            RunEvent::Disturbed(why) => {
                self.add_inconclusive(
                    ProblemSource::Progress,
                    UnhealthyGuest,
                    why,
                    "use --fresh-servers",
                );
            }
            RunEvent::Stalled { awaited, why } => self.add_stall(*awaited, why),
            RunEvent::HistoryFull => self.add_inconclusive(
                ProblemSource::Progress,
                Unfinished,
                "the history reached its limit of a million operations or 30 million values read",
                "use a shorter plan, fewer clients or a longer --interval",
            ),
            RunEvent::Effect { fault, effect } => self.add_effect(fault, effect),
            RunEvent::NotInjected(why) => {
                let message = format!("a fault could not be injected or healed: {why}");
                let hint = "fix the cause, or leave out this plan";
                self.add_inconclusive(ProblemSource::Progress, FaultNotApplied, &message, hint);
            }
            RunEvent::Late(why) => {
                let hint = "use longer faults, or a host that is less busy";
                self.add_inconclusive(ProblemSource::Progress, LateFault, why, hint);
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
            RunEvent::StepFailed(why) => {
                let hint = "a step must work on any member of a healthy cluster, within twice --recovery-timeout";
                self.add_inconclusive(ProblemSource::Availability, StepFailed, why, hint);
                self.context_lines.push(why);
            }
            RunEvent::Restarted(members) => self.result.restarts += members,
            RunEvent::NotTested(what) => self.result.not_tested.push(what.clone()),
            RunEvent::ExplainedExit => self.result.server_exits += 1,
            RunEvent::UnexplainedExit(what) => {
                let hint = "only a kernel with CONFIG_PROC_EVENTS tells whether that was a crash";
                self.result.warnings.push(SearchWarning::new(NoServer, what, hint));
            }
            RunEvent::FinalReads(operations) => self.final_reads.push(operations.clone()),
            RunEvent::Health(health) => {
                if let Some(why) = &health.kernel_failures {
                    self.add_failure(ProblemSource::Kernel, Anomaly::Kernel, why);
                }
                if let Some(why) = &health.crashes {
                    self.add_failure(ProblemSource::OtherProcess, Anomaly::Crash, why);
                }
                if let Some(problem) = health.unreadable.clone().map(unhealthy_guest_warning) {
                    self.inconclusive_reasons
                        .push(RankedProblem { source: ProblemSource::Other, problem });
                }
                self.result
                    .warnings
                    .extend(health.kernel_reports.clone().map(kernel_report_warning));
            }
            RunEvent::CheckFailed(why) => {
                self.add_failure(ProblemSource::Other, Anomaly::Check, why)
            }
            RunEvent::CheckTimedOut(why) => {
                self.add_inconclusive(ProblemSource::Other, Unfinished, why, SLOW_CHECK_HINT);
            }
        }
    }

    fn add_stall(&mut self, awaited: AwaitedState, why: &str) {
        match awaited {
            AwaitedState::Recovery | AwaitedState::BareMajorityWrite => {
                self.add_failure(ProblemSource::Progress, Anomaly::NoRecovery, why);
            }
            AwaitedState::MajorityWrite => {
                self.add_failure(ProblemSource::Availability, Anomaly::Unavailable, why);
            }
            AwaitedState::Formation => {
                let hint = "try the commands in a VM; if the system is only slow, raise --recovery-timeout";
                self.add_inconclusive(ProblemSource::Progress, FewOperations, why, hint);
            }
            AwaitedState::SingleLeader => {
                let hint = "--leader must exit with 0 on exactly one member of a healthy cluster; a timeout may mean that the VM needs more CPUs";
                self.add_inconclusive(ProblemSource::Progress, NoSingleLeader, why, hint);
            }
            AwaitedState::ReadsAfterDamage => {
                let message =
                    format!("the data cannot be checked without the damaged members: {why}");
                let hint = "let --read work on a follower, or damage only followers with --plan";
                self.add_inconclusive(ProblemSource::Progress, NoRecovery, &message, hint);
            }
        }
    }

    fn add_effect(&mut self, fault: &str, effect: &FaultEffect) {
        match effect {
            FaultEffect::Seen => {}
            FaultEffect::Unobservable => self.result.unobserved_faults += 1,
            FaultEffect::Unknown => {
                self.missed_faults.push(format!("the effect of `{fault}` could not be observed"));
            }
            FaultEffect::Absent(seen) => {
                self.missed_faults.push(format!("`{fault}` had no effect: {seen}"));
            }
        }
    }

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
        match trouble {
            // Some servers end themselves if their clock jumps or their machine's identity changes.
            ServerTrouble::Exited(why) if self.log.inherited > 0 && !self.log.has_settled() => {
                self.result.has_exited_in_fork = true;
                let hint = "use --fresh-servers";
                self.add_inconclusive(ProblemSource::Server, NoServer, why, hint);
            }
            ServerTrouble::Crashed(why) | ServerTrouble::Exited(why) => {
                self.add_failure(ProblemSource::Server, Anomaly::Crash, why);
            }
            ServerTrouble::AgentLost(why) => {
                let problem = unhealthy_guest_warning(why.clone());
                self.inconclusive_reasons
                    .push(RankedProblem { source: ProblemSource::Server, problem });
            }
            ServerTrouble::CannotRun(why) => self.command_error = Some(start_error(why)),
            ServerTrouble::BadClient(why) => {
                _ = self.command_error.get_or_insert(client_error(why))
            }
        }
    }

    fn check_operations(&mut self, of_register: Option<RegisterVerdict>, rules: SetRules) {
        let failure = match of_register {
            None => set::check(self.log, &self.final_reads, rules).err(),
            Some(RegisterVerdict::Linearizable) => None,
            Some(RegisterVerdict::Violation(failure)) => Some(failure),
            Some(RegisterVerdict::Undecided) => {
                let message = "the linearizability checker ran out of time or memory";
                return self.add_inconclusive(
                    ProblemSource::Data,
                    Unfinished,
                    message,
                    SLOW_CHECK_HINT,
                );
            }
        };
        self.failures
            .extend(failure.map(|problem| RankedProblem { source: ProblemSource::Data, problem }));
    }

    fn missing_evidence(&self, planned_faults: usize) -> Option<&'static str> {
        let HistoryLog { events, faults, operations, .. } = self.log;
        let planned = faults.iter().filter(|fault| fault.purpose.is_none());
        let effects = events.iter().filter(|event| matches!(event, RunEvent::Effect { .. }));
        let last_healing =
            faults.iter().map(|it| it.healed.map_or(usize::MAX, |at| at.index)).max();
        let last_round = self.final_reads.last().and_then(|round| operations.get(round.clone()));
        let has_final_read = last_round.unwrap_or_default().iter().any(|operation| {
            operation.function == READ
                && operation.is_ok()
                && Some(operation.invoked.index) > last_healing
        });
        if planned.count() != planned_faults {
            Some("a fault of its plan")
        } else if effects.count() != faults.len() {
            Some("the effect of a fault")
        } else if !has_final_read {
            Some("a read after the last fault")
        } else if !events.iter().any(|event| matches!(event, RunEvent::Health(_))) {
            Some("the health of the guests")
        } else {
            (!events.contains(&RunEvent::End)).then_some("its end")
        }
    }

    fn into_result(mut self) -> Result<RunResult> {
        // A failed kernel or server can make a command look wrong, and a wrong command can cause anything else.
        let has_crashed = self.failures.iter().any(|it| it.source <= ProblemSource::Server);
        if let Some(command_error) = self.command_error.take().filter(|_| !has_crashed) {
            return Err(command_error);
        }
        if !self.missed_faults.is_empty() {
            let hint = "stop whatever undoes the fault, such as a time daemon or a cron job, and let guests send to UDP port 1009";
            self.add_inconclusive(
                ProblemSource::Fault,
                FaultNotApplied,
                &self.missed_faults.join("\n"),
                hint,
            );
        }
        let mut result = self.result;
        result.failure = likely_cause(self.failures);
        match &mut result.failure {
            Some(failure) => {
                failure.message.extend(self.context_lines.iter().flat_map(|line| ["\n", line]));
            }
            None => result.inconclusive = likely_cause(self.inconclusive_reasons),
        }
        Ok(result)
    }
}

fn likely_cause<T>(problems: Vec<RankedProblem<T>>) -> Option<T> {
    problems.into_iter().min_by_key(|it| it.source).map(|it| it.problem)
}
