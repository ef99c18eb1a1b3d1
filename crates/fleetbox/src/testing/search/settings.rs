//! The settings that a fault search and a fault test have in common. Their public builder methods fill these in.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::report::SearchReport;
use crate::api::cluster::FaultPlan;
use crate::base::env;
use crate::base::mutex::unpoisoned;
use crate::testing::trial::ProgressReporter;

/// The report so far. The CLI prints it if the user interrupts the test.
pub(super) type LatestReport = Arc<Mutex<Option<SearchReport>>>;

#[derive(Debug)]
pub(super) struct SearchSettings {
    /// The name of the directory in which *findings*, the reports of failed runs, are stored.
    pub title: String,
    /// The number of random plans.
    pub plans_max: usize,
    /// No further plan starts after this time.
    pub time_max: Duration,
    /// How many runs may be spent on shrinking a failing plan.
    pub shrink_runs: usize,
    /// How often the shrunk plan, or the user's `plan`, is run.
    pub repeats: usize,
    /// The user's own plan, which replaces all scenarios and random plans.
    pub plan: Option<FaultPlan>,
    /// Whether warnings make the outcome inconclusive.
    pub is_strict: bool,
    /// Regular expressions for the health problems that the user accepts.
    pub allowed: Vec<String>,
    pub progress: ProgressReporter,
    /// The user's commands by name, for a finding's page.
    pub commands: BTreeMap<String, String>,
    /// A shell command that runs the test again, for a finding's page.
    pub command_line: Option<String>,
    pub latest_report: LatestReport,
}

impl SearchSettings {
    /// Returns the defaults of a fault test. `kind` is `fault-test` or `fault-search`.
    pub(super) fn new(kind: &str) -> Self {
        // libtest names each thread after its test.
        let title = match std::thread::current().name() {
            None | Some("main") => kind.to_owned(),
            Some(test) => format!("{kind}::{test}"),
        };
        Self {
            title,
            plans_max: 3,
            time_max: Duration::MAX,
            shrink_runs: 5,
            repeats: 3,
            plan: None,
            is_strict: env::is_strict(),
            allowed: Vec::new(),
            progress: ProgressReporter::of_test(),
            commands: BTreeMap::new(),
            command_line: None,
            latest_report: Arc::default(),
        }
    }

    /// Adds a command to `commands`, and returns it for the caller to store.
    pub(super) fn record_command(&mut self, name: &str, command: String) -> String {
        self.commands.insert(name.to_owned(), command.clone());
        command
    }

    /// Updates `latest_report`.
    pub(super) fn publish(&self, report: &SearchReport) {
        *unpoisoned(&self.latest_report) = Some(report.clone());
    }
}
