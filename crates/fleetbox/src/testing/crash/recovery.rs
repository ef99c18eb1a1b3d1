//! Owns recording the recovery from a crash state, so that the power can be cut a second time.
//!
//! The check is the recovery: it starts the program on the crash state. When the holder records a disk that shows a crash
//! state, the recording begins with that state. So a second crash is an ordinary state of an ordinary recording, and a
//! stored finding contains both crashes.

use std::time::Duration;

use super::explain::describe_moment;
use super::forks::{CheckInput, ForkPool, HealthTiming};
use super::record::{RecordingStart, WorkloadRecorder, WorkloadRun};
use super::search::PassedState;
use super::{CrashTest, CrashWarning, CrashWarningKind, CrashWorkload, RecoveryCoverage, shell};
use crate::api::health::check::HealthCheck;
use crate::base::erased::sort::Sort;
use crate::base::error::Result;
use crate::model::crash::CrashModel;
use crate::testing::trial::failure_of;

pub(super) enum RecoveryRecording {
    /// The check only reads, so a second crash would leave the same state.
    WritesNothing,
    /// One run for each model.
    Recorded(Vec<WorkloadRun>),
    Unusable(CrashWarning),
}

/// Orders the states to recover from. Unlike a search, it mixes all classes: a program has the most to repair in the
/// middle of an update, and not at a mark.
pub(super) fn sort_crash_states(mut states: Vec<PassedState>) -> Vec<PassedState> {
    states.order_by_key(|state| state.priority.rank_in_class());
    states
}

/// The line that announces the next recovery, after `done` of them have taken `elapsed`.
pub(super) fn progress_line(
    done: usize,
    left: usize,
    elapsed: Duration,
    time_max: Duration,
) -> String {
    let line = format!("recording recovery {} of at most {}", done + 1, done + left);
    let Some(mean) = elapsed.checked_div(done as u32) else { return line };
    let time_left = mean.saturating_mul(left as u32).min(time_max.saturating_sub(elapsed));
    format!("{line}, about {} min left", time_left.as_secs().div_ceil(60).max(1))
}

pub(super) async fn record(
    test: &CrashTest,
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
    crash: &CheckInput,
) -> Result<RecoveryRecording> {
    let first_cut = describe_moment(&run.events, crash.state.point);
    let mut runs = Vec::new();
    for model in test.chosen_models() {
        let mut recorded = None;
        let record = async {
            recorded = record_under_model(test, pool, model, crash, &first_cut).await?;
            Ok(())
        };
        let mut problem = failure_of(Box::pin(record)).await?;
        // Running the check twice must be harmless, or every second crash would look like a bug.
        if let Some(recovery) = recorded.as_ref().filter(|_| runs.is_empty()) {
            let twice = CheckInput::new(recovery, recovery.uncrashed_state());
            let failure =
                pool.check(pool.any_fork().await?, &twice, HealthTiming::Deferred).await?;
            problem = failure
                .map(|it| format!("the check fails when it runs a second time: {}", it.message));
        }
        let is_silent = recorded.is_none();
        runs.extend(recorded);
        if let Some(problem) = problem {
            for run in runs {
                pool.saved.delete_recording(run.id).await?;
            }
            return Ok(RecoveryRecording::Unusable(CrashWarning::new(
                CrashWarningKind::RecoveryNotCovered,
                format!("the recovery from the power cut {first_cut} is not covered\n{problem}"),
                "the check is recorded as the recovery, so it must pass again on a disk that it has already checked",
            )));
        }
        if is_silent && runs.is_empty() {
            return Ok(RecoveryRecording::WritesNothing);
        }
    }
    Ok(RecoveryRecording::Recorded(runs))
}

/// Returns `None` if the check writes nothing. This is one more run of the check, so it can share a fork like any other.
async fn record_under_model(
    test: &CrashTest,
    pool: &ForkPool<'_, '_>,
    model: CrashModel,
    crash: &CheckInput,
    first_cut: &str,
) -> Result<Option<WorkloadRun>> {
    let saved = pool.saved;
    let mut fork = pool.any_fork().await?;
    let vm = fork.vm.clone();
    let recover: CrashWorkload<'_> = &|vm, _| pool.call_check(vm, crash.marks.clone());
    let recorder = WorkloadRecorder { test, saved, workload: recover, expected_flushes: 0 };
    let recorded = async {
        pool.restart(&mut fork).await?;
        let health = HealthCheck::of_kernel(&vm, &saved.allowed_health).await?;
        saved.load_state(&vm, crash.recording, &crash.state).await?;
        let start =
            RecordingStart::Recovery { first_cut, marks: &shell::marks_as_lines(&crash.marks) };
        let id = saved.new_recording_id(model);
        let run = recorder.record_recovery(id, &vm, &mut fork.agent, &health, start).await?;
        pool.restarts.end(&vm, &mut fork.agent).await;
        Ok(run)
    };
    let recorded = Box::pin(recorded).await;
    if recorded.is_ok() {
        pool.release_after_recording(fork).await?;
    } else {
        // The agent may be in the middle of a request.
        fork.destroy().await;
    }
    recorded
}

/// Why the recoveries prove less than they seem to, if they do.
pub(super) fn coverage_warning(coverage: &RecoveryCoverage) -> Option<CrashWarning> {
    if coverage.states == 0 {
        return Some(CrashWarning::new(
            CrashWarningKind::RecoveryNotCovered,
            format!(
                "the check wrote nothing on {} crash states, so no second crash was tested",
                coverage.without_writes
            ),
            "let the check open the data for writing, as the program does when it restarts",
        ));
    }
    (coverage.checked < coverage.states).then(|| {
        CrashWarning::new(
            CrashWarningKind::Unfinished,
            format!(
                "{} of {} states of recoveries were not checked",
                coverage.states - coverage.checked,
                coverage.states
            ),
            "raise the budget with --max-states or --max-time",
        )
    })
}
