//! One run of a fault test, on a fork of its own.
//!
//! The servers are `saved` ones, or they start and get their `preload`. `formation` waits until they work. `faults` injects the
//! plan under load, with the user's `steps`, a follower's `lag`, the read after a VM's `wake`, and the `quiet` rounds that a
//! register needs. Then come the `recovery` and the `proof` that each member is back. `judge` gathers what happened, and
//! `verdict` decides.

mod faults;
mod formation;
mod judge;
mod lag;
mod preload;
mod proof;
mod quiet;
mod recovery;
mod saved;
mod steps;
mod verdict;
mod wake;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

pub(super) use self::saved::SavedRun;
use self::steps::FailedStep;
pub(super) use self::verdict::RunStop;
use super::FaultTest;
use super::clients::{ClientProgress, Clients};
use super::phases::phases;
use super::profile::SystemProfile;
use super::witness::Witness;
use crate::api::cluster::{Cluster, FaultPlan, PlanKind, PlanServers, ServerAction};
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::History;
use crate::testing::search::explore::RunResult;
use crate::testing::search::forks::SearchPart;
use crate::testing::search::report::{RunFailure, SearchWarning, SearchWarningKind};
use crate::testing::search::servers::{ServerRules, Servers};

const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct RunState {
    /// When the servers were started, unless they were forked.
    started: Option<Instant>,
    /// The cluster has been ready for its faults.
    has_settled: bool,
    disturbance: Option<&'static str>,
    /// Other than a `run` step.
    has_had_real_fault: bool,
    /// Those of the current phase.
    failed_steps: Vec<FailedStep>,
    step_failure: Option<SearchWarning>,
    not_tested: Vec<String>,
    leader: Option<usize>,
    /// Whether writes must succeed during the current phase.
    needs_progress: bool,
    lets_follower_lag: bool,
    /// How many writes had been acknowledged when that follower was killed.
    writes_before_lag: Option<usize>,
    latest_fault: Option<Instant>,
    unavailable: Option<RunFailure>,
    /// The members that a fault has named.
    affected: BTreeSet<usize>,
    /// A line for each fault whose effect was not seen, although it should have been.
    missed_faults: Vec<String>,
    unobserved_faults: usize,
    has_failed_proof: bool,
    /// The index of the first final read.
    final_from: Option<usize>,
    damage: Vec<AppliedDamage>,
}

struct AppliedDamage {
    path: String,
    description: String,
}

pub(super) struct TestRun<'a> {
    test: &'a FaultTest,
    pub fork: &'a Cluster,
    profile: &'a SystemProfile,
    plan: &'a FaultPlan,
    saved: Option<&'a SavedRun>,
    pub vms: Vec<Vm>,
    pub clients: Clients<'a>,
    witness: Witness,
    /// How long a failover or a recovery may take.
    patience: Duration,
    /// Two faults may end at once, but only one quiet round can run.
    quiet_turn: tokio::sync::Mutex<()>,
    state: Mutex<RunState>,
}

impl<'a> TestRun<'a> {
    pub(super) fn new(
        test: &'a FaultTest,
        fork: &'a Cluster,
        profile: &'a SystemProfile,
        plan: &'a FaultPlan,
        saved: Option<&'a SavedRun>,
    ) -> Result<Self> {
        let vms = test.members_of(fork)?;
        let history = saved.map_or_else(History::new, |saved| saved.history.fork());
        let has_step = |kind| plan.steps().iter().any(|step| step.fault.kind() == kind);
        let rules = ServerRules {
            start: test.start.clone(),
            allowed_exits: test.allowed_exits.clone(),
            allowed_health: AllowedHealth::new(&test.settings.allowed)?,
            profiles: profile.servers.clone(),
            will_move_clocks: has_step(PlanKind::ClockJump),
            may_be_upgraded: has_step(PlanKind::Run),
        };
        let servers = Servers::new(fork, &vms, rules, &history);
        let are_guests_real = vms[0].is_able(|can| can.guest);
        let witness = Witness::new(
            &servers,
            history.clone(),
            are_guests_real,
            profile.pause_stops_clocks == Some(true),
        );
        Ok(Self {
            test,
            fork,
            profile,
            plan,
            saved,
            vms,
            clients: Clients::new(test, servers, history, profile.leader),
            witness,
            patience: test.recovery_timeout.max(profile.start_time * 3),
            quiet_turn: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// With an empty plan, this is the control of the proof: it shows whether a healthy cluster passes that.
    pub(super) async fn run_plan(&self, check: SearchPart<'_>) -> Result<RunResult> {
        let steps = async {
            log::debug!("waiting until the cluster works");
            self.prepare().await?;
            let under_load = self.clients.during(Box::pin(self.inject_and_recover()));
            let healed = self.witness.during(&self.clients.servers, Box::pin(under_load)).await?;
            let writers = self.require_all_writers(healed).await;
            let swaps = self.require_cas().await;
            // Finding the leader may write, and Jepsen's checkers expect the final reads to come last.
            let leader = if self.may_stay_down() { Ok(None) } else { self.find_leader().await };
            self.read_finally().await?;
            writers?;
            swaps?;
            leader?;
            unpoisoned(&self.state)
                .step_failure
                .take()
                .map_or(Ok(()), |why| Err(RunStop::Inconclusive(why)))
        };
        self.judge(self.watched(steps).await.err(), Some(check)).await
    }

    /// Returns when the last fault of the plan was healed.
    async fn inject_and_recover(&self) -> Result<Instant, RunStop> {
        self.settle().await?;
        log::debug!("injecting the faults");
        for phase in phases(self.plan) {
            self.run_phase(phase).await?;
        }
        self.clients.history.end_faults();
        let healed = Instant::now();
        log::debug!("waiting for the recovery");
        self.rejoin(self.plan).await?;
        self.clients.progress.send_modify(|progress| progress.has_swapped = false);
        self.quiet_round(None).await;
        if self.can_prove_members() {
            let mut affected = unpoisoned(&self.state).affected.clone();
            if self.plan.steps().is_empty() {
                affected.extend(0..self.vms.len());
            }
            log::debug!("proving that the members are back");
            self.prove_members(&affected).await?;
        }
        Ok(healed)
    }

    /// Whether a bare majority could not write after the recovery.
    pub(super) fn has_failed_proof(&self) -> bool {
        unpoisoned(&self.state).has_failed_proof
    }

    /// In a fork of the running cluster, it only connects to them.
    pub(super) async fn start_servers(&self) -> Result<()> {
        if let Some(saved) = self.saved {
            return self.resume(saved).await;
        }
        // A power cut must not take the programs and settings that the setup has copied.
        if self.can_be_saved()
            || self.plan.steps().iter().any(|step| step.fault.kind().cuts_power())
        {
            try_join_all(
                self.fork
                    .iter()
                    .map(async |vm| vm.command("sync").timeout(PREPARATION_TIMEOUT).run().await),
            )
            .await?;
        }
        try_join_all(self.fork.iter().map(|vm| self.act(vm, ServerAction::StartAfterBoot))).await?;
        unpoisoned(&self.state).started = Some(Instant::now());
        Ok(())
    }

    /// Ends the steps early if the history is full, or if a server has trouble, which `judge` then reports.
    pub(super) async fn watched(
        &self,
        steps: impl Future<Output = Result<(), RunStop>>,
    ) -> Result<(), RunStop> {
        tokio::select! {
            result = Box::pin(steps) => result,
            () = self.clients.servers.until_trouble() => Ok(()),
            true = self.clients.wait_for(Duration::MAX, ClientProgress::is_full) => Err(RunStop::inconclusive(
                SearchWarningKind::Unfinished,
                "the history reached its limit of a million operations or 30 million values read",
                "use a shorter plan, fewer clients or a longer --interval",
            )),
        }
    }
}
