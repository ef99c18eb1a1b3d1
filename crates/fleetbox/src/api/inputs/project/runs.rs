//! Records when tests ran in a project, so that the files they wrote can be told from the user's sources.
//!
//! A file does not show who wrote it. The only evidence is whether its timestamp falls within a *test run*: one
//! invocation of the test runner, which may consist of many processes. Each test extends its run's period in a record
//! in the state directory, once when it first scans the project and again when it ends. In between, it holds a shared
//! lock, from which other processes can see that the run is still going on.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::root::{current_root, project_id};
use crate::api::inputs::memo;
use crate::api::inputs::run_id::current_run_id;
use crate::base::erased::json;
use crate::engine::Engine;
use crate::engine::answer::MemoGuard;
use crate::sys::fd;

const RUNS_MAX: usize = 100;
/// How far the clock for file timestamps can lag behind the system time.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct RunPeriod {
    /// The run's ID.
    run: String,
    began: SystemTime,
    /// When one of its tests last began or ended.
    ended: SystemTime,
    /// Files that the run may write even after that, such as a test report or its redirected output.
    reports: Vec<String>,
}

/// The latest test runs of one project, the newest first.
pub(super) struct ProjectRuns {
    project_id: String,
    periods: Vec<RunPeriod>,
}

impl ProjectRuns {
    pub(super) fn load(project_id: &str) -> Self {
        let stored = Engine::own_setup_memo(&format!("{project_id}-runs")).unwrap_or_default();
        let periods = json::from_value(&stored).unwrap_or_default();
        Self { project_id: project_id.to_owned(), periods }
    }

    /// Extends the stored period of the current run, so that it lasts at least from `began` until now.
    pub(super) fn extend_current(project_id: &str, began: SystemTime, reports: &[PathBuf]) {
        let memo_name = format!("{project_id}-runs");
        // All runs share one record, a *memo* in the local state directory. Without the lock, tests that run in
        // parallel would overwrite each other's updates.
        let _lock = Engine::lock_own_setup_memo(&memo_name);
        let mut periods = Self::load(project_id).periods;
        let mut current = RunPeriod {
            run: current_run_id().to_owned(),
            began,
            // An edit just after the run can get a timestamp from before its end, because the file clock lags. It would
            // then pass for an output of the tests, so the period ends one tick early.
            ended: SystemTime::now() - CLOCK_TICK,
            reports: reports.iter().map(|path| path.display().to_string()).collect(),
        };

        // Merge in what has already been recorded about the same run.
        for earlier in periods.extract_if(.., |period| period.run == current_run_id()) {
            current.began = current.began.min(earlier.began);
            current.reports.extend(earlier.reports);
        }
        current.reports.sort_unstable();
        current.reports.dedup();

        periods.insert(0, current);
        periods.truncate(RUNS_MAX);
        memo::write(&memo_name, &json!(periods));
    }

    /// The report files of all the runs.
    pub(super) fn reports(&self) -> impl Iterator<Item = PathBuf> {
        self.periods.iter().flat_map(|period| &period.reports).map(PathBuf::from)
    }

    /// Extends each run that still has a running test until now. A stored period only reaches the last time that a test
    /// began or ended, so it misses what a running test has written since. The stored periods are not changed.
    pub(super) fn include_running(&mut self) {
        for period in &mut self.periods {
            if Engine::is_own_setup_memo_shared(&running_marker(&self.project_id, &period.run)) {
                period.ended = SystemTime::now();
            }
        }
    }

    /// Whether any test run was going on at that time.
    pub(super) fn were_active_at(&self, time: SystemTime) -> bool {
        self.periods.iter().any(|period| period.began < time && time < period.ended)
    }
}

/// Records that the current test run has been going on since `began`, and that it writes these report files. They then
/// do not count as sources of the project.
pub fn note_test_run(began: SystemTime, reports: &[PathBuf]) -> crate::Result<()> {
    ProjectRuns::extend_current(&project_id(&current_root()?), began, reports);
    Ok(())
}

/// The name of the lock that the running tests of this run share.
fn running_marker(project_id: &str, run_id: &str) -> String {
    format!("{project_id}-running-{run_id}")
}

/// Marks one test of the current run as running in a project, until this is dropped.
pub(in crate::api) struct RunMembership {
    project_id: String,
    _running: Option<MemoGuard>,
}

impl RunMembership {
    pub(super) fn begin(project_id: &str) -> Self {
        // Output that is redirected to a file, as with `cargo test >out.txt`, counts as a report of the run.
        let redirected = [fd::path_of(std::io::stdout()), fd::path_of(std::io::stderr())];
        let reports: Vec<_> = redirected.into_iter().flatten().collect();
        ProjectRuns::extend_current(project_id, SystemTime::now(), &reports);

        let running = Engine::share_own_setup_memo(&running_marker(project_id, current_run_id()));
        Self { project_id: project_id.to_owned(), _running: running }
    }
}

impl Drop for RunMembership {
    fn drop(&mut self) {
        ProjectRuns::extend_current(&self.project_id, SystemTime::now(), &[]);
    }
}
