//! The I/O-error mode of a crash test: chooses the faults to inject, and decides whether the program survives each one.
//!
//! A fault is one failing write, one failing flush, or a disk with little free space. `fault_run` runs the workload
//! once for each fault. The user's check must then pass twice: in the same VM with the page cache kept, and after a
//! power cut.
//!
//! A *control run* without a fault comes first. It shows which faults the workload can reach, and proves that the check
//! passes with the page cache kept.
//!
//! The *sweep* is the loop over all faults. A *finding* is a failure that a second run has confirmed. A *mark* is a
//! line with which the workload records that the program has acknowledged a change.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use super::fault_run::{FaultRun, FaultRunner, WorkloadEnd};
use super::forks::{CheckFailure, CheckInput, ForkPool, HealthTiming};
use super::groups::{FindingGroups, FindingKey, SearchMode};
use super::layout::DiskLayout;
use super::record::WorkloadRun;
use super::search::ConfirmedFailure;
use super::{
    CrashReport, CrashTest, CrashWarning, CrashWarningKind, FaultCoverage, UnrepeatedFailure,
};
use crate::base::erased::join::try_join_all;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::model::crash::{
    BLOCK_BYTES, CrashState, DiskEvent, InjectedFault, IoFault, RecordingNote,
};
use crate::model::impairment::NTH_REQUEST_MAX;

/// The most amounts of free space that are tried.
const SPACE_LEVELS_MAX: u64 = 64;
/// A workload counts as hung once it takes this many times as long as the control run, and at least [`HANG_MIN`].
const HANG_FACTOR: u32 = 10;
const HANG_MIN: Duration = Duration::from_secs(30);
/// How many new runs may try to reproduce a failure. Disk requests can differ from run to run, so a fault with the same
/// number may hit another request, and one run that passes does not rule the failure out.
const CONFIRMATION_ATTEMPTS: usize = 2;

/// A run of the workload with a fault, after which the check has failed.
pub(super) struct FaultFailure {
    pub run: WorkloadRun,
    state: CrashState,
    failure: CheckFailure,
    pub fault: InjectedFault,
    pub key: FindingKey,
}

impl FaultFailure {
    fn new(
        run: WorkloadRun,
        state: CrashState,
        failure: CheckFailure,
        fault: InjectedFault,
    ) -> Self {
        let mode = SearchMode::Fault {
            is_disk_full: fault.kind == IoFault::Full,
            page_cache_kept: fault.page_cache_kept,
        };
        let key = FindingKey::new(mode, &failure, None);
        Self { run, state, failure, fault, key }
    }

    pub(super) fn as_confirmed(&self) -> ConfirmedFailure<'_> {
        ConfirmedFailure {
            run: &self.run,
            state: self.state.clone(),
            failure: self.failure.clone(),
            key: self.key.clone(),
        }
    }
}

/// Tries all faults. Its workers run concurrently in one task, so cells are enough to share the results.
pub(super) struct FaultSweep<'a, 'c, 'w, 'r> {
    pub test: &'a CrashTest,
    pub runner: FaultRunner<'a, 'c, 'w>,
    pub groups: &'a FindingGroups,
    pub report: RefCell<&'r mut CrashReport>,
    /// The failures that have been confirmed so far.
    pub found: RefCell<Vec<FaultFailure>>,
}

impl FaultSweep<'_, '_, '_, '_> {
    /// Returns the confirmed failures, and adds the coverage and any warnings to the report.
    pub(super) async fn run(mut self, layout: &DiskLayout) -> Result<Vec<FaultFailure>> {
        let test = self.test;
        test.progress.say("running the workload without a fault, to count its writes");
        let control = Box::pin(self.run_control()).await?;
        let hang_timeout = (control.duration * HANG_FACTOR).max(HANG_MIN);
        self.runner.timeout = hang_timeout.min(test.workload_timeout);

        // The report counts all possible faults, including the ones that the budget cuts off.
        let mut faults = list_faults(&test.io_faults, &control, layout);
        for kind in &test.io_faults {
            let points = faults.iter().filter(|fault| fault.kind == *kind).count();
            self.report.get_mut().faults.push(FaultCoverage::new(*kind, points));
        }
        // A limit tells the user that the test was not exhaustive.
        let blocks = control.used_bytes.div_ceil(BLOCK_BYTES);
        if test.io_faults.contains(&IoFault::Full) && blocks > SPACE_LEVELS_MAX {
            let limit = format!(
                "a full disk is only tried at {SPACE_LEVELS_MAX} of {blocks} amounts of free space"
            );
            self.report.get_mut().add_limit(limit);
        }
        faults.truncate(test.faults_max);
        test.progress.say(&format!("{} faults to try", faults.len()));

        // Each worker takes the next untried fault, until the faults or the time run out.
        let began = Instant::now();
        let next_index = Cell::new(0);
        let worker = async || {
            while began.elapsed() < test.time_max && self.wants_more_findings() {
                let Some(fault) = faults.get(next_index.get()) else { break };
                next_index.update(|index| index + 1);
                Box::pin(self.try_fault(*fault, control.used_bytes)).await?;

                let tried = next_index.get();
                test.progress.count(&format!("tried {tried} of {} faults", faults.len()));
            }
            Ok::<_, Error>(())
        };
        try_join_all((0..test.forks).map(|_| worker())).await?;
        let problem = self.runner.pool.run_deferred_health_checks().await?;

        // A sweep that has ended at a finding leaves faults untried on purpose.
        let reports_gaps = self.wants_more_findings();
        let report = self.report.into_inner();
        report.checking += began.elapsed();
        report.add_unattributed_problem(problem);
        if reports_gaps {
            warn_about_gaps(report);
        }
        Ok(self.found.into_inner())
    }

    fn wants_more_findings(&self) -> bool {
        self.test.finds_all || self.found.borrow().is_empty()
    }

    /// Runs the workload without a fault. It is an error if the workload or the check fails even then.
    async fn run_control(&self) -> Result<FaultRun> {
        let control = self.runner.run(None).await?;
        if let WorkloadEnd::Failed(message) | WorkloadEnd::Hung(message) = &control.end {
            return Err(control_error("the workload fails in a fork", message));
        }
        if let Some(failure) = &control.page_cache_failure {
            return Err(control_error(
                "the check fails right after the workload",
                &failure.message,
            ));
        }

        if let Some(run) = &control.run {
            self.delete_recording(run).await?;
        }
        Ok(control)
    }

    /// Runs the workload with this fault. A failure is added to `found` if another run with the same fault fails too.
    async fn try_fault(&self, fault: InjectedFault, measured_bytes: u64) -> Result<()> {
        let mut first_run = self.runner.run(Some(fault)).await?;
        self.update_coverage(fault, &first_run, measured_bytes);
        let Some(first) = self.check_run(fault, &mut first_run, false).await? else {
            return Ok(());
        };

        // A finding is made from the run that confirms it, so this recording is no longer needed.
        self.delete_recording(&first.run).await?;
        // A failure with the same key as an earlier finding is probably the same bug, so it is only counted.
        if self.groups.count_if_known(&first.key) {
            return Ok(());
        }

        self.test.progress.say(&format!("a check failed when {fault}; running that again"));
        for _ in 0..CONFIRMATION_ATTEMPTS {
            let mut new_run = self.runner.run(Some(fault)).await?;
            let Some(repeated) = self.check_run(fault, &mut new_run, true).await? else { continue };

            // Another worker may have confirmed a finding meanwhile. The finding keeps the key of the first run,
            // because later faults are also looked up by their first run.
            if self.wants_more_findings() && self.groups.add(&first.key) {
                self.found.borrow_mut().push(FaultFailure { key: first.key, ..repeated });
                return Ok(());
            }
            return self.delete_recording(&repeated.run).await;
        }

        // No other run has failed. The failure is no finding then, but the report still lists it.
        let CheckFailure { kind, message, .. } = first.failure;
        let when = format!("after a run in which {fault}");
        self.report.borrow_mut().add_unrepeated(UnrepeatedFailure { when, failure: kind, message });
        Ok(())
    }

    /// Returns the run's failure: either the one with the page cache kept, or else the first one after a power cut. The
    /// recording of a run that passes is deleted. `is_confirmation` is set for a run that repeats a failure.
    async fn check_run(
        &self,
        fault: InjectedFault,
        fault_run: &mut FaultRun,
        is_confirmation: bool,
    ) -> Result<Option<FaultFailure>> {
        let Some(run) = fault_run.run.take() else { return Ok(None) };

        if let Some(failure) = fault_run.page_cache_failure.take() {
            // A page cache cannot be stored, so the finding keeps the disk after a power cut at the end of the run.
            let state = flushed_only(&run.events, run.events.len());
            let fault = InjectedFault { page_cache_kept: true, ..fault };
            return Ok(Some(FaultFailure::new(run, state, failure, fault)));
        }

        for point in cut_points(&run.events) {
            let input = CheckInput::new(&run, flushed_only(&run.events, point));
            let failure = check_power_cut(self.runner.pool, &input, is_confirmation).await?;
            if let Some(failure) = failure {
                let fault = InjectedFault { page_cache_kept: false, ..fault };
                return Ok(Some(FaultFailure::new(run, input.state, failure, fault)));
            }
        }
        self.delete_recording(&run).await?;
        Ok(None)
    }

    fn update_coverage(&self, fault: InjectedFault, fault_run: &FaultRun, measured_bytes: u64) {
        let kind = fault.kind;
        let mut report = self.report.borrow_mut();
        let Some(coverage) = report.faults.iter_mut().find(|coverage| coverage.kind == kind) else {
            return;
        };

        // This fault only came from measuring too much space, so it is taken off the list and leaves no gap.
        if !fault_run.is_reached && may_be_enough_space(fault, measured_bytes) {
            coverage.points -= 1;
            return;
        }

        coverage.tried += 1;
        if !fault_run.is_reached {
            coverage.unreached += 1;
        } else if fault_run.run.is_some() {
            coverage.checked += 1;
        }
        if matches!(fault_run.end, WorkloadEnd::Hung(_)) {
            coverage.hung += 1;
        }
        if fault_run.is_read_only {
            coverage.read_only += 1;
        }
    }

    async fn delete_recording(&self, run: &WorkloadRun) -> Result<()> {
        self.runner.pool.saved.delete_recording(run.id).await
    }
}

fn control_error(problem: &str, detail: &str) -> Error {
    let hint = "to test I/O errors, the workload must be repeatable, and the check must also pass in the VM that \
        has just run it";
    Error::refused(format!("{problem}, without any fault"), hint).detail(detail)
}

/// Whether the workload may fit into the space that this fault leaves, although the control run seemed to need more.
///
/// While ext4 allocates a delayed write, it counts the blocks as both reserved and used. So the measured space can be
/// up to twice the real need.
fn may_be_enough_space(fault: InjectedFault, measured_bytes: u64) -> bool {
    fault.kind == IoFault::Full && fault.number >= measured_bytes / 2
}

/// Checks a crash state. A first attempt may reuse a fork (a copy of the VM) and defer the search of its logs. A
/// confirmation takes neither shortcut: it gets a new fork and its own health check.
async fn check_power_cut(
    pool: &ForkPool<'_, '_>,
    input: &CheckInput,
    is_confirmation: bool,
) -> Result<Option<CheckFailure>> {
    if is_confirmation {
        pool.check(pool.fresh_fork().await?, input, HealthTiming::Now).await
    } else {
        pool.check(pool.any_fork().await?, input, HealthTiming::Deferred).await
    }
}

/// The disk after a power cut that loses every unflushed write.
fn flushed_only(events: &[DiskEvent], point: usize) -> CrashState {
    let whole = CrashState::whole(point, false);
    let unflushed_count = whole.unflushed(events).count();
    whole.losing(0..unflushed_count)
}

/// The crash points to check in a run with a fault. The end is not enough, because a later flush may repair the loss.
/// So the power is also cut right after the first mark that follows the failed request.
fn cut_points(events: &[DiskEvent]) -> Vec<usize> {
    let end = events.len();
    let fault_index = events.iter().position(DiskEvent::is_failed_request).unwrap_or(end);
    let next_mark = (fault_index..end).find(|index| events[*index].mark().is_some());
    match next_mark {
        Some(index) if index + 1 < end => vec![index + 1, end],
        _ => vec![end],
    }
}

/// Lists the faults of these kinds that the control run could have met, in the order in which to try them.
///
/// A budget may cut the list short. So the kinds take turns, and each kind covers the whole workload early.
fn list_faults(kinds: &[IoFault], control: &FaultRun, layout: &DiskLayout) -> Vec<InjectedFault> {
    let events = workload_events(control);

    // A write or a flush is identified by its number, counted from 1.
    let mut data_writes = Vec::new();
    let mut metadata_writes = Vec::new();
    let writes = events.iter().filter(|event| event.is_write());
    for (number, write) in (1..=NTH_REQUEST_MAX).zip(writes) {
        if layout.purpose(write.range().start).is_some() {
            metadata_writes.push(number);
        } else {
            data_writes.push(number);
        }
    }
    let flush_count = events.iter().filter(|event| **event == DiskEvent::Flush).count();
    let flushes: Vec<u64> = (1..=NTH_REQUEST_MAX).take(flush_count).collect();

    let series = [
        spread_faults(IoFault::Write, &data_writes),
        spread_faults(IoFault::Flush, &flushes),
        spread_faults(IoFault::Full, &free_space_levels(control.used_bytes)),
    ];
    let rounds = series.iter().map(Vec::len).max().unwrap_or(0);
    let mut faults: Vec<InjectedFault> = Vec::new();
    for round in 0..rounds {
        faults.extend(series.iter().filter_map(|kind_faults| kind_faults.get(round)));
    }

    // The file system's own writes come last. If ext4 cannot write its journal, it stops accepting writes, so the
    // program gets little chance to go wrong.
    faults.extend(spread_faults(IoFault::Write, &metadata_writes));
    faults.retain(|fault| kinds.contains(&fault.kind));
    faults
}

/// The events from the start of the workload. The requests of the mount come before it, and faults do not count them.
fn workload_events(fault_run: &FaultRun) -> &[DiskEvent] {
    let Some(run) = &fault_run.run else { return &[] };
    let start =
        run.events.iter().position(|event| event.note() == Some(RecordingNote::WorkloadBegins));
    &run.events[start.unwrap_or(run.events.len())..]
}

/// The amounts of free space to try, in bytes: whole blocks in even steps, from none to almost all that is needed.
fn free_space_levels(needed_bytes: u64) -> Vec<u64> {
    let blocks = needed_bytes.div_ceil(BLOCK_BYTES);
    let levels = blocks.min(SPACE_LEVELS_MAX);
    (0..levels).map(|level| level * blocks / levels * BLOCK_BYTES).collect()
}

/// Makes a fault of each number, in an order in which any prefix is spread over the whole list.
fn spread_faults(kind: IoFault, numbers: &[u64]) -> Vec<InjectedFault> {
    // Sorting by the reversed bits visits eight indices as 0, 4, 2, 6, 1, 5, 3, 7.
    let mut indices: Vec<usize> = (0..numbers.len()).collect();
    indices.order_by_key(|index| index.reverse_bits());
    indices.into_iter().map(|index| InjectedFault::new(kind, numbers[index])).collect()
}

/// Warns about faults that were not reached or not tried, and about runs that hung.
fn warn_about_gaps(report: &mut CrashReport) {
    let points: usize = report.faults.iter().map(|coverage| coverage.points).sum();
    let tried: usize = report.faults.iter().map(|coverage| coverage.tried).sum();
    let unreached: usize = report.faults.iter().map(|coverage| coverage.unreached).sum();
    let hung: usize = report.faults.iter().map(|coverage| coverage.hung).sum();

    if points == 0 {
        report.warnings.push(CrashWarning::new(
            CrashWarningKind::FaultNotReached,
            "the workload reaches none of the chosen faults",
            "a write or flush can only fail if the program syncs, and a disk only fills up if the files grow",
        ));
    } else if unreached > 0 {
        report.warnings.push(CrashWarning::new(
            CrashWarningKind::FaultNotReached,
            format!(
                "{unreached} of {tried} runs ended before their fault, and do not count as passes"
            ),
            "the workload's disk requests differ from run to run; make it repeatable",
        ));
    }
    if hung > 0 {
        report.warnings.push(CrashWarning::new(
            CrashWarningKind::WorkloadHung,
            format!("{hung} of {tried} runs did not end by themselves, and were stopped"),
            "make the program, or the workload's command, give up after an I/O error",
        ));
    }
    if tried < points {
        report.warnings.push(CrashWarning::new(
            CrashWarningKind::Unfinished,
            format!("{} of {points} faults were not tried", points - tried),
            "shorten the workload, or raise the budget with --max-faults or --max-time",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::crash::{CrashModel, RecordingId};

    #[test]
    fn faults_count_from_the_workload_and_spare_the_journal_until_last() {
        let data = DiskEvent::Write(1 << 20, 4096);
        let journal = DiskEvent::Write(0, 4096);
        let mount = [journal.clone(), DiskEvent::Flush, RecordingNote::WorkloadBegins.into()];
        let commit = [data, journal, DiskEvent::Flush];
        let run = WorkloadRun::from_events(
            RecordingId::of(CrashModel::Lazy),
            [&mount[..], &commit, &commit].concat(),
        );
        let control = FaultRun {
            run: Some(run),
            end: WorkloadEnd::Finished,
            is_reached: false,
            is_read_only: false,
            page_cache_failure: None,
            used_bytes: 13_000,
            duration: Duration::ZERO,
        };
        let layout =
            DiskLayout { journal: std::iter::once(0..4096).collect(), ..DiskLayout::default() };
        let order = |kinds: &[IoFault]| {
            let faults = list_faults(kinds, &control, &layout);
            faults
                .iter()
                .map(|fault| format!("{} {}", fault.kind, fault.number))
                .collect::<Vec<_>>()
                .join(", ")
        };
        assert_eq!(
            order(&IoFault::ALL),
            "write 1, flush 1, full 0, write 3, flush 2, full 8192, full 4096, full 12288, write 2, write 4"
        );
        assert_eq!(order(&[IoFault::Flush]), "flush 1, flush 2");
    }

    #[test]
    fn only_the_upper_half_of_the_measured_space_may_go_unreached() {
        let is_excused =
            |kind, number| may_be_enough_space(InjectedFault::new(kind, number), 16_384);
        assert!(is_excused(IoFault::Full, 8192));
        assert!(!is_excused(IoFault::Full, 4096));
        assert!(!is_excused(IoFault::Write, 8192));
    }

    #[test]
    fn the_power_is_also_cut_at_the_first_mark_after_the_fault() {
        let mark = || DiskEvent::Mark("m".to_owned());
        let events = [mark(), RecordingNote::FailedFlush.into(), mark(), DiskEvent::Flush, mark()];
        assert_eq!(cut_points(&events), [3, 5]);
        assert_eq!(cut_points(&events[..3]), [3]);
        assert_eq!(CrashState::whole(5, false).marks(&events).len(), 3);
    }
}
