//! Owns the I/O-error mode: which faults to try, and the verdict on each. `fault_run` runs the workload with one of them.
//!
//! A run without a fault comes first. It counts the workload's writes and flushes, and is the positive control for the check
//! that keeps the page cache.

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
/// A workload that takes this many times as long as without a fault, and at least [`HANG_MIN`], counts as hung.
const HANG_FACTOR: u32 = 10;
const HANG_MIN: Duration = Duration::from_secs(30);
/// How many new runs may try to repeat a failure.
const CONFIRMATION_ATTEMPTS: usize = 2;

/// A run of the workload after which a check fails.
pub(super) struct FaultFailure {
    pub run: WorkloadRun,
    state: CrashState,
    failure: CheckFailure,
    pub fault: InjectedFault,
    pub key: FindingKey,
}

impl FaultFailure {
    pub(super) fn as_confirmed(&self) -> ConfirmedFailure<'_> {
        ConfirmedFailure {
            run: &self.run,
            state: self.state.clone(),
            failure: self.failure.clone(),
            key: self.key.clone(),
        }
    }
}

pub(super) struct FaultSweep<'a, 'c, 'w, 'r> {
    pub test: &'a CrashTest,
    pub runner: FaultRunner<'a, 'c, 'w>,
    pub groups: &'a FindingGroups,
    pub report: RefCell<&'r mut CrashReport>,
    pub found: RefCell<Vec<FaultFailure>>,
}

impl FaultSweep<'_, '_, '_, '_> {
    pub(super) async fn run(mut self, layout: &DiskLayout) -> Result<Vec<FaultFailure>> {
        let test = self.test;
        test.progress.say("running the workload without a fault, to count its writes");
        let control = Box::pin(self.run_control()).await?;
        self.runner.timeout =
            (control.duration * HANG_FACTOR).max(HANG_MIN).min(test.workload_timeout);
        let mut faults = list_faults(&test.io_faults, &control, layout);
        for kind in &test.io_faults {
            let points = faults.iter().filter(|fault| fault.kind == *kind).count();
            self.report.get_mut().faults.push(FaultCoverage::new(*kind, points));
        }
        let blocks = control.used_bytes.div_ceil(BLOCK_BYTES);
        if test.io_faults.contains(&IoFault::Full) && blocks > SPACE_LEVELS_MAX {
            let limit = format!(
                "a full disk is only tried at {SPACE_LEVELS_MAX} of {blocks} amounts of free space"
            );
            self.report.get_mut().add_limit(limit);
        }
        faults.truncate(test.faults_max);
        test.progress.say(&format!("{} faults to try", faults.len()));

        let began = Instant::now();
        let next = Cell::new(0);
        let work = async || {
            while began.elapsed() < test.time_max
                && (test.finds_all || self.found.borrow().is_empty())
            {
                let Some(fault) = faults.get(next.get()) else { break };
                next.update(|index| index + 1);
                Box::pin(self.try_fault(*fault, control.used_bytes)).await?;
                test.progress.count(&format!("tried {} of {} faults", next.get(), faults.len()));
            }
            Ok::<_, Error>(())
        };
        try_join_all((0..test.forks).map(|_| work())).await?;
        let problem = self.runner.pool.run_deferred_health_checks().await?;

        let report = self.report.into_inner();
        report.checking += began.elapsed();
        report.add_unattributed_problem(problem);
        let found = self.found.into_inner();
        if found.is_empty() || test.finds_all {
            warn_about_gaps(report);
        }
        Ok(found)
    }

    async fn run_control(&self) -> Result<FaultRun> {
        let control = self.runner.run(None).await?;
        let problem = match (&control.end, &control.page_cache_failure) {
            (WorkloadEnd::Finished, None) => None,
            (WorkloadEnd::Finished, Some(failure)) => {
                Some(("the check fails right after the workload", &failure.message))
            }
            (WorkloadEnd::Failed(why) | WorkloadEnd::Hung(why), _) => {
                Some(("the workload fails in a fork", why))
            }
        };
        if let Some((what, why)) = problem {
            let hint = "to test I/O errors, the workload must be repeatable, and the check must also pass in the VM that \
                has just run it";
            return Err(Error::refused(format!("{what}, without any fault"), hint).detail(why));
        }
        self.delete_recording(control.run.as_ref()).await.map(|()| control)
    }

    async fn try_fault(&self, fault: InjectedFault, measured_bytes: u64) -> Result<()> {
        let mut first = self.runner.run(Some(fault)).await?;
        self.update_coverage(fault, &first, measured_bytes);
        let Some(failed) = self.check_run(fault, &mut first, false).await? else { return Ok(()) };
        self.delete_recording(Some(&failed.run)).await?;
        if self.groups.count_if_known(&failed.key) {
            return Ok(());
        }
        self.test.progress.say(&format!("a check failed when {fault}; running that again"));
        for _ in 0..CONFIRMATION_ATTEMPTS {
            let mut again = self.runner.run(Some(fault)).await?;
            let Some(repeated) = self.check_run(fault, &mut again, true).await? else { continue };
            // Another worker may have confirmed a finding meanwhile.
            let is_wanted = self.test.finds_all || self.found.borrow().is_empty();
            if is_wanted && self.groups.add(&failed.key) {
                self.found.borrow_mut().push(FaultFailure { key: failed.key, ..repeated });
                return Ok(());
            }
            return self.delete_recording(Some(&repeated.run)).await;
        }
        let CheckFailure { kind, message, .. } = failed.failure;
        let when = format!("after a run in which {fault}");
        self.report.borrow_mut().add_unrepeated(UnrepeatedFailure { when, failure: kind, message });
        Ok(())
    }

    /// Checks the run after a power cut, unless it has failed already. The recording is deleted if it passes.
    async fn check_run(
        &self,
        fault: InjectedFault,
        ran: &mut FaultRun,
        is_repeat: bool,
    ) -> Result<Option<FaultFailure>> {
        let Some(run) = ran.run.take() else { return Ok(None) };
        let failed = |run, state, failure: CheckFailure, page_cache_kept| {
            let fault = InjectedFault { page_cache_kept, ..fault };
            let mode =
                SearchMode::Fault { is_disk_full: fault.kind == IoFault::Full, page_cache_kept };
            let key = FindingKey::new(mode, &failure, None);
            Ok(Some(FaultFailure { run, state, failure, fault, key }))
        };
        if let Some(failure) = ran.page_cache_failure.take() {
            let state = flushed_only(&run.events, run.events.len());
            return failed(run, state, failure, true);
        }
        for point in cut_points(&run.events) {
            let input = CheckInput::new(&run, flushed_only(&run.events, point));
            if let Some(failure) = check_power_cut(self.runner.pool, &input, is_repeat).await? {
                return failed(run, input.state, failure, false);
            }
        }
        self.delete_recording(Some(&run)).await.map(|()| None)
    }

    fn update_coverage(&self, fault: InjectedFault, ran: &FaultRun, measured_bytes: u64) {
        let kind = fault.kind;
        let mut report = self.report.borrow_mut();
        let Some(coverage) = report.faults.iter_mut().find(|coverage| coverage.kind == kind) else {
            return;
        };
        if !ran.is_reached && may_be_enough_space(fault, measured_bytes) {
            coverage.points -= 1;
            return;
        }
        coverage.tried += 1;
        coverage.checked += usize::from(ran.is_reached && ran.run.is_some());
        coverage.unreached += usize::from(!ran.is_reached);
        coverage.hung += usize::from(matches!(ran.end, WorkloadEnd::Hung(_)));
        coverage.read_only += usize::from(ran.is_read_only);
    }

    async fn delete_recording(&self, run: Option<&WorkloadRun>) -> Result<()> {
        match run {
            Some(run) => self.runner.pool.saved.delete_recording(run.id).await,
            None => Ok(()),
        }
    }
}

/// Whether the workload may fit into the space that this fault leaves, although it was measured to need more. While ext4
/// allocates a delayed write, it counts the blocks as both reserved and used, so the measurement can be twice too high.
fn may_be_enough_space(fault: InjectedFault, measured_bytes: u64) -> bool {
    fault.kind == IoFault::Full && fault.number >= measured_bytes / 2
}

async fn check_power_cut(
    pool: &ForkPool<'_, '_>,
    input: &CheckInput,
    is_repeat: bool,
) -> Result<Option<CheckFailure>> {
    if is_repeat {
        pool.check(pool.fresh_fork().await?, input, HealthTiming::Now).await
    } else {
        pool.check(pool.any_fork().await?, input, HealthTiming::Deferred).await
    }
}

/// The disk after a power cut that loses every unflushed write.
fn flushed_only(events: &[DiskEvent], point: usize) -> CrashState {
    let whole = CrashState::whole(point, false);
    whole.losing(0..whole.unflushed(events).count())
}

/// After the first mark that follows the fault, because a later flush may repair the loss, and at the end.
fn cut_points(events: &[DiskEvent]) -> Vec<usize> {
    let fault = events.iter().position(DiskEvent::is_failed_request).unwrap_or(events.len());
    let after_mark =
        (fault..events.len()).find(|index| events[*index].mark().is_some()).map(|index| index + 1);
    after_mark.filter(|point| *point < events.len()).into_iter().chain([events.len()]).collect()
}

/// All faults, in the order to try them: the kinds take turns, and each is spread over the whole workload.
fn list_faults(kinds: &[IoFault], control: &FaultRun, layout: &DiskLayout) -> Vec<InjectedFault> {
    let all_events = control.run.iter().flat_map(|run| &run.events);
    let events: Vec<_> = all_events
        .skip_while(|event| event.note() != Some(RecordingNote::WorkloadBegins))
        .collect();
    let numbered = |is_counted: fn(&DiskEvent) -> bool| {
        (1..=NTH_REQUEST_MAX).zip(events.iter().filter(move |event| is_counted(event)))
    };
    // If ext4 cannot write its journal, it stops accepting writes, so the program gets little chance to go wrong.
    let (journal_writes, data_writes): (Vec<_>, Vec<_>) = numbered(DiskEvent::is_write)
        .partition(|(_, event)| layout.purpose(event.range().start).is_some());
    let numbers =
        |requests: Vec<(u64, _)>| requests.into_iter().map(|(number, _)| number).collect();
    let blocks = control.used_bytes.div_ceil(BLOCK_BYTES);
    let levels = blocks.min(SPACE_LEVELS_MAX);
    let series: [(IoFault, bool, Vec<u64>); 4] = [
        (IoFault::Write, false, numbers(data_writes)),
        (IoFault::Flush, false, numbers(numbered(|event| *event == DiskEvent::Flush).collect())),
        (
            IoFault::Full,
            false,
            (0..levels).map(|level| level * blocks / levels * BLOCK_BYTES).collect(),
        ),
        (IoFault::Write, true, numbers(journal_writes)),
    ];
    let mut ranked = Vec::new();
    for (kind, is_last, numbers) in series.into_iter().filter(|(kind, ..)| kinds.contains(kind)) {
        let mut spread: Vec<_> = numbers.into_iter().enumerate().collect();
        // Reversed bits visit eight faults as 0, 4, 2, 6, 1, 5, 3, 7.
        spread.order_by_key(|(index, _)| index.reverse_bits());
        for (turn, (_, number)) in spread.into_iter().enumerate() {
            ranked.push(((is_last, turn), InjectedFault::new(kind, number)));
        }
    }
    ranked.order_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, fault)| fault).collect()
}

fn warn_about_gaps(report: &mut CrashReport) {
    let sum = |count: fn(&FaultCoverage) -> usize| report.faults.iter().map(count).sum::<usize>();
    let (points, tried) = (sum(|it| it.points), sum(|it| it.tried));
    let (unreached, hung) = (sum(|it| it.unreached), sum(|it| it.hung));
    let mut warn =
        |kind, message: String, hint| report.warnings.push(CrashWarning::new(kind, message, hint));
    if points == 0 {
        warn(
            CrashWarningKind::FaultNotReached,
            "the workload reaches none of the chosen faults".to_owned(),
            "a write or flush can only fail if the program syncs, and a disk only fills up if the files grow",
        );
    } else if unreached > 0 {
        warn(
            CrashWarningKind::FaultNotReached,
            format!(
                "{unreached} of {tried} runs ended before their fault, and do not count as passes"
            ),
            "the workload's disk requests differ from run to run; make it repeatable",
        );
    }
    if hung > 0 {
        warn(
            CrashWarningKind::WorkloadHung,
            format!("{hung} of {tried} runs did not end by themselves, and were stopped"),
            "make the program, or the workload's command, give up after an I/O error",
        );
    }
    if tried < points {
        warn(
            CrashWarningKind::Unfinished,
            format!("{} of {points} faults were not tried", points - tried),
            "shorten the workload, or raise the budget with --max-faults or --max-time",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::crash::{CrashModel, RecordingId};

    #[test]
    fn faults_count_from_the_workload_and_spare_the_journal_until_last() {
        let (data, journal) = (DiskEvent::Write(1 << 20, 4096), DiskEvent::Write(0, 4096));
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
