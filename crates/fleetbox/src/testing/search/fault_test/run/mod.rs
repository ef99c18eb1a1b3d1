//! One run of a fault test: start the servers, inject the faults under load, wait for the recovery, and judge.

mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::FaultTest;
use super::baseline::SystemProfile;
use super::clients::{ClientCommand, ClientProgress, Clients, RETRY_INTERVAL};
use super::phases::{PlanPhase, missed_overlap, phases, spares_a_majority};
use crate::api::cluster::{
    Cluster, FaultPlan, PlanEvent, PlanServers, PlanStep, PlannedFault, ServerAction,
};
use crate::api::vm::Vm;
use crate::api::vm::damage::{DamagedFile, PreparedDamage};
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::guest::cluster::KEEP_NEIGHBOURS;
use crate::testing::search::check::set;
use crate::testing::search::explore::RunResult;
use crate::testing::search::forks::SearchPart;
use crate::testing::search::report::{
    ACKNOWLEDGEMENTS_MIN, Anomaly, RunFailure, SearchWarning, SearchWarningKind,
};
use crate::testing::search::servers::Servers;
use crate::testing::trial::failure_of;

const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);

/// Why a run ends early.
pub(super) enum RunStop {
    Failed(RunFailure),
    Inconclusive(SearchWarning),
    Error(Error),
}

impl RunStop {
    fn inconclusive(kind: SearchWarningKind, message: impl Into<String>, hint: &str) -> Self {
        Self::Inconclusive(SearchWarning::new(kind, message, hint))
    }
}

impl From<Error> for RunStop {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

#[derive(Default)]
struct RunState {
    leader: Option<usize>,
    leader_changes: usize,
    /// Whether writes must succeed during the current phase.
    needs_progress: bool,
    latest_fault: Option<Instant>,
    unavailable: Option<RunFailure>,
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
    fork: &'a Cluster,
    profile: &'a SystemProfile,
    pub vms: Vec<Vm>,
    pub clients: Clients<'a>,
    /// How long a failover or a recovery may take.
    patience: Duration,
    state: Mutex<RunState>,
}

impl<'a> TestRun<'a> {
    pub(super) fn new(
        test: &'a FaultTest,
        fork: &'a Cluster,
        profile: &'a SystemProfile,
    ) -> Result<Self> {
        let vms = test.members_of(fork)?;
        let clients = Clients::new(test, Servers::new(fork, &vms, &test.start, &profile.shapes));
        let patience = test.recovery_timeout.max(profile.start_time * 3);
        Ok(Self { test, fork, profile, vms, clients, patience, state: Mutex::default() })
    }

    pub(super) async fn run_plan(
        &self,
        plan: &FaultPlan,
        check: SearchPart<'_>,
    ) -> Result<RunResult> {
        // A power cut must not take the programs and settings that the setup has copied.
        if plan.steps().iter().any(|step| step.fault.kind().cuts_power()) {
            try_join_all(
                self.fork
                    .iter()
                    .map(async |vm| vm.command("sync").timeout(PREPARATION_TIMEOUT).run().await),
            )
            .await?;
        }
        self.start_servers().await?;
        let under_load = async {
            self.form().await?;
            for phase in phases(plan) {
                self.run_phase(phase).await?;
            }
            self.clients.history.end_faults();
            self.rejoin(plan).await
        };
        let steps = async {
            self.clients.during(Box::pin(under_load)).await?;
            self.read_finally().await?;
            if !self.may_stay_down() {
                self.find_leader().await?;
            }
            Ok(())
        };
        self.judge(self.watched(steps).await.err(), check).await
    }

    pub(super) async fn start_servers(&self) -> Result<()> {
        try_join_all(self.vms.iter().map(|vm| self.act(vm.clone(), ServerAction::StartAfterBoot)))
            .await
            .map(drop)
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

    /// Waits until the new cluster works.
    pub(super) async fn form(&self) -> Result<(), RunStop> {
        let not_working = |why| {
            let hint =
                "try the commands in a VM; if the system is only slow, raise --recovery-timeout";
            RunStop::inconclusive(SearchWarningKind::FewOperations, why, hint)
        };
        let limit = self.patience * 2;
        if !self
            .clients
            .wait_for(limit, |progress| progress.acknowledged >= ACKNOWLEDGEMENTS_MIN)
            .await
        {
            let count = self.clients.progress.borrow().acknowledged;
            let errors = self.clients.errors(ClientCommand::Write);
            return Err(not_working(format!(
                "{count} writes were acknowledged in the first {} s{errors}",
                limit.as_secs()
            )));
        }
        self.read_round(Instant::now() + self.patience).await.map_err(not_working)?;
        if let Some(timeout) = self.profile.operation_timeout {
            self.clients.timeout.send_replace(timeout);
        }
        self.find_leader().await.map(drop)
    }

    /// Reads on all members, until each that should answer has done so. Returns the index of the first of these reads.
    async fn read_round(&self, deadline: Instant) -> Result<usize, String> {
        let members = &self.clients.servers.members;
        let must_answer = |member: &usize| {
            self.profile.all_answer_reads && !members[*member].is_damaged() && !self.may_stay_down()
        };
        let first = self.clients.history.log().operations.len();
        let mut readers = BTreeSet::new();
        loop {
            readers.extend(self.clients.probe(ClientCommand::Read).await);
            let mut needed = (0..members.len()).filter(must_answer);
            if !readers.is_empty() && needed.all(|member| readers.contains(&member)) {
                return Ok(first);
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "reads still fail after {} s{}",
                    self.patience.as_secs(),
                    self.clients.errors(ClientCommand::Read)
                ));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn find_leader(&self) -> Result<Option<usize>, RunStop> {
        let Some(command) = self.profile.leader else { return Ok(None) };
        let deadline = Instant::now() + self.patience;
        loop {
            let leaders = self.clients.probe(command).await;
            if let [leader] = leaders[..] {
                let mut state = unpoisoned(&self.state);
                let previous = state.leader.replace(leader);
                state.leader_changes +=
                    usize::from(previous.is_some_and(|previous| previous != leader));
                return Ok(Some(leader));
            }
            if Instant::now() >= deadline {
                let labels: Vec<_> =
                    leaders.iter().map(|leader| self.vms[*leader].label()).collect();
                let message = if labels.is_empty() {
                    format!("no member is the leader{}", self.clients.errors(command))
                } else {
                    format!("several members claim to be the leader: {}", labels.join(", "))
                };
                let hint = "--leader must exit with 0 on exactly one member of a healthy cluster";
                return Err(RunStop::inconclusive(
                    SearchWarningKind::NoSingleLeader,
                    message,
                    hint,
                ));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn run_phase(&self, mut phase: PlanPhase) -> Result<(), RunStop> {
        phase.include_gap_before_damage();
        sleep(phase.gap).await;
        let has_had_faults = unpoisoned(&self.state).latest_fault.is_some();
        if phase.steps.iter().any(PlanStep::has_roles) && (has_had_faults || !phase.gap.is_zero()) {
            self.recover().await?;
            self.find_leader().await?;
        }
        let on_event = |event: &PlanEvent| {
            self.clients.history.fault(event);
            if matches!(event, PlanEvent::Began { .. }) {
                unpoisoned(&self.state).latest_fault = Some(Instant::now());
            }
        };
        let mut late = None;
        let faults = async {
            let members = &self.profile.members;
            let plan = phase.resolved(members, unpoisoned(&self.state).leader.unwrap_or(0))?;
            unpoisoned(&self.state).needs_progress = self.profile.needs_majority_progress
                && self.damaged_members().is_empty()
                && spares_a_majority(&plan, members);
            self.prepare_cuts(&plan).await?;
            late = missed_overlap(&self.fork.run_plan_for(&plan, &on_event, Some(self)).await?);
            Ok(())
        };
        if let Some(why) = failure_of(faults).await? {
            let message = format!("a fault could not be injected or healed: {why}");
            return Err(RunStop::inconclusive(
                SearchWarningKind::FaultNotApplied,
                message,
                "fix the cause, or leave out this plan",
            ));
        }
        late.map_or(Ok(()), |why| {
            Err(RunStop::inconclusive(
                SearchWarningKind::LateFault,
                why,
                "use longer faults, or a host that is less busy",
            ))
        })
    }

    async fn prepare_cuts(&self, plan: &FaultPlan) -> Result<()> {
        let mut unheard = BTreeMap::<_, Vec<_>>::new();
        for step in plan.steps() {
            if let PlannedFault::Cut { from, to } = &step.fault {
                unheard.entry(to).or_default().push(self.fork.vm(from)?.address().to_string());
            }
        }
        for (member, addresses) in unheard {
            let mut command = self.fork.vm(member)?.script(KEEP_NEIGHBOURS);
            command.args(addresses).sudo().timeout(PREPARATION_TIMEOUT).run().await?;
        }
        Ok(())
    }

    fn damaged_members(&self) -> Vec<&str> {
        let members = self.clients.servers.members.iter();
        members.filter(|member| member.is_damaged()).map(|member| &*member.label).collect()
    }

    /// Damaged members may refuse to start. The others only have to carry on if they are a majority that can fail over.
    fn may_stay_down(&self) -> bool {
        let damaged = self.damaged_members().len();
        damaged > 0 && (!self.profile.needs_majority_progress || damaged * 2 >= self.vms.len())
    }

    fn unreadable(&self, why: String) -> RunStop {
        if self.may_stay_down() {
            let message = format!("the data cannot be checked without the damaged members: {why}");
            let hint = "let --read work on a follower, or damage only followers with --plan";
            return RunStop::inconclusive(SearchWarningKind::NoRecovery, message, hint);
        }
        RunStop::Failed(RunFailure::new(Anomaly::NoRecovery, why))
    }

    async fn recover(&self) -> Result<(), RunStop> {
        let healed = Instant::now();
        let may_stay_down = self.may_stay_down();
        let limit = if may_stay_down { self.profile.fault_length() } else { self.patience };
        if self.clients.wait_for(limit, |progress| progress.has_write_since(healed)).await
            || may_stay_down
        {
            return Ok(());
        }
        Err(RunStop::Failed(self.no_writes(Anomaly::NoRecovery, "after the faults were healed")))
    }

    /// The majority may never have stopped, and many bugs only strike when the other members return. So the clients keep
    /// working until that has had time to happen.
    async fn rejoin(&self, plan: &FaultPlan) -> Result<(), RunStop> {
        self.recover().await?;
        let restarts = |step: &PlanStep| step.fault.kind().restarts_server();
        if self.profile.all_answer_reads {
            // On a busy host, the load alone can make a member's reads time out. The final reads decide, without load.
            drop(self.read_round(Instant::now() + self.patience).await);
        } else if plan.steps().iter().any(restarts) {
            // Nothing shows when a follower that refuses reads is back.
            sleep(self.profile.start_time).await;
        }
        sleep(self.profile.fault_length() / 2).await;
        self.recover().await
    }

    fn no_writes(&self, kind: Anomaly, when: &str) -> RunFailure {
        let errors = self.clients.errors(ClientCommand::Write);
        RunFailure::new(
            kind,
            format!("no write was acknowledged for {} s {when}{errors}", self.patience.as_secs()),
        )
    }

    pub(super) async fn read_finally(&self) -> Result<(), RunStop> {
        let deadline = Instant::now() + self.patience;
        let rules = self.test.rules;
        let mut has_waited = false;
        loop {
            let began = Instant::now();
            let first =
                self.read_round(began + self.patience).await.map_err(|why| self.unreadable(why))?;
            let is_catching_up = rules.allows_stale
                && began < deadline
                && set::check(&self.clients.history.log(), first, rules)
                    .is_err_and(|failure| failure.kind == Anomaly::Lost);
            if !is_catching_up {
                unpoisoned(&self.state).final_from = Some(first);
                return Ok(());
            }
            if !std::mem::replace(&mut has_waited, true) {
                self.test.settings.progress.say(&format!(
                    "values are missing; the members have {} s to catch up",
                    self.patience.as_secs()
                ));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Prolongs a fault until the majority has made progress under it. One failover can take much longer than the
    /// measured one, so the planned length alone would neither test it nor justify a finding.
    async fn hold_fault(&self, length: Duration) {
        let planned_end = Instant::now();
        let since = {
            let state = unpoisoned(&self.state);
            if !state.needs_progress || state.unavailable.is_some() {
                return;
            }
            // A doomed leader may still acknowledge writes early in the fault.
            state.latest_fault.unwrap_or(planned_end).max(planned_end - length / 2)
        };
        if self.clients.wait_for(self.patience, |progress| progress.has_write_since(since)).await {
            // The old leader needs a chance to contradict a new one that has only just appeared.
            sleep(planned_end.elapsed().min(length / 2)).await;
        } else {
            unpoisoned(&self.state).unavailable =
                Some(self.no_writes(Anomaly::Unavailable, "although a majority could communicate"));
        }
    }
}

impl PlanServers for TestRun<'_> {
    fn act(&self, vm: Vm, action: ServerAction) -> BoxFuture<'_, Result<()>> {
        self.clients.servers.act(vm, action)
    }

    /// Most servers only read their files when they start.
    fn before_damage<'a>(
        &'a self,
        vm: Vm,
        damage: &'a mut PreparedDamage,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            self.act(vm, ServerAction::Kill).await?;
            damage.prefer_test_values().await
        })
    }

    fn after_damage(&self, vm: Vm, file: &DamagedFile) -> BoxFuture<'_, Result<()>> {
        if let Some(member) = self.clients.servers.member(vm.label()) {
            member.note_damage(&file.to_string());
        }
        let description = format!("on {}, the test had {file}", vm.label());
        unpoisoned(&self.state).damage.push(AppliedDamage { path: file.path.clone(), description });
        self.act(vm, ServerAction::Restart)
    }

    fn next_acknowledgement(&self) -> BoxFuture<'_, ()> {
        let since = Instant::now();
        Box::pin(async move {
            self.clients.wait_for(Duration::MAX, |progress| progress.has_write_since(since)).await;
        })
    }

    fn before_heal(&self, step: &PlanStep) -> BoxFuture<'_, ()> {
        Box::pin(self.hold_fault(step.length))
    }
}
