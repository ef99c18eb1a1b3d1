//! One run of a fault test: it injects one plan into its own *fork*, a copy of the cluster restored from a snapshot,
//! and logs what happens.
//!
//! A run only appends to its history, and leaves the verdict to `judge`, a pure function of that history. The run
//! passes through these stages, whose files are named in backticks:
//!
//! 1. It reconnects to the servers of a `saved` cluster. Or it starts its own servers, and adds the `preload` data.
//! 2. `formation` waits until the cluster accepts writes and reads, and has a leader.
//! 3. Each `phase`, a group of overlapping faults, is injected and healed while the clients work. A phase may include
//!    the user's `steps`, commands such as a compaction. A *register*, a single value that each write replaces, also
//!    gets `quiet` rounds, in which only one client writes.
//! 4. `recovery` waits until the cluster works again, and `proof` checks that each affected member has rejoined it.
//! 5. The load stops, and `recovery` makes the *final reads* on all members, which show whether any data was lost.
//! 6. `restart` restarts the members that were killed, and repeats those reads to check what is on their disks.
//! 7. `end` adds the guests' health to the history, and calls the judge.
//!
//! The *load* is the clients' continuous stream of writes and reads. The *witness* checks that the guests notice each
//! fault. Within a run, a member is identified by its index in [`TestRun::vms`].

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

/// The limit for slow work that is not the system's own: flushing a guest's files, and starting its container.
const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);
/// A system that starts slowly gets this many times its start time to recover.
const START_TIME_FACTOR: u32 = 3;

/// Why a run stops before it has completed its stages.
pub(super) enum RunStop {
    /// Something that the judge must see, such as a timeout. [`TestRun::run_until_stopped`] adds it to the history.
    Event(RunEvent),
    /// A problem with the test itself or with the host.
    Error(Error),
}

impl RunStop {
    /// The run has timed out while it waited for the `awaited` state.
    fn stalled(awaited: AwaitedState, message: String) -> Self {
        Self::Event(RunEvent::Stalled { awaited, why: message })
    }
}

impl From<Error> for RunStop {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

#[derive(Default)]
struct RunState {
    /// When the run started its servers. It is `None` in a fork of running servers.
    servers_started_at: Option<Instant>,
    /// The member that was last found to be the only leader.
    leader: Option<usize>,
    /// The plan's faults that have begun so far, with members instead of roles.
    faults: Vec<PlannedFault>,
    /// The run has stopped before its servers had their time to recover.
    is_cut_short: bool,
}

pub(super) struct TestRun<'a> {
    test: &'a FaultTest,
    pub fork: &'a Cluster,
    profile: &'a SystemProfile,
    plan: &'a FaultPlan,
    /// The run whose cluster this one is a fork of, or `None` if this run starts its own servers.
    saved: Option<&'a SavedRun>,
    /// The members, which are the VMs of the fork that run servers and clients.
    pub vms: Vec<Vm>,
    pub clients: Clients<'a>,
    witness: Witness,
    /// How long a failover or a recovery may take: the test's recovery timeout, or more for a system that starts
    /// slowly.
    recovery_limit: Duration,
    /// Each fault has a quiet round before it ends. Two faults may end at once, but their rounds must take turns.
    quiet_round_lock: tokio::sync::Mutex<()>,
    state: Mutex<RunState>,
}

impl<'a> TestRun<'a> {
    /// Prepares a run on this fork. [`TestRun::start_servers`] must be called next.
    pub(super) fn new(
        test: &'a FaultTest,
        fork: &'a Cluster,
        profile: &'a SystemProfile,
        plan: &'a FaultPlan,
        saved: Option<&'a SavedRun>,
    ) -> Result<Self> {
        let vms = test.member_vms(fork)?;
        let history = match saved {
            Some(saved) => saved.history.fork(),
            None => History::new(),
        };

        let plan_contains = |kind| plan.steps().iter().any(|step| step.fault.kind() == kind);
        let rules = ServerRules {
            start: test.start.clone(),
            allowed_exits: test.allowed_exits.clone(),
            allowed_health: AllowedHealth::new(&test.settings.allowed)?,
            profiles: profile.servers.clone(),
            will_move_clocks: plan_contains(PlanKind::ClockJump),
            may_be_upgraded: plan_contains(PlanKind::Run),
        };
        let servers = Servers::new(fork, &vms, rules, &history);

        let are_guests_real = vms[0].has_capability(|can| can.guest);
        let pause_stops_clocks = profile.pause_stops_clocks == Some(true);
        let witness = Witness::new(&servers, history.clone(), are_guests_real, pause_stops_clocks);

        Ok(Self {
            test,
            fork,
            profile,
            plan,
            saved,
            vms,
            clients: Clients::new(test, servers, history, profile.leader),
            witness,
            recovery_limit: test.recovery_timeout.max(profile.start_time * START_TIME_FACTOR),
            quiet_round_lock: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// Starts an agent and the server in each VM. In a fork of running servers, it only reconnects to the agents.
    pub(super) async fn start_servers(&self) -> Result<()> {
        if let Some(saved) = self.saved {
            return self.resume(saved).await;
        }

        // The programs and settings that the setup has copied may still be in the page cache. A power cut must not
        // lose them, whether it is in this run's plan or in the plan of a later fork of this cluster.
        let cuts_power = self.plan.steps().iter().any(|step| step.fault.kind().cuts_power());
        if cuts_power || self.can_be_saved() {
            let sync = async |vm: Vm| vm.command("sync").timeout(PREPARATION_TIMEOUT).run().await;
            try_join_all(self.fork.iter().map(sync)).await?;
        }

        try_join_all(self.fork.iter().map(|vm| self.act(vm, ServerAction::StartAfterBoot))).await?;
        unpoisoned(&self.state).servers_started_at = Some(Instant::now());
        Ok(())
    }

    /// Runs all stages after the servers' start, and returns the verdict.
    ///
    /// A run with an empty plan serves as a control: it shows whether even a healthy cluster fails the *rejoin proof*,
    /// which isolates members until a write needs all of the remaining ones.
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

    /// Injects the faults under load, and then checks the recovered cluster without load.
    async fn inject_and_check(&self) -> Result<(), RunStop> {
        let healed_at = self.clients.with_load(Box::pin(self.inject_and_recover())).await?;

        // If any of the next three steps fails, the final reads may show why. So their errors wait until after the
        // reads.
        let writers_result = self.require_all_writers(healed_at).await;
        let cas_result = self.require_cas().await;
        // Finding the leader may write a value, and Jepsen's checkers expect the final reads to come last. No leader is
        // required if the test has corrupted enough files to excuse an outage.
        let leader_result = if self.may_stay_down() { Ok(None) } else { self.find_leader().await };

        let is_data_correct = self.run_final_reads().await?;
        writers_result?;
        cas_result?;
        leader_result?;

        // Wrong data has already failed the run, and a restart could cure the broken member and hide that.
        if is_data_correct {
            self.restart_and_read_again().await?;
        }
        Ok(())
    }

    /// Runs the stages that need load: the faults, the recovery and the rejoin proof. Returns the time at which the
    /// plan's last fault was healed.
    async fn inject_and_recover(&self) -> Result<Instant, RunStop> {
        self.settle().await?;
        log::debug!("injecting the faults");
        for phase in phases(self.plan) {
            self.run_phase(phase).await?;
        }
        self.clients.history.end_faults();
        let healed_at = Instant::now();

        log::debug!("waiting for the recovery");
        let faults = unpoisoned(&self.state).faults.clone();
        let has_restarted = faults.iter().any(|fault| fault.kind().restarts_server());
        self.await_members_back(has_restarted).await?;

        // A successful write does not end the test of the recovery. The majority may never have stopped working, and
        // many bugs only strike when the other members return. So the load continues until that has had time to happen.
        tokio::time::sleep(self.profile.fault_length() / 2).await;
        self.await_recovery().await?;

        // A register must accept a compare-and-set after the recovery, so earlier successes no longer count.
        self.clients.progress.send_modify(|progress| progress.has_cas_succeeded = false);
        self.quiet_round(None).await;

        // The control run has no faults, and applies the proof to every member.
        let affected: BTreeSet<usize> = if faults.is_empty() {
            (0..self.vms.len()).collect()
        } else {
            faults.iter().flat_map(|fault| self.member_indexes(fault)).collect()
        };
        self.prove_rejoined(&affected).await?;
        Ok(healed_at)
    }

    /// Runs `stages` until they end, a server has trouble, or the history is full. The reason for an early stop ends up
    /// in the history, so the result is only an error for a [`RunStop::Error`].
    pub(super) async fn run_until_stopped(
        &self,
        stages: impl Future<Output = Result<(), RunStop>>,
    ) -> Result<()> {
        let outcome = tokio::select! {
            outcome = Box::pin(stages) => outcome,
            // `Servers` has already logged the trouble.
            () = self.clients.servers.wait_for_trouble() => Ok(()),
            true = self.clients.wait_for(Duration::MAX, ClientProgress::is_full) => {
                Err(RunStop::Event(RunEvent::HistoryFull))
            }
        };
        let event = match outcome {
            Ok(()) => return Ok(()),
            Err(RunStop::Event(event)) => event,
            Err(RunStop::Error(error)) => return Err(error),
        };

        // After one of these two timeouts, the servers have had their full time to come back, so `finish` may expect
        // all of their programs to be running.
        let has_waited_for_recovery = matches!(
            event,
            RunEvent::Stalled {
                awaited: AwaitedState::Recovery | AwaitedState::BareMajorityWrite,
                ..
            }
        );
        unpoisoned(&self.state).is_cut_short = !has_waited_for_recovery;
        self.log_event(event);
        Ok(())
    }

    /// Applies an action, such as a kill or a restart, to the server in this VM.
    pub(super) async fn act(&self, vm: Vm, action: ServerAction) -> Result<()> {
        if matches!(action, ServerAction::Restart | ServerAction::StartAfterBoot) {
            self.clients.note_server_start();
        }
        self.clients.servers.act(vm, action).await
    }

    /// Returns the members' labels, in the order of their indexes.
    pub(super) fn labels(&self) -> Vec<String> {
        self.vms.iter().map(|vm| vm.label().to_owned()).collect()
    }

    /// Returns the indexes of the members that a fault involves. VMs without a server are left out.
    fn member_indexes(&self, fault: &PlannedFault) -> BTreeSet<usize> {
        let labels = fault.members();
        (0..self.vms.len()).filter(|member| labels.contains(&self.vms[*member].label())).collect()
    }

    fn log_event(&self, event: RunEvent) {
        self.clients.history.log_event(event);
    }
}
