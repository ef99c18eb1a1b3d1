//! Injects the faults of one phase, and keeps each in force until its end condition holds and it has been tested.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::steps::FailedStep;
use super::{RunStop, TestRun};
use crate::api::cluster::{
    ClockMover, EndCondition, FaultPlan, PlanEvent, PlanKind, PlanServers, PlanStep, PlannedFault,
    ServerAction,
};
use crate::api::vm::Vm;
use crate::api::vm::damage::{DamagedFile, PreparedDamage};
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::fault_test::clients::{
    ClientHold, ClientProgress, RETRY_INTERVAL, wake,
};
use crate::testing::search::fault_test::phases::{
    PlanPhase, find_missed_overlap, is_cut_off, leaves_healthy_majority,
};
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::trial::failure_of;

/// An end condition without a limit of its own may take this many times as long as a recovery.
const END_CONDITION_LIMIT_FACTOR: u32 = 5;

struct PhaseRun<'a> {
    run: &'a TestRun<'a>,
    /// Whether writes must succeed during the phase.
    needs_progress: bool,
    state: Mutex<PhaseState>,
}

#[derive(Default)]
struct PhaseState {
    /// In the order in which they began.
    begun: Vec<BegunFault>,
    failed_steps: Vec<FailedStep>,
    /// For each VM that is about to wake up, the hold on the other members' clients.
    wake_holds: BTreeMap<usize, ClientHold>,
}

#[derive(Clone)]
struct BegunFault {
    step: PlanStep,
    at: Instant,
    /// The index of the first operation that began during the fault.
    first_operation: usize,
    is_healed: bool,
}

impl TestRun<'_> {
    pub(super) async fn run_phase(&self, mut phase: PlanPhase) -> Result<(), RunStop> {
        phase.include_gap_before_damage();
        let has_had_faults = !unpoisoned(&self.state).faults.is_empty();
        let is_only = |kind| phase.steps.iter().all(|step| step.fault.kind() == kind);
        let has_only_kills = is_only(PlanKind::Kill);
        let has_real_fault = !is_only(PlanKind::Run);
        let has_user_step = phase.steps.iter().any(|step| step.fault.kind() == PlanKind::Run);
        if has_had_faults && has_only_kills {
            self.await_processes().await;
        }
        sleep(phase.gap).await;
        if phase.steps.iter().any(PlanStep::has_roles) && (has_had_faults || !phase.gap.is_zero()) {
            self.await_recovery().await?;
            self.find_leader().await?;
        }
        // A kill may be aimed at a recovery, and its evidence needs no earlier sample.
        self.witness.begin_phase(!has_only_kills).await;

        let mut late = None;
        let mut failed_steps = Vec::new();
        let faults = async {
            let plan = self.resolve(phase)?;
            let needs_progress = self.profile.needs_majority_progress
                && self.damaged_members().is_empty()
                && leaves_healthy_majority(&plan, &self.labels());
            let phase = PhaseRun { run: self, needs_progress, state: Mutex::default() };
            self.fork.prepare_cuts(&plan).await?;
            let on_event = |event: &PlanEvent| phase.on_event(event);
            late =
                find_missed_overlap(&self.fork.run_plan_for(&plan, &on_event, Some(&phase)).await?);
            failed_steps.append(&mut unpoisoned(&phase.state).failed_steps);
            Ok(())
        };
        if let Some(why) = failure_of(faults).await? {
            return Err(RunStop::Event(RunEvent::NotInjected(why)));
        }
        self.witness.log_effects().await;
        self.await_containers().await;
        self.repeat_failed_steps(failed_steps, has_real_fault).await?;
        if has_user_step {
            self.require_progress_after_step().await?;
        }
        late.map_or(Ok(()), |why| Err(RunStop::Event(RunEvent::Late(why))))
    }

    /// A plan may use roles and the names of VMs, but the witness and the page know each VM by its label.
    fn resolve(&self, mut phase: PlanPhase) -> Result<FaultPlan> {
        for name in phase.steps.iter_mut().flat_map(|step| step.fault.members_mut()) {
            if let Ok(vm) = self.fork.vm(&*name) {
                vm.label().clone_into(name);
            }
        }
        phase.resolve_roles(&self.labels(), unpoisoned(&self.state).leader.unwrap_or(0))
    }
}

impl PhaseRun<'_> {
    fn on_event(&self, event: &PlanEvent) {
        let run = self.run;
        let (PlanEvent::Began { step, .. } | PlanEvent::Healed { step, .. }) = event;
        let has_begun = matches!(event, PlanEvent::Began { .. });
        let begun = &mut unpoisoned(&self.state).begun;
        if has_begun {
            run.witness.began(step, None);
            unpoisoned(&run.state).faults.push(step.fault.clone());
            let first_operation = run.clients.history.log().operations.len();
            let at = Instant::now();
            begun.push(BegunFault { step: step.clone(), at, first_operation, is_healed: false });
        } else {
            run.witness.healed(step);
            for fault in begun.iter_mut().filter(|it| it.step == *step && !it.is_healed) {
                fault.is_healed = true;
                self.log_lag(fault);
            }
        }
        for member in run.member_indexes(&step.fault) {
            self.notify_member(member, step.fault.kind(), has_begun);
        }
    }

    /// Tells a member's clients and its agent that a fault of this kind has begun or ended there.
    fn notify_member(&self, member: usize, kind: PlanKind, is_active: bool) {
        let clients = &self.run.clients;
        clients.progress.send_modify(|progress| {
            let member = &mut progress.members[member];
            if is_active && kind.restarts_server() {
                member.interrupted_at = Some(Instant::now());
            }
            if kind == PlanKind::Pause {
                member.is_paused = is_active;
            }
        });
        if matches!(kind, PlanKind::Pause | PlanKind::PauseProcess | PlanKind::SlowFlush)
            && let Some(agent) = clients.servers.members[member].agent()
        {
            agent.notify(&MemberRequest::NoteStall { is_stalled: is_active });
        }
    }

    /// Returns when the fault may be healed.
    async fn prolong_fault(&self, step: &PlanStep) {
        let run = self.run;
        let begun = unpoisoned(&self.state).begun.iter().find(|it| it.step == *step).cloned();
        let begun = begun.expect("a fault begins before it ends");
        self.await_majority_write(step.length).await;
        self.await_writes(&begun).await;
        run.witness.outlast_earlier_faults(step).await;
        run.witness.await_evidence(step).await;
        run.quiet_round(Some(&step.fault)).await;
        self.read_large_set(step).await;
        let kind = step.fault.kind();
        if matches!(kind, PlanKind::Pause | PlanKind::PauseProcess) {
            // The operations that are already waiting began before the failover, so they may return old values.
            for member in run.member_indexes(&step.fault) {
                if kind == PlanKind::Pause {
                    let others = wake::prepare_wake(&run.clients, member).await;
                    unpoisoned(&self.state).wake_holds.insert(member, others);
                }
                run.clients.extra_reads[member].notify_one();
            }
        }
        self.log_unmet_condition(&begun);
        if let Some(EndCondition::Writes { slows_clients: true, .. }) = step.until {
            run.clients.progress.send_modify(|progress| progress.is_slowed = true);
        }
        run.witness.ending(step);
    }

    /// One failover can take much longer than the measured one, so the planned length alone would neither test it nor
    /// justify a finding.
    async fn await_majority_write(&self, length: Duration) {
        let TestRun { clients, recovery_limit, .. } = self.run;
        if !self.needs_progress || clients.history.log().has_stalled(AwaitedState::MajorityWrite) {
            return;
        }
        let planned_end = Instant::now();
        let latest_fault = unpoisoned(&self.state).begun.last().map_or(planned_end, |it| it.at);
        // A doomed leader may still acknowledge writes early in the fault.
        let since = latest_fault.max(planned_end - length / 2);
        // What a member acknowledges by itself shows nothing about the majority, and would end the fault before a failover.
        let connected = self.connected_members();
        let has_majority_write = |progress: &ClientProgress| {
            connected.iter().any(|member| progress.members[*member].last_write_began >= Some(since))
        };
        if clients.wait_for(*recovery_limit, has_majority_write).await {
            // The old leader needs a chance to contradict a new one that has only just appeared.
            sleep(planned_end.elapsed().min(length / 2)).await;
        } else {
            let mut when = "although a majority could communicate".to_owned();
            if clients.progress.borrow().has_write_since(since) {
                when += ", except by a member outside it";
            }
            let why = self.run.no_writes_message(&when);
            self.run.log_event(RunEvent::Stalled { awaited: AwaitedState::MajorityWrite, why });
        }
    }

    /// The indexes of the members that can reach a majority despite the current faults.
    fn connected_members(&self) -> Vec<usize> {
        let begun = &unpoisoned(&self.state).begun;
        let active = begun.iter().filter(|it| !it.is_healed);
        let faults: Vec<_> = active.map(|it| it.step.fault.clone()).collect();
        let labels = self.run.labels();
        (0..labels.len()).filter(|member| !is_cut_off(&labels[*member], &faults, &labels)).collect()
    }

    /// What an isolated member acknowledges by itself is not missed by it.
    fn writes_during(&self, fault: &BegunFault) -> usize {
        let isolated = match &fault.step.fault {
            PlannedFault::Isolate { vm } if self.run.vms.len() > 1 => Some(vm.as_str()),
            _ => None,
        };
        let log = self.run.clients.history.log();
        let during = log.operations[fault.first_operation..].iter();
        during.filter(|it| it.is_acknowledged_write() && it.member.as_deref() != isolated).count()
    }

    /// Waits for the writes of the fault's end condition. It gives up early if there are no writes at all.
    async fn await_writes(&self, fault: &BegunFault) {
        let Some(EndCondition::Writes { count, at_most, .. }) = fault.step.until else { return };
        let TestRun { clients, recovery_limit, .. } = self.run;
        let limit =
            at_most.unwrap_or(fault.step.length + *recovery_limit * END_CONDITION_LIMIT_FACTOR);
        while self.writes_during(fault) < count {
            let wait = limit.saturating_sub(fault.at.elapsed()).min(*recovery_limit);
            if wait.is_zero() || !clients.await_write(wait).await {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// This comes after the healing, because a member also misses the writes during its boot.
    fn log_lag(&self, begun: &BegunFault) {
        let run = self.run;
        let fault = &begun.step.fault;
        let keeps_away =
            matches!(fault.kind(), PlanKind::Kill | PlanKind::PowerCut | PlanKind::Isolate);
        if keeps_away && run.vms.len() > 1 && !run.member_indexes(fault).is_empty() {
            run.log_event(RunEvent::Lag(self.writes_during(begun)));
        }
    }

    fn log_unmet_condition(&self, begun: &BegunFault) {
        let run = self.run;
        let fault = &begun.step.fault;
        let writes = self.writes_during(begun);
        if let Some(EndCondition::Writes { count: wanted, at_most, .. }) = begun.step.until
            && writes < wanted
        {
            let is_required = at_most.is_none();
            run.log_event(RunEvent::TooFewWrites {
                fault: fault.to_string(),
                writes,
                wanted,
                is_required,
            });
        }
    }

    /// The readers of a large set may pause for longer than a fault lasts, and would miss the stale reads that it causes.
    async fn read_large_set(&self, step: &PlanStep) {
        let clients = &self.run.clients;
        let set = clients.progress.borrow().set;
        let usual_length = self.run.profile.fault_length();
        if set.read_pause() > usual_length / 4 && step.length >= usual_length / 2 {
            clients.extra_reads.iter().for_each(Notify::notify_one);
            sleep(set.read_time * 2).await;
        }
    }
}

impl PlanServers for PhaseRun<'_> {
    fn act(&self, vm: Vm, action: ServerAction) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.run.act(vm, action))
    }

    fn clock_of(&self, vm: &Vm) -> Option<Arc<dyn ClockMover>> {
        Some(self.run.clients.servers.member(vm.label())?.agent()?)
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
        if let Some(member) = self.run.clients.servers.member(vm.label()) {
            let mut state = member.state();
            state.is_damaged = true;
            state.add_note(&file.to_string());
        }
        self.run.witness.saw_damage(vm.label());
        let description = format!("on {}, the test had {file}", vm.label());
        self.run.log_event(RunEvent::Damaged { path: file.path.clone(), description });
        self.act(vm, ServerAction::Restart)
    }

    /// The command may be the compaction that a lagging follower is to miss, so it comes after the writes that cause the lag.
    fn run_command<'a>(&'a self, vm: &'a str, name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let begun = unpoisoned(&self.state).begun.clone();
            for fault in begun.iter().filter(|it| !it.is_healed) {
                self.await_writes(fault).await;
            }
            if let Err(why) = self.run.try_step(vm, name).await {
                let failed = FailedStep { vm: vm.to_owned(), name: name.to_owned(), why };
                unpoisoned(&self.state).failed_steps.push(failed);
            }
        })
    }

    fn next_acknowledgement(&self) -> BoxFuture<'_, ()> {
        let since = Instant::now();
        Box::pin(async move {
            self.run.clients.wait_for(Duration::MAX, |it| it.has_write_since(since)).await;
        })
    }

    /// Setting the clock is quicker than starting a client, and would end a lease before any read has tested it.
    fn after_pause<'a>(&'a self, step: &'a PlanStep) -> BoxFuture<'a, ()> {
        Box::pin(async {
            for member in self.run.member_indexes(&step.fault) {
                let others = unpoisoned(&self.state).wake_holds.remove(&member);
                let leases = wake::await_first_read(&self.run.clients, member, others).await;
                if self.run.profile.pause_stops_clocks == Some(true) {
                    self.run.log_event(RunEvent::NotTested(leases));
                }
            }
        })
    }

    fn before_heal<'a>(&'a self, step: &'a PlanStep) -> BoxFuture<'a, ()> {
        Box::pin(self.prolong_fault(step))
    }
}
