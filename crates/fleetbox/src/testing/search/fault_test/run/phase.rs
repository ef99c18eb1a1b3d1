//! Injects and heals the faults of one *phase*, which is a group of overlapping faults in the plan.
//!
//! The cluster's plan runner (`api/cluster/fault_plan/run.rs`) does the injecting, and calls back into [`PhaseRun`]
//! through the [`PlanServers`] trait. Those hooks control the servers, record each fault, and *prolong* it: a fault's
//! planned duration is only a minimum. It stays active until it has been tested, for example until the majority has
//! accepted a write and the guests have noticed the fault.
//!
//! The *witness* samples the guests to confirm each fault's effect. The *recovery limit* is how long a failover or a
//! recovery may take. To *damage* a member is to corrupt one of its server's files.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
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

/// An end condition without `--at-most` may prolong its fault by this many times the run's recovery limit.
const END_CONDITION_LIMIT_FACTOR: u32 = 5;

/// The plan runner's hooks for one phase. They run concurrently, with one future for each fault.
struct PhaseRun<'a> {
    run: &'a TestRun<'a>,
    /// Whether writes must succeed while the phase's faults are active.
    needs_progress: bool,
    state: Mutex<PhaseState>,
}

#[derive(Default)]
struct PhaseState {
    /// The faults that have begun, in that order.
    begun: Vec<BegunFault>,
    /// The user's steps that have failed during the phase, and will be repeated after it.
    failed_steps: Vec<FailedStep>,
    /// Maps each paused member that is about to resume to the hold on the other members' clients (`clients/wake.rs`).
    wake_holds: BTreeMap<usize, ClientHold>,
}

#[derive(Clone)]
struct BegunFault {
    step: PlanStep,
    began_at: Instant,
    /// The index of the first operation that began during the fault.
    first_operation: usize,
    is_healed: bool,
}

impl TestRun<'_> {
    /// Waits for the phase's start, injects its faults, and returns when they have all been healed.
    pub(super) async fn run_phase(&self, mut phase: PlanPhase) -> Result<(), RunStop> {
        // Some damage puts a file's earlier contents back, so the server must get the gap to change its files after the
        // damage has been prepared.
        phase.include_gap_before_damage();
        let follows_faults = !unpoisoned(&self.state).faults.is_empty();
        let has_only_kills = phase.steps.iter().all(|step| step.fault.kind() == PlanKind::Kill);
        // A `run` step executes a command of the user's, and is not a fault by itself.
        let has_user_step = phase.steps.iter().any(|step| step.fault.kind() == PlanKind::Run);
        let has_real_fault = phase.steps.iter().any(|step| step.fault.kind() != PlanKind::Run);

        // A kill needs a process to hit, and an earlier fault may only just have restarted the server.
        if follows_faults && has_only_kills {
            self.await_processes().await;
        }
        sleep(phase.gap).await;

        // A role, such as `@leader`, needs the current leader. It is already known if the phase comes right after the
        // cluster has formed. Otherwise it may have changed, or an election may still be under way.
        let may_have_new_leader = follows_faults || !phase.gap.is_zero();
        if may_have_new_leader && phase.steps.iter().any(PlanStep::has_roles) {
            self.await_recovery().await?;
            self.find_leader().await?;
        }

        // The witness compares most faults with a sample of the guests from before them. A kill needs no such sample,
        // and must not wait for one, because it may be timed to hit a recovery.
        let needs_fault_free_sample = !has_only_kills;
        self.witness.begin_phase(needs_fault_free_sample).await;

        let mut missed_overlap = None;
        let mut failed_steps = Vec::new();
        let inject_and_heal = async {
            let plan = self.resolve_names(phase)?;
            // A damaged member may stay down, so the plan alone does not show whether a majority is left.
            let needs_progress = self.profile.needs_majority_progress
                && self.damaged_members().is_empty()
                && leaves_healthy_majority(&plan, &self.labels());
            let hooks = PhaseRun { run: self, needs_progress, state: Mutex::default() };

            // Pin ARP entries, whose expiry would make a one-way cut block both directions.
            self.fork.prepare_cuts(&plan).await?;
            let on_event = |event: &PlanEvent| hooks.on_event(event);
            let report = self.fork.run_plan_for(&plan, &on_event, Some(&hooks)).await?;

            missed_overlap = find_missed_overlap(&report);
            failed_steps.append(&mut unpoisoned(&hooks.state).failed_steps);
            Ok(())
        };
        // A fault that cannot be injected or healed makes the run inconclusive. Only a host's failure is an error.
        if let Some(message) = failure_of(inject_and_heal).await? {
            return Err(RunStop::Event(RunEvent::NotInjected(message)));
        }

        self.witness.log_effects().await;
        // Starting a container can be slow, and must not count toward the server's recovery time.
        self.await_containers().await;
        self.repeat_failed_steps(failed_steps, has_real_fault).await?;
        if has_user_step {
            self.require_progress_after_step().await?;
        }
        // A fault began too late to overlap another as planned, so the run cannot pass. Stopping only now lets the
        // checks above report a real failure first.
        match missed_overlap {
            Some(message) => Err(RunStop::Event(RunEvent::Late(message))),
            None => Ok(()),
        }
    }

    /// Returns the phase as a plan that names each VM by its label. The original may use roles and VM names, but the
    /// witness and the finding's page only know labels.
    fn resolve_names(&self, mut phase: PlanPhase) -> Result<FaultPlan> {
        for name in phase.steps.iter_mut().flat_map(|step| step.fault.members_mut()) {
            if let Ok(vm) = self.fork.vm(&*name) {
                vm.label().clone_into(name);
            }
        }
        // If the leader is unknown, the plan contains no roles, so any index will do.
        let leader = unpoisoned(&self.state).leader.unwrap_or(0);
        phase.resolve_roles(&self.labels(), leader)
    }
}

impl PhaseRun<'_> {
    fn on_event(&self, event: &PlanEvent) {
        match event {
            PlanEvent::Began { step, .. } => self.on_fault_began(step),
            PlanEvent::Healed { step, .. } => self.on_fault_healed(step),
        }
    }

    fn on_fault_began(&self, step: &PlanStep) {
        let run = self.run;
        let mut state = unpoisoned(&self.state);
        run.witness.began(step, None);
        unpoisoned(&run.state).faults.push(step.fault.clone());

        let first_operation = run.clients.history.log().operations.len();
        state.begun.push(BegunFault {
            step: step.clone(),
            began_at: Instant::now(),
            first_operation,
            is_healed: false,
        });

        for member in run.member_indexes(&step.fault) {
            self.notify_member(member, step.fault.kind(), true);
        }
    }

    fn on_fault_healed(&self, step: &PlanStep) {
        let run = self.run;
        let mut state = unpoisoned(&self.state);
        run.witness.healed(step);

        for fault in &mut state.begun {
            if fault.step == *step && !fault.is_healed {
                fault.is_healed = true;
                self.log_lag(fault);
            }
        }

        for member in run.member_indexes(&step.fault) {
            self.notify_member(member, step.fault.kind(), false);
        }
    }

    /// Informs a member's clients and its agent that a fault of this kind has begun or ended there.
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

        // These faults can make a systemd watchdog kill the server, which the agent must not report as a crash.
        let stalls_server =
            matches!(kind, PlanKind::Pause | PlanKind::PauseProcess | PlanKind::SlowFlush);
        if stalls_server && let Some(agent) = clients.servers.members[member].agent() {
            agent.notify(&MemberRequest::NoteStall { is_stalled: is_active });
        }
    }

    /// Keeps a fault active after its planned duration. The fault is healed when this returns.
    async fn prolong_fault(&self, step: &PlanStep) {
        let run = self.run;
        let fault = unpoisoned(&self.state).begun.iter().find(|begun| begun.step == *step).cloned();
        let fault = fault.expect("a fault begins before it ends");

        // First wait for everything that must happen during the fault. That includes the end of the overlapping faults
        // that the plan ends earlier.
        self.await_majority_write(step.length).await;
        self.await_end_condition(&fault).await;
        run.witness.outlast_earlier_faults(step).await;
        run.witness.await_evidence(step).await;

        // Then make the operations that are most likely to reveal a bug. A *quiet round* only applies to a test of a
        // single value (a register): each member writes and reads it back while no other client writes.
        run.quiet_round(Some(&step.fault)).await;
        self.read_large_set(step).await;
        self.queue_read_for_resume(step).await;

        self.log_unmet_condition(&fault);
        // With `--then slow`, the clients slow down from here. At full speed, they could make the returning member
        // compact its data, which would hide any writes that it failed to store.
        if let Some(EndCondition::Writes { slows_clients: true, .. }) = step.until {
            run.clients.progress.send_modify(|progress| progress.is_slowed = true);
        }
        run.witness.ending(step);
    }

    /// If writes must succeed during this phase, waits until the majority has acknowledged one, or logs that it has
    /// not.
    ///
    /// A single failover can take much longer than the measured one. Healing at the planned time would then leave the
    /// failover untested, and it would be too early to call the cluster unavailable.
    async fn await_majority_write(&self, planned_length: Duration) {
        let TestRun { clients, recovery_limit, .. } = self.run;
        // After one such timeout the run has failed, so the remaining faults need not wait as well.
        if !self.needs_progress || clients.history.log().has_stalled(AwaitedState::MajorityWrite) {
            return;
        }

        // A leader that is about to be replaced may still acknowledge writes early in the fault. So a write only counts
        // if it began in the fault's second half, and after the start of the phase's latest fault.
        let planned_end = Instant::now();
        let second_half_began = planned_end - planned_length / 2;
        let latest_fault_began =
            unpoisoned(&self.state).begun.last().map_or(planned_end, |fault| fault.began_at);
        let since = latest_fault_began.max(second_half_began);

        // A write that a cut-off member acknowledges by itself shows nothing about the majority. Counting it would end
        // the fault before the failover.
        let connected = self.connected_members();
        let has_majority_write = |progress: &ClientProgress| {
            connected.iter().any(|member| progress.members[*member].has_write_since(since))
        };
        if clients.wait_for(*recovery_limit, has_majority_write).await {
            // If this had to wait, the new leader has only just appeared. The old leader needs some time to contradict
            // it, for example with a stale read.
            let time_waited = planned_end.elapsed();
            sleep(time_waited.min(planned_length / 2)).await;
            return;
        }

        let mut situation = "although a majority could communicate".to_owned();
        if clients.progress.borrow().has_write_since(since) {
            situation += ", except by a member outside it";
        }
        let message = self.run.no_writes_message(&situation);
        self.run
            .log_event(RunEvent::Stalled { awaited: AwaitedState::MajorityWrite, why: message });
    }

    /// Returns the indexes of the members that can reach a majority despite the active faults.
    fn connected_members(&self) -> Vec<usize> {
        let begun = &unpoisoned(&self.state).begun;
        let active = begun.iter().filter(|fault| !fault.is_healed);
        let faults: Vec<_> = active.map(|fault| fault.step.fault.clone()).collect();
        let labels = self.run.labels();
        (0..labels.len()).filter(|member| !is_cut_off(&labels[*member], &faults, &labels)).collect()
    }

    /// Counts the acknowledged writes that have begun since the fault began, which are the writes that its member has
    /// missed. A write that an isolated member acknowledges by itself is not counted, since that member has it.
    fn writes_during(&self, fault: &BegunFault) -> usize {
        let isolated_label = match &fault.step.fault {
            PlannedFault::Isolate { vm } if self.run.vms.len() > 1 => Some(vm.as_str()),
            _ => None,
        };
        let log = self.run.clients.history.log();
        log.operations[fault.first_operation..]
            .iter()
            .filter(|operation| operation.is_acknowledged_write())
            .filter(|write| write.member.as_deref() != isolated_label)
            .count()
    }

    /// If the fault has the end condition `--until writes=N`, waits for those writes. It gives up at the condition's
    /// time limit, or as soon as no write at all succeeds within the recovery limit.
    async fn await_end_condition(&self, fault: &BegunFault) {
        let Some(EndCondition::Writes { count, at_most, .. }) = fault.step.until else { return };
        let TestRun { clients, recovery_limit, .. } = self.run;
        let default_limit = fault.step.length + *recovery_limit * END_CONDITION_LIMIT_FACTOR;
        let fault_length_max = at_most.unwrap_or(default_limit);

        while self.writes_during(fault) < count {
            let time_left = fault_length_max.saturating_sub(fault.began_at.elapsed());
            let wait = time_left.min(*recovery_limit);
            if wait.is_zero() || !clients.await_write(wait).await {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Logs how many writes a member has missed during a fault that took it out of the cluster. This is called after
    /// the healing, because a member also misses the writes during its boot.
    fn log_lag(&self, begun: &BegunFault) {
        let run = self.run;
        let fault = &begun.step.fault;
        let takes_member_out =
            matches!(fault.kind(), PlanKind::Kill | PlanKind::PowerCut | PlanKind::Isolate);
        if takes_member_out && run.vms.len() > 1 && !run.member_indexes(fault).is_empty() {
            run.log_event(RunEvent::Lag(self.writes_during(begun)));
        }
    }

    /// Logs it if a fault is about to end with fewer writes than its end condition asks for.
    fn log_unmet_condition(&self, begun: &BegunFault) {
        let Some(EndCondition::Writes { count: wanted, at_most, .. }) = begun.step.until else {
            return;
        };
        let writes = self.writes_during(begun);
        if writes < wanted {
            self.run.log_event(RunEvent::TooFewWrites {
                fault: begun.step.fault.to_string(),
                writes,
                wanted,
                is_required: at_most.is_none(),
            });
        }
    }

    /// Makes an extra read on every member if the set is large. Its readers may then pause for longer than a fault
    /// lasts, and would miss the stale reads that the fault causes. A brief fault gets no extra reads.
    async fn read_large_set(&self, step: &PlanStep) {
        let clients = &self.run.clients;
        let set = clients.progress.borrow().set;
        let usual_fault_length = self.run.profile.fault_length();
        let are_reads_rare = set.read_pause() > usual_fault_length / 4;
        let is_brief_fault = step.length < usual_fault_length / 2;
        if are_reads_rare && !is_brief_fault {
            for extra_read in &clients.extra_reads {
                extra_read.notify_one();
            }
            sleep(set.read_time * 2).await;
        }
    }

    /// If the fault is a pause, sends a new read to the paused member, which the server sees as soon as it resumes.
    ///
    /// The operations that are already waiting there began before the failover, so they are allowed to return old
    /// values. Only a read that begins now can be stale.
    async fn queue_read_for_resume(&self, step: &PlanStep) {
        let run = self.run;
        let kind = step.fault.kind();
        if !matches!(kind, PlanKind::Pause | PlanKind::PauseProcess) {
            return;
        }
        for member in run.member_indexes(&step.fault) {
            // Only pausing a whole VM can stop its clocks, which makes the read race with the server's lease.
            if kind == PlanKind::Pause {
                let hold = wake::prepare_wake(&run.clients, member).await;
                unpoisoned(&self.state).wake_holds.insert(member, hold);
            }
            run.clients.extra_reads[member].notify_one();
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

    /// Kills the server, so that `after_damage` can restart it. Most servers only read their files when they start.
    fn before_damage<'a>(
        &'a self,
        vm: Vm,
        damage: &'a mut PreparedDamage,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            self.act(vm, ServerAction::Kill).await?;
            // Aim a bit flip at a value that the clients have written. A random bit often belongs to a length or an
            // index, whose damage a server notices even without a checksum.
            damage.prefer_test_values().await
        })
    }

    /// Records the damage, and restarts the server on the damaged files.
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

    /// Runs one of the user's steps, and remembers a failure for later.
    fn run_command<'a>(&'a self, vm: &'a str, name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The step may be the compaction that a lagging follower is meant to miss. It must therefore come after the
            // writes that the active faults are waiting for.
            let begun = unpoisoned(&self.state).begun.clone();
            for fault in begun.iter().filter(|fault| !fault.is_healed) {
                self.await_end_condition(fault).await;
            }

            if let Err(error) = self.run.try_step(vm, name).await {
                let failed = FailedStep { vm: vm.to_owned(), name: name.to_owned(), error };
                unpoisoned(&self.state).failed_steps.push(failed);
            }
        })
    }

    fn next_acknowledgement(&self) -> BoxFuture<'_, ()> {
        let since = Instant::now();
        Box::pin(async move {
            self.run
                .clients
                .wait_for(Duration::MAX, |progress| progress.has_write_since(since))
                .await;
        })
    }

    /// Waits for the read that `queue_read_for_resume` has sent. The plan runner corrects the VM's wall clock next.
    /// That is quicker than starting a client, and would end the server's lease before the read has tested it.
    fn after_pause<'a>(&'a self, step: &'a PlanStep) -> BoxFuture<'a, ()> {
        Box::pin(async {
            for member in self.run.member_indexes(&step.fault) {
                let hold = unpoisoned(&self.state).wake_holds.remove(&member);
                let untested_leases = wake::await_first_read(&self.run.clients, member, hold).await;
                if self.run.profile.pause_stops_clocks == Some(true) {
                    self.run.log_event(RunEvent::NotTested(untested_leases));
                }
            }
        })
    }

    fn before_heal<'a>(&'a self, step: &'a PlanStep) -> BoxFuture<'a, ()> {
        Box::pin(self.prolong_fault(step))
    }
}
