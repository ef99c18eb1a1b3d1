//! Supports running several plans at once: assigns jobs to hosts, lists the results that the extra load may cause, and
//! estimates the remaining time.
//!
//! A *job* is a slot that runs one plan after another, always on the same host. `explore` does the scheduling.

use std::time::{Duration, Instant};

use super::report::{Anomaly, SearchWarningKind};

/// The failures that depend on a timeout, so that an overloaded host can cause them in a correct system. Overload
/// cannot make a system lose data or crash.
pub(super) const OVERLOAD_ANOMALIES: [Anomaly; 3] =
    [Anomaly::NoRecovery, Anomaly::Unavailable, Anomaly::Diverged];
/// The reasons for an inconclusive run that an overloaded host can cause.
pub(super) const OVERLOAD_WARNINGS: [SearchWarningKind; 7] = [
    SearchWarningKind::FewOperations,
    SearchWarningKind::LateFault,
    SearchWarningKind::FaultNotApplied,
    SearchWarningKind::NoSingleLeader,
    SearchWarningKind::UnhealthyGuest,
    SearchWarningKind::Unfinished,
    SearchWarningKind::StepFailed,
];

/// Returns the index of each job's host. `capacities` says how many jobs each host can run at once, and `jobs` is the
/// total that the user has asked for, which defaults to the sum of the capacities.
pub(super) fn assign_jobs_to_hosts(capacities: &[usize], jobs: Option<usize>) -> Vec<usize> {
    // Each round gives one job to every host that still has room, so that even a few jobs are spread over the hosts.
    let largest_capacity = capacities.iter().copied().max().unwrap_or(0);
    let mut hosts = Vec::new();
    for round in 0..largest_capacity {
        for (host, capacity) in capacities.iter().enumerate() {
            if round < *capacity {
                hosts.push(host);
            }
        }
    }

    // Jobs beyond the total capacity repeat the pattern, which keeps the proportions.
    let job_count = jobs.unwrap_or(hosts.len());
    hosts.into_iter().cycle().take(job_count).collect()
}

/// Counts the runs of a search, for its progress messages and its time limit.
pub(super) struct PlanProgress {
    /// The time limit has prevented a plan from starting, so no further plan starts.
    pub has_stopped: bool,
    /// When the whole search began.
    began: Instant,
    time_max: Duration,
    jobs: usize,
    /// The number of plans, or `None` if it is unknown or practically unlimited.
    total: Option<u32>,
    started: u32,
    finished: u32,
    /// The sum of the durations of the finished runs.
    total_run_time: Duration,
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
            total_run_time: Duration::ZERO,
        }
    }

    /// Whether it is too late to start another plan. The first plan always runs, because the search would otherwise
    /// pass without having tried any fault.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.started > 0 && self.began.elapsed() >= self.time_max
    }

    /// Counts a run as started, and returns its progress message. `origin` names its plan.
    pub(super) fn start(&mut self, origin: &str) -> String {
        self.started += 1;
        let Some(total @ 2..) = self.total else { return format!("running {origin}") };
        let line = format!("running {origin} [{}/{total}]", self.started);
        if self.finished == 0 {
            return line;
        }

        let mean_run_time = self.total_run_time / self.finished;
        let rounds_left = total.saturating_sub(self.finished).div_ceil(self.jobs as u32);
        let time_for_all_plans = mean_run_time * rounds_left;
        // A run that starts just before the time limit is allowed to finish.
        let time_allowed =
            self.time_max.saturating_sub(self.began.elapsed()).saturating_add(mean_run_time);
        let minutes_left = time_for_all_plans.min(time_allowed).as_secs().div_ceil(60).max(1);
        format!("{line}, about {minutes_left} min left")
    }

    pub(super) fn finish(&mut self, run_time: Duration) {
        self.finished += 1;
        self.total_run_time += run_time;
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
