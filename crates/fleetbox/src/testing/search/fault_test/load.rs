//! The builder methods of [`FaultTest`] that make a test heavier or faster, and the validation of their settings.
//!
//! Some bugs only appear after a compaction, a snapshot transfer or a membership change. To provoke those, a user can
//! replace the write and read commands with a fast *long-lived client*, *preload* data before the first fault, and
//! define *steps*, which are commands that plans run between or during faults. Parallel runs are also set up here.
//!
//! A test *saves* the cluster in a snapshot once its servers run. It then runs *scenarios*, which are built-in plans,
//! and random plans, each on a copy of that snapshot.

use std::time::Duration;

use super::scenarios::ScenarioNeed;
use super::{FaultScenario, FaultTest};
use crate::api::cluster::{FaultPlan, MemberRole, PlanStep, PlannedFault};
use crate::base::error::{Error, Result};

/// The most writes that a test may preload, which is limited because each read returns the whole set. It is also the
/// largest value that the preload command may store.
pub(super) const PRELOAD_MAX: u32 = 100_000;
const JOBS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct LoadSettings {
    /// The command that starts a long-lived client.
    pub client: Option<String>,
    /// Whether that client also handles compare-and-set.
    pub has_client_cas: bool,
    /// The number of writes to make before the cluster is saved.
    pub preload: usize,
    pub preload_command: Option<String>,
    pub steps: Vec<UserStep>,
    /// How many plans run at once. `None` derives that from the hosts' idle cores.
    pub jobs: Option<usize>,
    /// Each run starts its own servers, instead of forking running ones.
    pub has_fresh_servers: bool,
}

/// A command that a plan can run with the line `run MEMBER NAME`.
#[derive(Debug)]
pub(super) struct UserStep {
    pub name: String,
    pub command: String,
}

impl FaultTest {
    /// Creates a test whose operations go to a long-lived program, which is much faster than a process for each.
    ///
    /// The program reads the lines `ID write VALUE` and `ID read`, and answers each in turn with one line: `ID ok`,
    /// followed by the values for a read, `ID fail` if the request definitely had no effect, or `ID unknown`. Each
    /// member runs several copies. One that hangs or exits during a fault is started again.
    pub fn with_client(line: impl Into<String>) -> Self {
        // The client replaces the write and read commands. Their empty placeholders must not be validated or shown.
        let mut test = Self::new("", "");
        test.settings.commands.clear();
        test.load.client = Some(test.settings.record_command("client", line.into()));
        test
    }

    /// Also sends `ID cas EXPECTED VALUE` to the [long-lived client](FaultTest::with_client), which compares and sets a
    /// value. The test then uses a [register](FaultTest::register), a single value, instead of a set of numbers.
    pub fn client_cas(mut self, has_cas: bool) -> Self {
        self.load.has_client_cas = has_cas;
        self
    }

    /// Makes at least this many writes before the cluster is saved, up to 100,000. Every run checks them. Default: 0.
    pub fn preload(mut self, writes: usize) -> Self {
        self.load.preload = writes;
        self
    }

    /// Runs this command before the cluster is saved, for up to an hour, on a member that accepts writes. It may store
    /// any data that the test's reads do not return.
    ///
    /// It may also add numbers to the set that the clients read, and every run then checks that they survive. Those
    /// numbers must stay below the clients' own: at most 100,000, or below 96,000 with [`FaultTest::damage`]. A number
    /// that is lost while the command runs is only noticed if the command has printed the line `stored VALUE`.
    pub fn preload_command(mut self, line: impl Into<String>) -> Self {
        self.load.preload_command = Some(self.settings.record_command("preload", line.into()));
        self
    }

    /// Names a command, such as a compaction, a membership change or an upgrade. Scenarios and random plans run it on
    /// any member, and your own plan can say `run MEMBER NAME`. Call it again for further commands.
    ///
    /// If the command fails during a fault, it is repeated once the fault has ended. Any other failure makes the test
    /// inconclusive.
    pub fn step(mut self, name: impl Into<String>, line: impl Into<String>) -> Self {
        let name = name.into();
        let command = self.settings.record_command(&format!("step {name}"), line.into());
        self.load.steps.push(UserStep { name, command });
        self
    }

    /// Sets how many plans run at once, from 1 to 256. Default: as many as fit on each host's idle cores. On
    /// Kubernetes, each pod runs one at a time.
    pub fn jobs(mut self, count: usize) -> Self {
        self.load.jobs = Some(count);
        self
    }

    /// Starts the servers again for each run, instead of forking them once they are running.
    pub fn fresh_servers(mut self, are_fresh: bool) -> Self {
        self.load.has_fresh_servers = are_fresh;
        self
    }

    pub(super) fn validate_load(&self) -> Result<()> {
        let load = &self.load;
        if load.preload > PRELOAD_MAX as usize {
            let hint = "use at most 100,000, and add more data with --preload-command";
            return Err(Error::refused(format!("cannot preload {} writes", load.preload), hint));
        }
        if let Some(jobs) = load.jobs
            && !(1..=JOBS_MAX).contains(&jobs)
        {
            return Err(Error::refused(
                format!("cannot run {jobs} plans at once"),
                format!("use 1 to {JOBS_MAX}"),
            ));
        }
        if load.has_client_cas && (load.client.is_none() || self.cas.is_some()) {
            return Err(Error::refused(
                "--client-cas needs --client, and replaces --cas",
                "use one kind of client",
            ));
        }
        self.validate_steps()
    }

    /// Checks that each step has a valid and unique name, that the user's plan only runs defined steps, and that the
    /// steps will be used at all.
    fn validate_steps(&self) -> Result<()> {
        let hint = "define each step once, with --step NAME=COMMAND";
        let mut names = Vec::new();
        for UserStep { name, .. } in &self.load.steps {
            if names.contains(&name) {
                return Err(Error::refused(format!("two steps are named {name}"), hint));
            }
            names.push(name);

            // The name will end up in a plan, so building a plan with it shows whether it is valid.
            let fault = PlannedFault::Run { vm: MemberRole(0).to_string(), name: name.clone() };
            FaultPlan::of([PlanStep::new(Duration::ZERO, Duration::from_secs(1), fault)])?;
        }

        for step in self.settings.plan.iter().flat_map(FaultPlan::steps) {
            if matches!(&step.fault, PlannedFault::Run { name, .. } if !names.contains(&name)) {
                return Err(Error::refused(
                    format!("`{}` names an unknown step", step.fault),
                    hint,
                ));
            }
        }

        // Random plans and the default scenarios run the steps, so only a choice of scenarios can leave them unused.
        if names.is_empty() || self.settings.plan.is_some() || self.settings.plans_max > 0 {
            return Ok(());
        }
        let Some(chosen) = &self.scenarios else { return Ok(()) };
        // `lagging-follower` works without steps, but runs them if there are any.
        let runs_steps = |scenario: &FaultScenario| {
            scenario.needs(ScenarioNeed::Steps) || *scenario == FaultScenario::LaggingFollower
        };
        if !chosen.iter().any(runs_steps) {
            let hint = "add step-partition, step-rolling or lagging-follower, or leave out --step";
            return Err(Error::refused("none of the chosen scenarios runs a step", hint));
        }
        Ok(())
    }
}
