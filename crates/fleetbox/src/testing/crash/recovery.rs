//! Records a program's recovery from a crash state, so that the power can be cut a second time during that recovery.
//!
//! The user's check serves as the recovery, since it starts the program on the crash state. A crash state is a disk
//! that a power cut could leave. When such a disk is recorded, the recording begins with the writes of that state. So a
//! second crash is an ordinary state of an ordinary recording, and a stored finding contains both crashes.
//!
//! A *model* is a policy for when the kernel writes data back. A *fork* is a copy of the VM, restored from a snapshot.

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

/// The result of recording the recovery from one crash state.
pub(super) enum RecoveryRecording {
    /// The check only reads, so a second crash would leave the same state.
    WritesNothing,
    /// One run for each model under which the check wrote something.
    Recorded(Vec<WorkloadRun>),
    /// The check failed while it was recorded, or when it ran a second time.
    Unusable(CrashWarning),
}

/// Sorts the states whose recovery may be recorded.
///
/// A search starts with the power cuts that come right after the program has acknowledged a change. This order mixes
/// all classes of states instead, because a program has the most to repair in the middle of an update.
pub(super) fn sort_crash_states(mut states: Vec<PassedState>) -> Vec<PassedState> {
    states.order_by_key(|state| state.priority.rank_in_class());
    states
}

/// The progress message for the next recovery, after `done` recoveries have taken `elapsed`.
pub(super) fn progress_line(
    done: usize,
    remaining: usize,
    elapsed: Duration,
    time_max: Duration,
) -> String {
    let line = format!("recording recovery {} of at most {}", done + 1, done + remaining);
    // There is no estimate before the first recovery has finished.
    let Some(mean) = elapsed.checked_div(done as u32) else { return line };

    let estimate = mean.saturating_mul(remaining as u32);
    let time_left = estimate.min(time_max.saturating_sub(elapsed));
    let minutes_left = time_left.as_secs().div_ceil(60).max(1);
    format!("{line}, about {minutes_left} min left")
}

/// Records the recovery from `crash`, a state of `run`, once under each of the test's models.
pub(super) async fn record(
    test: &CrashTest,
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
    crash: &CheckInput,
) -> Result<RecoveryRecording> {
    let first_cut = describe_moment(&run.events, crash.state.point);
    let mut recoveries = Vec::new();
    for model in test.chosen_models() {
        // `failure_of` only returns the failure, so the recording leaves the block through this variable.
        let mut recorded = None;
        let recording = async {
            recorded = record_under_model(test, pool, model, crash, &first_cut).await?;
            Ok(())
        };
        let mut problem = failure_of(Box::pin(recording)).await?;

        if let Some(recovery) = recorded {
            if recoveries.is_empty() {
                // This tests the check itself, so the first recording is enough.
                problem = check_again(pool, &recovery).await?;
            }
            recoveries.push(recovery);
        }

        // The check has failed without a second power cut, so a failure after one would prove nothing. The recordings
        // under the earlier models are therefore given up too.
        if let Some(problem) = problem {
            for recovery in recoveries {
                pool.saved.delete_recording(recovery.id).await?;
            }
            return Ok(RecoveryRecording::Unusable(CrashWarning::new(
                CrashWarningKind::RecoveryNotCovered,
                format!("the recovery from the power cut {first_cut} is not covered\n{problem}"),
                "the check is recorded as the recovery, so it must pass again on a disk that it has already checked",
            )));
        }
        // A model only changes when writes reach the disk. So if the check writes nothing under the first one, the
        // others are not tried.
        if recoveries.is_empty() {
            return Ok(RecoveryRecording::WritesNothing);
        }
    }
    Ok(RecoveryRecording::Recorded(recoveries))
}

/// Runs the check on the disk that a complete recovery has left, and describes its failure if there is one. Running the
/// check twice must be harmless, or every second crash would look like a bug.
async fn check_again(pool: &ForkPool<'_, '_>, recovery: &WorkloadRun) -> Result<Option<String>> {
    let input = CheckInput::new(recovery, recovery.uncrashed_state());
    let fork = pool.any_fork().await?;
    let Some(failure) = pool.check(fork, &input, HealthTiming::Deferred).await? else {
        return Ok(None);
    };
    Ok(Some(format!("the check fails when it runs a second time: {}", failure.message)))
}

/// Records one run of the check on the crash state. Returns `None` if the check writes nothing.
///
/// For the fork this is just one more check, so it comes from the pool and can be reused afterwards.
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

    // The recorder expects a workload, so the check is wrapped as one.
    let recover: CrashWorkload<'_> = &|vm, _| pool.call_check(vm, crash.marks.clone());
    let recorder = WorkloadRecorder { test, saved, workload: recover, expected_flushes: 0 };
    let recording = async {
        pool.restart(&mut fork).await?;
        // This only tells the recorder whether the kernel has survived. The pool runs the fork's full health check
        // later.
        let health = HealthCheck::of_kernel(&vm, &saved.allowed_health).await?;
        saved.load_state(&vm, crash.recording, &crash.state).await?;

        let marks = shell::marks_as_lines(&crash.marks);
        let start = RecordingStart::Recovery { first_cut, marks: &marks };
        let id = saved.new_recording_id(model);
        let run = recorder.record_recovery(id, &vm, &mut fork.agent, &health, start).await?;
        pool.restarts.end(&vm, &mut fork.agent).await;
        Ok(run)
    };

    let result = Box::pin(recording).await;
    if result.is_ok() {
        pool.release_after_recording(fork).await?;
    } else {
        // The agent may be in the middle of a request, so the fork cannot be reused.
        fork.destroy().await;
    }
    result
}

/// Warns if no second crash was tested, or if the budget left some unchecked.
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
    if coverage.checked < coverage.states {
        let unchecked = coverage.states - coverage.checked;
        return Some(CrashWarning::new(
            CrashWarningKind::Unfinished,
            format!("{unchecked} of {} states of recoveries were not checked", coverage.states),
            "raise the budget with --max-states or --max-time",
        ));
    }
    None
}
