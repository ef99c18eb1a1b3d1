//! What parallel runs need: where each runs, which results their load may have caused, and how much time is left.

use std::time::{Duration, Instant};

use super::report::{Anomaly, SearchWarningKind};

/// An overloaded host can cause these. It cannot make a system lose data or crash.
pub(super) const OVERLOAD_ANOMALIES: [Anomaly; 3] =
    [Anomaly::NoRecovery, Anomaly::Unavailable, Anomaly::Diverged];
pub(super) const OVERLOAD_WARNINGS: [SearchWarningKind; 7] = [
    SearchWarningKind::FewOperations,
    SearchWarningKind::LateFault,
    SearchWarningKind::FaultNotApplied,
    SearchWarningKind::NoSingleLeader,
    SearchWarningKind::UnhealthyGuest,
    SearchWarningKind::Unfinished,
    SearchWarningKind::StepFailed,
];

/// The host of each job. The hosts take turns, each until it has as many jobs as its capacity. More `jobs` than that are
/// shared out in the same proportion.
pub(super) fn assign_jobs_to_hosts(capacities: &[usize], jobs: Option<usize>) -> Vec<usize> {
    let mut hosts = Vec::new();
    for round in 0..capacities.iter().copied().max().unwrap_or(0) {
        hosts.extend((0..capacities.len()).filter(|host| round < capacities[*host]));
    }
    let count = jobs.unwrap_or(hosts.len());
    hosts.into_iter().cycle().take(count).collect()
}

pub(super) struct PlanProgress {
    /// A plan has been left out for lack of time.
    pub has_stopped: bool,
    began: Instant,
    time_max: Duration,
    jobs: usize,
    /// Unknown if the plans never end.
    total: Option<u32>,
    started: u32,
    finished: u32,
    /// Of the finished runs together.
    run_time: Duration,
}

impl PlanProgress {
    pub(super) fn new(
        total: Option<usize>,
        jobs: usize,
        began: Instant,
        time_max: Duration,
    ) -> Self {
        let total = total.and_then(|total| total.try_into().ok());
        Self {
            has_stopped: false,
            began,
            time_max,
            jobs,
            total,
            started: 0,
            finished: 0,
            run_time: Duration::ZERO,
        }
    }

    /// A search without a single plan would pass without having tried anything.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.started > 0 && self.began.elapsed() >= self.time_max
    }

    /// Returns the line that announces the run.
    pub(super) fn start(&mut self, origin: &str) -> String {
        self.started += 1;
        let Some(total) = self.total.filter(|total| *total > 1) else {
            return format!("running {origin}");
        };
        let line = format!("running {origin} [{}/{total}]", self.started);
        let Some(mean) = self.run_time.checked_div(self.finished) else { return line };
        let rounds = total.saturating_sub(self.finished).div_ceil(self.jobs as u32);
        let allowed = self.time_max.saturating_sub(self.began.elapsed()).saturating_add(mean);
        format!(
            "{line}, about {} min left",
            (mean * rounds).min(allowed).as_secs().div_ceil(60).max(1)
        )
    }

    pub(super) fn finish(&mut self, run_time: Duration) {
        self.finished += 1;
        self.run_time += run_time;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_host_gets_more_jobs() {
        assert_eq!(assign_jobs_to_hosts(&[1, 3], None), [0, 1, 1, 1]);
        assert_eq!(assign_jobs_to_hosts(&[3, 1], Some(2)), [0, 1]);
        assert_eq!(assign_jobs_to_hosts(&[1, 2], Some(5)), [0, 1, 1, 0, 1]);
    }

    #[test]
    fn the_time_left_allows_for_the_jobs_and_the_limit() {
        for (time_max, minutes) in [(Duration::MAX, 10), (Duration::from_mins(3), 5)] {
            let mut progress = PlanProgress::new(Some(21), 4, Instant::now(), time_max);
            assert_eq!(progress.start("a"), "running a [1/21]");
            progress.finish(Duration::from_mins(2));
            assert_eq!(progress.start("b"), format!("running b [2/21], about {minutes} min left"));
        }
    }
}
