//! Tests the crash test itself, because a badly written check or workload can pass without proving anything.
//!
//! - The *positive control* runs the user's check on the uncrashed disk. It must pass, or every state could fail.
//! - The *negative control* runs the check on the disk from before the workload, but with the workload's marks. Every
//!   acknowledged change is missing from that disk, so the check should fail.
//!
//! Further warnings cover a check that ignores later marks, marks that arrive too late, and data that the workload
//! stores outside the recorded disk.
//!
//! A *mark* is a line with which the workload records that the program has acknowledged a change. The check is given
//! the marks, and should verify each of those changes. The *uncrashed disk* has every write of the workload. Checks run
//! in *forks*, copies of the VM from before the workload.

use super::forks::{CheckInput, ForkPool, HealthTiming};
use super::record::WorkloadRun;
use super::{CrashFailure, CrashWarning, CrashWarningKind};
use crate::api::vm::Vm;
use crate::base::error::{Error, Result};
use crate::model::crash::{CrashModel, CrashState};

/// How many shorter lists of marks a control tries after the full list.
const MARK_PREFIXES_MAX: usize = 4;
/// How many of the files outside the recorded disk a warning names.
const OUTSIDE_PATHS_MAX: usize = 3;

/// The result of checking the disk from before the workload against the workload's marks.
pub(super) enum NegativeControl {
    /// The control did not run, because without marks that disk is an ordinary crash state.
    NoMarks,
    /// The check has accepted the disk, so it does not notice lost writes.
    Passed,
    /// The check has rejected this input, as it should.
    Failed { input: CheckInput, kind: CrashFailure },
}

/// Runs both controls, at the same time if `is_concurrent`. A failed positive control is an error, because no failure
/// of the check would then show a bug. A check that passes the negative control can still find corruption, so that only
/// leads to a warning.
pub(super) async fn run(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
    is_concurrent: bool,
) -> Result<NegativeControl> {
    // Start the positive control's VM first. It is destroyed after use, while the negative control's fork stays in the
    // pool. On a host with memory for only one of them, the other order would wait forever.
    let vm = pool.start_vm().await?;
    let positive = run_positive_control(pool, run, vm);

    if is_concurrent {
        let ((), control) = tokio::try_join!(positive, run_negative_control(pool, run))?;
        return Ok(control);
    }
    positive.await?;
    run_negative_control(pool, run).await
}

async fn run_positive_control(pool: &ForkPool<'_, '_>, run: &WorkloadRun, vm: Vm) -> Result<()> {
    let fork = pool.prepare_fork(vm).await?;
    let Some(failure) = pool.check_uncrashed(fork, run).await? else { return Ok(()) };

    let hint = "the check must pass when none of the workload's writes are lost; it runs in a VM where \
        only the setup has run";
    let mut detail = vec![failure.message];
    // A fork lacks the files that the workload wrote outside the recorded disk, which may be why the check fails.
    if let Some(warning) = data_elsewhere_warning(run) {
        detail.push(warning.message);
    }
    Err(Error::refused("the check fails without a crash", hint).detail(detail.join("\n")))
}

async fn run_negative_control(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
) -> Result<NegativeControl> {
    let before_workload = CheckInput {
        recording: run.id,
        // The disk after 0 events. `false` is `by_sector`, which only matters for a state that loses writes.
        state: CrashState::whole(0, false),
        marks: run.uncrashed_state().marks(&run.events),
    };
    if before_workload.marks.is_empty() {
        return Ok(NegativeControl::NoMarks);
    }

    // A workload may end as it began, like a queue that is filled and drained. The old disk is then correct for the
    // full list of marks, and only a shorter list demands anything.
    for count in mark_counts(1, before_workload.marks.len()) {
        let input = before_workload.with_first_marks(count);
        let fork = pool.any_fork().await?;
        if let Some(failure) = pool.check(fork, &input, HealthTiming::Now).await? {
            return Ok(NegativeControl::Failed { input, kind: failure.kind });
        }
    }
    Ok(NegativeControl::Passed)
}

/// The numbers of marks that a control tries: all of them, and then a few smaller numbers from `fewest` upwards.
fn mark_counts(fewest: usize, all: usize) -> impl Iterator<Item = usize> {
    std::iter::once(all).chain((fewest..all).take(MARK_PREFIXES_MAX))
}

/// Detects a check that only verifies its first mark, typically because a program in its `while read` loop consumes the
/// other marks. The negative control cannot detect that, since the first mark is enough to make it fail.
pub(super) async fn detect_ignored_marks(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
) -> Result<Option<CrashWarning>> {
    let uncrashed = run.uncrashed_state();
    let marks = uncrashed.marks(&run.events);
    // There must be at least two marks.
    let [_, .., last_mark] = marks.as_slice() else { return Ok(None) };
    let Some(first_mark_index) = run.events.iter().position(|event| event.mark().is_some()) else {
        return Ok(None);
    };

    // The disk right after the first mark lacks the changes of all later marks, so the check should reject it when it
    // is given some of those marks too. Shorter lists are tried as well, because later marks may undo earlier ones. One
    // rejection proves that the check reads past the first mark.
    let after_first_mark = CrashState::whole(first_mark_index + 1, false);
    for count in mark_counts(2, marks.len()) {
        if !passes(pool, run, &after_first_mark, &marks[..count]).await? {
            return Ok(None);
        }
    }

    // The later marks may simply demand nothing, so a warning needs proof that one of them does: given only the last
    // mark, the check must reject the early disk and accept the uncrashed one.
    let only_last_mark = std::slice::from_ref(last_mark);
    let rejects_early_disk = !passes(pool, run, &after_first_mark, only_last_mark).await?;
    if rejects_early_disk && passes(pool, run, &uncrashed, only_last_mark).await? {
        return Ok(Some(CrashWarning::new(
            CrashWarningKind::CheckIgnoresLaterMarks,
            format!("the check only verifies the mark {last_mark:?} if it comes first"),
            "a program in a `while read` loop may consume the remaining marks; give it `</dev/null`",
        )));
    }
    Ok(None)
}

/// Whether the check accepts this state of the run when it is given these marks.
async fn passes(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
    state: &CrashState,
    marks: &[String],
) -> Result<bool> {
    let input = CheckInput { recording: run.id, state: state.clone(), marks: marks.to_vec() };
    let fork = pool.any_fork().await?;
    let failure = pool.check(fork, &input, HealthTiming::Now).await?;
    Ok(failure.is_none())
}

/// The reasons to doubt that this test could have failed.
pub(super) fn warnings(control: &NegativeControl, runs: &[WorkloadRun]) -> Vec<CrashWarning> {
    let mut warnings = Vec::new();
    match control {
        NegativeControl::NoMarks => warnings.push(CrashWarning::new(
            CrashWarningKind::NoMarks,
            "the workload made no marks, so the test cannot detect a lost write",
            "run `mark TEXT` after each change that the program has acknowledged",
        )),
        NegativeControl::Passed => warnings.push(CrashWarning::new(
            CrashWarningKind::CheckIgnoresLoss,
            "the check passes even if everything that the workload wrote is lost",
            "make the check verify each mark; note that a pipeline hides exit codes, and read the marks from \
             $FLEETBOX_MARKS if another command consumes standard input",
        )),
        NegativeControl::Failed { .. } => (),
    }

    // The eager model flushes every write itself. Marks that are spread over its recording therefore do not show that
    // the program sends them in time, and only the other models count.
    let relevant_runs: Vec<_> =
        runs.iter().filter(|run| run.id.model != CrashModel::Eager).collect();
    if !relevant_runs.is_empty() && relevant_runs.into_iter().all(has_only_final_marks) {
        warnings.push(CrashWarning::new(
            CrashWarningKind::LateMarks,
            "all marks arrived together after the workload's last write",
            "flush the program's output after each mark, and do not send it through a pipe",
        ));
    }

    warnings.extend(runs.iter().find_map(data_elsewhere_warning));
    warnings
}

/// Whether several marks arrived in one block after the last change to a file, as they do if the program buffers them.
fn has_only_final_marks(run: &WorkloadRun) -> bool {
    let mark_count = run.mark_count();
    let from_first_mark = run.events.iter().skip_while(|event| event.mark().is_none());
    let adjacent_marks = from_first_mark.take_while(|event| event.mark().is_some()).count();

    // Closing a file is reported as a change. It is ignored here, because a program that exits closes its files after
    // its last output.
    let changes = run.changes.as_deref().unwrap_or_default();
    let has_later_change =
        changes.iter().any(|change| change.marks_before > 0 && !change.was_only_closed);

    mark_count > 1 && adjacent_marks == mark_count && !has_later_change
}

fn data_elsewhere_warning(run: &WorkloadRun) -> Option<CrashWarning> {
    if run.outside.is_empty() {
        return None;
    }

    let mut paths = Vec::new();
    for path in run.outside.iter().take(OUTSIDE_PATHS_MAX) {
        let shortened = format!("{path:.200}");
        paths.push(format!("{shortened:?}"));
    }
    Some(CrashWarning::new(
        CrashWarningKind::DataElsewhere,
        format!(
            "the workload wrote files outside the recorded disk, which are not tested: {}",
            paths.join(", ")
        ),
        "set --mount-point to the program's data directory, or use --allow-outside for files that hold no data",
    ))
}
