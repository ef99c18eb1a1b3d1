//! One run of a fault test, on a fork of its own. It only appends to its log, and leaves the verdict to the judge.
//!
//! The servers are `saved` ones, or they start and get their `preload`. `formation` waits until they work. Each `phase` of the
//! plan is injected under load, with the user's `steps` and the `quiet` rounds that a register needs. Then come the `recovery`,
//! the `proof` that each member is back, and the `restart` that shows what is on the disks. `end` completes the log.

mod end;
mod formation;
mod phase;
mod preload;
mod proof;
mod quiet;
mod recovery;
mod restart;
mod saved;
mod steps;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

pub(super) use self::saved::SavedRun;
use super::FaultTest;
use super::clients::{ClientProgress, Clients};
use super::phases::phases;
use super::profile::SystemProfile;
use super::witness::Witness;
use crate::api::cluster::{Cluster, FaultPlan, PlanKind, PlanServers, PlannedFault, ServerAction};
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::testing::search::forks::SearchCallback;
use crate::testing::search::history::{AwaitedState, History, RunEvent};
use crate::testing::search::run_result::RunResult;
use crate::testing::search::servers::{ServerRules, Servers};

const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);

/// Why a run cannot go on.
pub(super) enum RunStop {
    /// [`TestRun::run_until_stopped`] adds this to the log.
    Event(RunEvent),
    Error(Error),
}

impl RunStop {
    fn stalled(awaited: AwaitedState, why: String) -> Self {
        Self::Event(RunEvent::Stalled { awaited, why })
    }
}

impl From<Error> for RunStop {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

#[derive(Default)]
struct RunState {
    /// When the servers were started, unless they were forked.
    started: Option<Instant>,
    leader: Option<usize>,
    /// The plan's faults so far, with members instead of roles.
    faults: Vec<PlannedFault>,
    /// The run has stopped before its servers had their time to recover.
    is_cut_short: bool,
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
    recovery_limit: Duration,
    /// Two faults may end at once, but only one quiet round can run.
    quiet_round_lock: tokio::sync::Mutex<()>,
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
        let vms = test.member_vms(fork)?;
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
            recovery_limit: test.recovery_timeout.max(profile.start_time * 3),
            quiet_round_lock: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// With an empty plan, this is the control of the proof: it shows whether a healthy cluster passes that.
    pub(super) async fn run_plan(&self, check: SearchCallback<'_>) -> Result<RunResult> {
        let stages = async {
            log::debug!("waiting until the cluster works");
            self.prepare().await?;
            self.witness
                .with_sampling(&self.clients.servers, Box::pin(self.inject_and_check()))
                .await
        };
        let outcome = self.run_until_stopped(stages).await;
        self.finish(outcome, Some(check)).await
    }

    async fn inject_and_check(&self) -> Result<(), RunStop> {
        let healed = self.clients.with_load(Box::pin(self.inject_and_recover())).await?;
        // The final reads may show why one of these fails, so they run in any case.
        let writers = self.require_all_writers(healed).await;
        let swaps = self.require_cas().await;
        // Finding the leader may write, and Jepsen's checkers expect the final reads to come last.
        let leader = if self.may_stay_down() { Ok(None) } else { self.find_leader().await };
        let is_data_correct = self.run_final_reads().await?;
        writers.and(swaps).and(leader)?;
        if is_data_correct {
            self.restart_and_read_again().await?;
        }
        Ok(())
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
        let faults = unpoisoned(&self.state).faults.clone();
        self.await_members_back(faults.iter().any(|fault| fault.kind().restarts_server())).await?;
        // The majority may never have stopped, and many bugs only strike when the other members return. So the clients keep
        // working until that has had time to happen.
        tokio::time::sleep(self.profile.fault_length() / 2).await;
        self.await_recovery().await?;
        self.clients.progress.send_modify(|progress| progress.has_cas_succeeded = false);
        self.quiet_round(None).await;
        let mut affected: BTreeSet<_> =
            faults.iter().flat_map(|it| self.member_indexes(it)).collect();
        if faults.is_empty() {
            affected.extend(0..self.vms.len());
        }
        self.prove_rejoined(&affected).await?;
        Ok(healed)
    }

    pub(super) fn labels(&self) -> Vec<String> {
        self.vms.iter().map(|vm| vm.label().to_owned()).collect()
    }

    /// The places of the fault's VMs among the members.
    fn member_indexes(&self, fault: &PlannedFault) -> BTreeSet<usize> {
        let labels = fault.members();
        (0..self.vms.len()).filter(|member| labels.contains(&self.vms[*member].label())).collect()
    }

    fn log_event(&self, event: RunEvent) {
        self.clients.history.log_event(event);
    }

    pub(super) async fn act(&self, vm: Vm, action: ServerAction) -> Result<()> {
        if matches!(action, ServerAction::Restart | ServerAction::StartAfterBoot) {
            self.clients.note_server_start();
        }
        self.clients.servers.act(vm, action).await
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
            let sync = async |vm: Vm| vm.command("sync").timeout(PREPARATION_TIMEOUT).run().await;
            try_join_all(self.fork.iter().map(sync)).await?;
        }
        try_join_all(self.fork.iter().map(|vm| self.act(vm, ServerAction::StartAfterBoot))).await?;
        unpoisoned(&self.state).started = Some(Instant::now());
        Ok(())
    }

    /// Logs why the stages have stopped. They also end if the history is full, or if a server has trouble.
    pub(super) async fn run_until_stopped(
        &self,
        stages: impl Future<Output = Result<(), RunStop>>,
    ) -> Result<()> {
        let outcome = tokio::select! {
            outcome = Box::pin(stages) => outcome,
            () = self.clients.servers.wait_for_trouble() => Ok(()),
            true = self.clients.wait_for(Duration::MAX, ClientProgress::is_full) => Err(RunStop::Event(RunEvent::HistoryFull)),
        };
        let event = match outcome {
            Ok(()) => return Ok(()),
            Err(RunStop::Event(event)) => event,
            Err(RunStop::Error(error)) => return Err(error),
        };
        let has_waited = matches!(
            event,
            RunEvent::Stalled {
                awaited: AwaitedState::Recovery | AwaitedState::BareMajorityWrite,
                ..
            }
        );
        unpoisoned(&self.state).is_cut_short = !has_waited;
        self.log_event(event);
        Ok(())
    }
}
