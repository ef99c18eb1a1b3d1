//! Owns the checks of the test itself: the uncrashed disk must pass, the untouched disk should fail, and the workload should
//! make useful marks and write to the recorded disk.

use super::forks::{CheckInput, ForkPool, HealthTiming};
use super::record::WorkloadRun;
use super::{CrashFailure, CrashWarning, CrashWarningKind};
use crate::base::error::{Error, Result};
use crate::model::crash::{CrashModel, CrashState};

/// How many shorter lists of marks the negative control tries.
const MARK_PREFIXES_MAX: usize = 4;

/// The result of checking the disk from before the workload against the workload's marks.
pub(super) enum NegativeControl {
    /// Without marks, that disk is an ordinary crash state.
    NoMarks,
    Passed,
    Failed {
        input: CheckInput,
        kind: CrashFailure,
    },
}

/// Runs both controls, at the same time if `is_concurrent`.
pub(super) async fn run(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
    is_concurrent: bool,
) -> Result<NegativeControl> {
    // This fork gets its memory first. The other one stays, so on a small host this one would wait for ever.
    let vm = pool.start_vm().await?;
    let positive = async {
        match pool.check_uncrashed(pool.prepare_fork(vm).await?, run).await? {
            None => Ok(()),
            Some(failure) => {
                let hint = "the check must pass when none of the workload's writes are lost; it runs in a VM where \
                    only the setup has run";
                let mut detail = vec![failure.message];
                detail.extend(data_elsewhere_warning(run).map(|warning| warning.message));
                Err(Error::refused("the check fails without a crash", hint)
                    .detail(detail.join("\n")))
            }
        }
    };
    if is_concurrent {
        return tokio::try_join!(positive, run_negative_control(pool, run))
            .map(|((), control)| control);
    }
    positive.await?;
    run_negative_control(pool, run).await
}

async fn run_negative_control(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
) -> Result<NegativeControl> {
    let untouched = CheckInput {
        state: CrashState::whole(0, false),
        ..CheckInput::new(run, run.uncrashed_state())
    };
    let all = untouched.marks.len();
    if all == 0 {
        return Ok(NegativeControl::NoMarks);
    }
    // A workload may end as it began, like a queue that is filled and drained. Then only earlier marks demand anything.
    for count in std::iter::once(all).chain((1..all).take(MARK_PREFIXES_MAX)) {
        let input = untouched.with_first_marks(count);
        if let Some(failure) = pool.check(pool.any_fork().await?, &input, HealthTiming::Now).await?
        {
            return Ok(NegativeControl::Failed { input, kind: failure.kind });
        }
    }
    Ok(NegativeControl::Passed)
}

/// Detects a check that only verifies its first mark, typically because a program in its `while read` loop consumes the
/// others. The negative control cannot see that, since the first mark is enough to fail it.
pub(super) async fn detect_ignored_marks(
    pool: &ForkPool<'_, '_>,
    run: &WorkloadRun,
) -> Result<Option<CrashWarning>> {
    let uncrashed = CheckInput::new(run, run.uncrashed_state());
    let first_mark = run.events.iter().position(|event| event.mark().is_some());
    let (Some(first_mark), [_, .., last]) = (first_mark, uncrashed.marks.as_slice()) else {
        return Ok(None);
    };
    let passes = async |state: &CrashState, marks: &[String]| {
        let input = CheckInput { recording: run.id, state: state.clone(), marks: marks.to_vec() };
        pool.check(pool.any_fork().await?, &input, HealthTiming::Now)
            .await
            .map(|failure| failure.is_none())
    };
    let early = CrashState::whole(first_mark + 1, false);
    let all = uncrashed.marks.len();
    for count in std::iter::once(all).chain((2..all).take(MARK_PREFIXES_MAX)) {
        if !passes(&early, &uncrashed.marks[..count]).await? {
            return Ok(None);
        }
    }
    // Later marks may demand nothing. So this needs proof: given alone, the last mark tells the two disks apart.
    let alone = std::slice::from_ref(last);
    let is_ignored = !passes(&early, alone).await? && passes(&uncrashed.state, alone).await?;
    Ok(is_ignored.then(|| {
        CrashWarning::new(
            CrashWarningKind::CheckIgnoresLaterMarks,
            format!("the check only verifies the mark {last:?} if it comes first"),
            "a program in a `while read` loop may consume the remaining marks; give it `</dev/null`",
        )
    }))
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
    // Timely marks in the eager model prove nothing, because it flushes every write itself.
    let mut telling_runs = runs.iter().filter(|run| run.id.model != CrashModel::Eager).peekable();
    if telling_runs.peek().is_some() && telling_runs.all(has_only_final_marks) {
        warnings.push(CrashWarning::new(
            CrashWarningKind::LateMarks,
            "all marks arrived together after the workload's last write",
            "flush the program's output after each mark, and do not send it through a pipe",
        ));
    }
    warnings.extend(runs.iter().find_map(data_elsewhere_warning));
    warnings
}

fn has_only_final_marks(run: &WorkloadRun) -> bool {
    let marks = run.mark_count();
    let from_first_mark = run.events.iter().skip_while(|event| event.mark().is_none());
    let adjacent = from_first_mark.take_while(|event| event.mark().is_some()).count();
    // Closing a file counts as a change, and a program that exits does so after its last output.
    let changes_follow = run
        .changes
        .iter()
        .flatten()
        .any(|change| change.marks_before > 0 && !change.was_only_closed);
    marks > 1 && adjacent == marks && !changes_follow
}

fn data_elsewhere_warning(run: &WorkloadRun) -> Option<CrashWarning> {
    let paths: Vec<_> =
        run.outside.iter().take(3).map(|path| format!("{:?}", format!("{path:.200}"))).collect();
    (!paths.is_empty()).then(|| {
        CrashWarning::new(
            CrashWarningKind::DataElsewhere,
            format!("the workload wrote files outside the recorded disk, which are not tested: {}", paths.join(", ")),
            "set --mount-point to the program's data directory, or use --allow-outside for files that hold no data",
        )
    })
}
