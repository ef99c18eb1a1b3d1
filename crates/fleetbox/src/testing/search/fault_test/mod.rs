//! The public builder [`FaultTest`], which tests a replicated system given only shell commands to start, write and
//! read.
//!
//! A *plan* is a schedule of faults. Each *run* executes one plan on a *fork*, a copy of the cluster restored from a
//! snapshot, and a failed run is stored as a *finding*. A fault test adds these terms:
//!
//! - The *baseline* is the first part of a test. It checks the commands without faults, and measures the system, for
//!   example how long a failover takes. The results are the system's *profile*.
//! - A *scenario* is a built-in plan, such as `isolate-leader`, whose durations are derived from the profile.
//! - A *role*, such as `@leader` or `@follower-1`, stands for whichever member has that role when the fault begins.
//! - The *load* is the stream of writes and reads that the clients send on every member.
//!
//! A test passes through these files:
//!
//! 1. This file and `load` collect the settings, and `validate` checks them. `pipeline` drives the remaining steps.
//! 2. If the user gives the plan of an earlier finding, `rerun` tries it at once with that finding's measurements.
//! 3. `baseline`, `failover` and `storage` fill in the `profile`, while `mistakes` reports wrong commands as errors.
//! 4. `scenarios` builds the plans, and `site` gives each plan a fork of the running cluster.
//! 5. A `run` injects the plan's `phases` one after another. It logs what the `clients` do, and what the `witness` sees
//!    of each fault.
//! 6. `judge` turns that log into a pass, a failure or an inconclusive result.

mod baseline;
mod clients;
mod failover;
mod judge;
mod load;
mod mistakes;
mod phases;
mod pipeline;
mod profile;
mod rerun;
mod run;
mod scenarios;
mod site;
mod storage;
mod validate;
mod witness;

use std::time::{Duration, Instant};

#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::clients::fuzz::replies as fuzz_replies;
use self::load::LoadSettings;
pub use self::pipeline::run_fault_test;
pub use self::scenarios::FaultScenario;
use super::check::set::SetRules;
use super::check::{ADD, WRITE};
use super::forks::{ForkSource, with_snapshot};
use super::settings::{LatestReport, SearchSettings};
use super::{History, SearchReport};
use crate::api::cluster::{Cluster, FaultPlan};
use crate::api::vm::container::CONTROL_SCRIPT;
use crate::api::vm::damage::DamageKind;
use crate::base::error::Result;
use crate::base::words::words;
use crate::testing::Test;
use crate::testing::trial::ProgressReporter;

/// Looks for the bugs of a replicated system, given shell commands that start it, write a value and read the values.
///
/// The test starts the servers once. Each run forks them, and runs clients on every member during a
/// [scenario](FaultScenario) or a random plan. It fails if a value is lost, duplicated, unexpected or stale, if a
/// server crashes, or if the cluster does not recover.
///
/// The commands run in each member as the login user, with `bash -e -o pipefail`. `$FLEETBOX_MEMBER`,
/// `$FLEETBOX_NUMBER` and `$FLEETBOX_ADDRESS` describe that member, and `$FLEETBOX_VMS` and `$FLEETBOX_ADDRESSES` list
/// all members.
///
/// ```no_run
/// # use fleetbox::{Cluster, Result, testing::{Availability, FaultTest}};
/// # async fn example(cluster: Cluster) -> Result<()> {
/// let test = FaultTest::new("store add $FLEETBOX_VALUE", "store list")
///     .start("store serve --peers $FLEETBOX_VMS")
///     .leader("store is-leader")
///     .availability(Availability::Majority);
/// test.run(&cluster).await?.assert_passed();
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until `run`"]
pub struct FaultTest {
    // Most fields are described by the builder method of the same name.
    start: String,
    write: String,
    read: String,
    leader: Option<String>,
    cas: Option<String>,
    ready: Option<String>,
    allowed_exits: Vec<u8>,
    requires_all_reads: bool,
    is_register: bool,
    rules: SetRules,
    availability: Availability,
    /// Empty if all VMs are members.
    members: Vec<String>,
    /// The number of writers on each member, which is also the number of readers.
    clients: usize,
    interval: Option<Duration>,
    load: LoadSettings,
    /// `None` unless the user has chosen the scenarios.
    scenarios: Option<Vec<FaultScenario>>,
    seed: Option<u64>,
    damage: Vec<String>,
    damage_kinds: Option<Vec<DamageKind>>,
    recovery_timeout: Duration,
    operation_timeout: Option<Duration>,
    check_timeout: Duration,
    /// Makes parallel runs take turns in the user's check, which need not be safe to run twice at once.
    check_lock: tokio::sync::Mutex<()>,
    settings: SearchSettings,
}

words! {
    /// When the cluster of a [`FaultTest`] must accept writes.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum Availability {
        /// `Majority` if the cluster replaces an isolated leader, and otherwise `Healed`.
        Auto = "auto",
        /// Whenever a majority of its members can communicate.
        Majority = "majority",
        /// Only after all faults are healed.
        Healed = "healed",
    }

    /// Returns the name used on the command line.
    pub fn as_str;
}

impl FaultTest {
    /// Creates a test of a set of numbers, which must be empty at first.
    ///
    /// `write` adds `$FLEETBOX_VALUE`. Exit code 0 acknowledges the write, 99 says that it definitely had no effect,
    /// and any other code leaves the outcome unknown. `read` prints one value on each line, and fails if it has no
    /// answer.
    pub fn new(write: impl Into<String>, read: impl Into<String>) -> Self {
        let mut settings = SearchSettings::new("fault-test");
        Self {
            // Starts the VM's container. A VM without one has no control script, and the command then does nothing.
            start: format!("[ ! -e {CONTROL_SCRIPT} ] || sudo -n sh {CONTROL_SCRIPT} start"),
            write: settings.record_command("write", write.into()),
            read: settings.record_command("read", read.into()),
            leader: None,
            cas: None,
            ready: None,
            allowed_exits: Vec::new(),
            requires_all_reads: false,
            is_register: false,
            rules: SetRules::default(),
            availability: Availability::Auto,
            members: Vec::new(),
            clients: 1,
            interval: None,
            load: LoadSettings::default(),
            scenarios: None,
            seed: None,
            damage: Vec::new(),
            damage_kinds: None,
            recovery_timeout: Duration::from_mins(1),
            operation_timeout: None,
            check_timeout: Duration::from_mins(5),
            check_lock: tokio::sync::Mutex::default(),
            settings,
        }
    }

    /// Sets the command that starts a member's server, at first and after each kill or power cut. The server may
    /// stay in the foreground, become a daemon, or be a systemd service. Default: start the VM's container.
    pub fn start(mut self, line: impl Into<String>) -> Self {
        self.start = self.settings.record_command("start", line.into());
        self
    }

    /// Sets a command that exits with 0 only on the leader. By default, the leader is the only member that answers
    /// reads or writes. If there is no such member, the scenarios hit every member in turn.
    pub fn leader(mut self, line: impl Into<String>) -> Self {
        self.leader = Some(self.settings.record_command("leader", line.into()));
        self
    }

    /// Sets a command that exits with 0 once the cluster has formed. Clients and faults wait until it has succeeded on
    /// each member. By default, faults wait as long as they did in the first run.
    pub fn ready(mut self, line: impl Into<String>) -> Self {
        self.ready = Some(self.settings.record_command("ready", line.into()));
        self
    }

    /// Lets a server exit with one of these codes, for example to fence itself. It is then started again, and the
    /// report counts it. A signal has the code 128 plus its number.
    pub fn allow_exit(mut self, codes: impl IntoIterator<Item = u8>) -> Self {
        self.allowed_exits.extend(codes);
        self
    }

    /// Requires every member to answer reads, before the faults and after them. By default, that is only required if
    /// they all do in the first run.
    pub fn require_all_reads(mut self, is_required: bool) -> Self {
        self.requires_all_reads = is_required;
        self
    }

    /// Accepts members that never agree on a write to a set whose outcome was unknown.
    pub fn allow_divergence(mut self, is_allowed: bool) -> Self {
        self.rules.allows_divergence = is_allowed;
        self
    }

    /// Sets the shell command that a finding's page shows for running the test again.
    #[doc(hidden)]
    pub fn command_line(mut self, line: Option<String>) -> Self {
        self.settings.command_line = line;
        self
    }

    /// Returns a handle to the report so far, which the caller can print if it is interrupted.
    #[doc(hidden)]
    #[must_use]
    pub fn latest_report(&self) -> LatestReport {
        self.settings.latest_report.clone()
    }

    /// Tests a register instead of a set: a write replaces the value, and a read prints it, or nothing before the first
    /// write. The history must be linearizable.
    pub fn register(mut self, is_register: bool) -> Self {
        self.is_register = is_register;
        self
    }

    /// Adds compare-and-set to a [register](FaultTest::register), which it implies. The command stores
    /// `$FLEETBOX_VALUE` if the register holds `$FLEETBOX_EXPECTED`, and exits like a write.
    pub fn cas(mut self, line: impl Into<String>) -> Self {
        self.cas = Some(self.settings.record_command("cas", line.into()));
        self
    }

    /// Accepts stale reads of a set, as long as every member that answers catches up after healing.
    pub fn allow_stale(mut self, is_allowed: bool) -> Self {
        self.rules.allows_stale = is_allowed;
        self
    }

    /// Accepts values that appear twice in a set, as with at-least-once delivery.
    pub fn allow_duplicates(mut self, is_allowed: bool) -> Self {
        self.rules.allows_duplicates = is_allowed;
        self
    }

    /// Sets when the cluster must accept writes. Default: [`Availability::Auto`].
    pub fn availability(mut self, availability: Availability) -> Self {
        self.availability = availability;
        self
    }

    /// Sets the VMs that run servers and clients, and suffer faults. Default: all.
    pub fn members(mut self, members: impl IntoIterator<Item: Into<String>>) -> Self {
        self.members = members.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the number of writers on each member, from 1 to 32. There are as many readers. Default: 1.
    pub fn clients(mut self, count: usize) -> Self {
        self.clients = count;
        self
    }

    /// Sets the shortest time between the starts of one client's operations. Default: 50 ms, or none with a long-lived
    /// client.
    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = Some(interval);
        self
    }

    /// Sets the scenarios and their order. Default: every scenario in [`FaultScenario::all`] that fits the cluster's
    /// size and disks. The damage scenarios also need [`FaultTest::damage`], and the step scenarios
    /// [`FaultTest::step`].
    ///
    /// A chosen scenario that cannot run is an error, or makes the test inconclusive. Some are only listed in
    /// [`SearchCoverage::not_tested`](crate::testing::SearchCoverage::not_tested) instead, because `all` returns them:
    /// - `LeaderLast`, unless it is the only scenario.
    /// - The step scenarios, `LaggingFollower`, `RepeatedKills`, `KillInRecovery`, `SlowDisk` and `PacketLoss`, if a
    ///   test without steps has all seven.
    pub fn scenarios(mut self, scenarios: impl IntoIterator<Item = FaultScenario>) -> Self {
        self.scenarios = Some(scenarios.into_iter().collect());
        self
    }

    /// Adds scenarios that [damage](crate::Vm::damage) the files of this pattern on a minority of the members. A
    /// damaged member may refuse to start, but the cluster must not lose or invent data. Call it again for further
    /// patterns.
    pub fn damage(mut self, pattern: impl Into<String>) -> Self {
        self.damage.push(pattern.into());
        self
    }

    /// Sets the kinds of damage. Default: all that the backend supports, with a warning about the others.
    pub fn damage_kinds(mut self, kinds: impl IntoIterator<Item = DamageKind>) -> Self {
        self.damage_kinds = Some(kinds.into_iter().collect());
        self
    }

    /// Sets how many random plans follow the scenarios. Default: 3.
    pub fn max_plans(mut self, plans: usize) -> Self {
        self.settings.plans_max = plans;
        self
    }

    /// Sets the seed of the first random plan. Default: random.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Starts no further plan once the test has run for this long, including its preparation. The first plan always
    /// runs. Scenarios that are left out cause a warning. Default: unlimited.
    pub fn max_time(mut self, time: Duration) -> Self {
        self.settings.time_max = time;
        self
    }

    /// Runs only this plan, as many times as [`FaultTest::repeats`] says. Use it to test the fix for a finding.
    pub fn plan(mut self, plan: FaultPlan) -> Self {
        self.settings.plan = Some(plan);
        self
    }

    /// Sets how many runs may be spent on shrinking. Default: 5.
    pub fn shrink_runs(mut self, runs: usize) -> Self {
        self.settings.shrink_runs = runs;
        self
    }

    /// Sets how many times the shrunk plan is rerun to measure its failure rate. Default: 3.
    pub fn repeats(mut self, repeats: usize) -> Self {
        self.settings.repeats = repeats;
        self
    }

    /// Sets how long a failover or a recovery may take. The first start may take twice as long, and a system that
    /// starts slowly gets three times its start time to recover. The time that podman takes to start a container does
    /// not count, up to five minutes. Default: 1 minute.
    pub fn recovery_timeout(mut self, timeout: Duration) -> Self {
        self.recovery_timeout = timeout;
        self
    }

    /// Sets when an operation is abandoned. Default: three times the slowest operation without faults, and at least 5
    /// s. The default for a read also grows with the set.
    pub fn operation_timeout(mut self, timeout: Duration) -> Self {
        self.operation_timeout = Some(timeout);
        self
    }

    /// Sets how long the linearizability checker and your own check may take for each run. Default: 5 minutes.
    pub fn check_timeout(mut self, timeout: Duration) -> Self {
        self.check_timeout = timeout;
        self
    }

    /// Makes the test inconclusive if it has [warnings](SearchReport::warnings). Default: `FLEETBOX_STRICT`.
    pub fn strict(mut self, is_strict: bool) -> Self {
        self.settings.is_strict = is_strict;
        self
    }

    /// Ignores kernel failures and crashes of other processes that match this regular expression.
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.settings.allowed.push(pattern.into());
        self
    }

    /// Calls `f` with each progress message. By default, progress is printed to standard error.
    pub fn on_progress(mut self, f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.settings.progress = ProgressReporter::new(f);
        self
    }

    /// Takes a snapshot of the cluster, and runs the test on forks of it. The cluster's VMs cannot be
    /// [reverted](crate::Vm::revert) afterwards.
    ///
    /// # Errors
    /// A finding is returned in the report, not as an error. Returns
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if a setting is invalid, or if the commands do not
    /// work without faults. Errors from [`Cluster::snapshot`] and from starting a fork are propagated.
    pub async fn run(self, cluster: &Cluster) -> Result<SearchReport> {
        self.run_with_check(cluster, async |_, _| Ok(())).await
    }

    /// Like [`FaultTest::run`], but also calls `check` with the recovered fork and the history of each run.
    ///
    /// # Errors
    /// Same as [`FaultTest::run`].
    pub async fn run_with_check(
        self,
        cluster: &Cluster,
        check: impl AsyncFn(&Cluster, &History) -> Result<()>,
    ) -> Result<SearchReport> {
        let began = Instant::now();
        // Reject invalid settings before the snapshot is taken.
        self.validate()?;
        self.member_vms(cluster)?;
        with_snapshot(cluster, async |snapshot| {
            self.run_on(vec![ForkSource::from_snapshot(snapshot)], began, &check).await
        })
        .await
    }

    /// Starts the VMs that `vms` describes, and tests forks of them. Unlike [`FaultTest::run`], this spreads the plans
    /// over all hosts in `FLEETBOX_HOST`, each of which runs the setup. It blocks, so call it from a plain `#[test]`.
    ///
    /// # Errors
    /// Same as [`FaultTest::run`]. It also fails if the setup fails or the VMs cannot start.
    ///
    /// # Panics
    /// Panics if it is called within an async runtime.
    pub fn run_on_new_vms(self, vms: Test) -> Result<SearchReport> {
        run_fault_test(vms, None, &self, &async |_, _| Ok(()))
    }

    /// Whether the test uses a register instead of a set. Compare-and-set implies a register.
    fn has_register(&self) -> bool {
        self.is_register || self.has_cas()
    }

    fn has_cas(&self) -> bool {
        self.cas.is_some() || self.load.has_client_cas
    }

    /// Whether the clients write as fast as they can, which requires a long-lived client and no interval.
    fn is_unthrottled(&self) -> bool {
        self.load.client.is_some() && self.interval.is_none_or(|interval| interval.is_zero())
    }

    /// Returns the name of a write operation in the history.
    fn write_function(&self) -> &'static str {
        if self.has_register() { WRITE } else { ADD }
    }
}
