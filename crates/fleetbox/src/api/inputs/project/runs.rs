//! Remembers when tests ran in a project. That is the only evidence of which files they wrote.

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
/// File times come from a clock that lags by up to a tick. An edit just after a run must not seem to be part of it.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct RunPeriod {
    run: String,
    began: SystemTime,
    /// When its latest test ended.
    ended: SystemTime,
    /// Files that it may write even after that, such as its redirected output.
    reports: Vec<String>,
}

/// The latest test runs of one project.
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

    /// Extends the current run, so that it lasts at least from `began` until now.
    pub(super) fn extend_current(project_id: &str, began: SystemTime, reports: &[PathBuf]) {
        let name = format!("{project_id}-runs");
        let _lock = Engine::lock_own_setup_memo(&name);
        let mut periods = Self::load(project_id).periods;
        let mut current = RunPeriod {
            run: current_run_id().to_owned(),
            began,
            ended: SystemTime::now() - CLOCK_TICK,
            reports: reports.iter().map(|path| path.display().to_string()).collect(),
        };
        for earlier in periods.extract_if(.., |it| it.run == current_run_id()) {
            current.began = current.began.min(earlier.began);
            current.reports.extend(earlier.reports);
        }
        current.reports.sort_unstable();
        current.reports.dedup();
        periods.insert(0, current);
        periods.truncate(RUNS_MAX);
        memo::write(&name, &json!(periods));
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = PathBuf> {
        self.periods.iter().flat_map(|period| &period.reports).map(PathBuf::from)
    }

    /// Makes the runs that still have a running test last until now.
    pub(super) fn include_running(&mut self) {
        for period in &mut self.periods {
            if Engine::is_own_setup_memo_shared(&running_marker(&self.project_id, &period.run)) {
                period.ended = SystemTime::now();
            }
        }
    }

    pub(super) fn were_active_at(&self, time: SystemTime) -> bool {
        self.periods.iter().any(|period| period.began < time && time < period.ended)
    }
}

/// Notes that the current test run has been going on since `began`, and writes these reports.
pub fn note_test_run(began: SystemTime, reports: &[PathBuf]) -> crate::Result<()> {
    ProjectRuns::extend_current(&project_id(&current_root()?), began, reports);
    Ok(())
}

fn running_marker(project_id: &str, run: &str) -> String {
    format!("{project_id}-running-{run}")
}

/// A test's part in the current run. It lasts until this is dropped.
pub(in crate::api) struct RunMembership {
    project_id: String,
    _running: Option<MemoGuard>,
}

impl RunMembership {
    pub(super) fn begin(project_id: &str) -> Self {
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
