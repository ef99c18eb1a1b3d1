//! Runs a plan on a cluster: checks that the cluster supports it, then calls `inject` for each fault on schedule.
//!
//! Each step is a future that sleeps until its start time, and all steps run concurrently. A valid plan has no
//! conflicts, but a slow boot can make a step overrun, so per-member locks ([`MemberGate`]) hold back later steps.
//! The first error stops the plan: pending steps are skipped, and active ones heal their faults early.
//!
//! A *VM-level* fault acts on a VM or its server, such as a power cut, pause or clock jump, and a member can have only
//! one at a time. An *aimed cut* is a power cut that waits for a disk flush or an acknowledged write.
//!
//! *Damage* is the deliberate corruption of a guest's file. The *holder* is the process that runs the cluster's VMs and
//! network.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, watch};
use tokio::time::{Instant, sleep_until};

use super::clock::PlanClock;
use super::kinds::{self, ActivePlanFault, power, storage};
use super::{
    FaultPlan, PlanEvent, PlanKind, PlanOutcome, PlanReport, PlanServers, PlanStep, PlannedFault,
    ServerAction,
};
use crate::api::cluster::Cluster;
use crate::api::vm::Vm;
use crate::api::vm::damage::PreparedDamage;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{env, timeouts};
use crate::control::client::Hold;
use crate::control::message::MemberStatus;

impl Cluster {
    /// Runs a fault plan, injecting and healing each fault on schedule. Returns once all faults are healed and every
    /// member that was powered off or paused is responding again. Everything is recorded on the
    /// [timeline](Cluster::timeline).
    ///
    /// A busy guest can only delay its own clock jumps and damage. Faults that overlap late damage last longer.
    /// However, a member that was powered off may boot more slowly
    /// than the plan allows. Faults that involve it then wait until it responds, and still last their full duration.
    /// The report contains the actual times, and [`PlanReport::late`] lists delayed faults.
    ///
    /// This handle holds any members that the plan restarts, as with [`Cluster::add`]. Use [`Cluster::vm`] to get new
    /// handles to them. Plans can run concurrently as long as they do not power off or pause the same members.
    ///
    /// If a step fails, the remaining steps are skipped, all active faults are healed, and the step's error is
    /// returned. Faults are also healed shortly after the future is dropped or the process is killed. The holder
    /// restores the network, resumes paused members, and boots powered-off members that are detached or held by another
    /// handle. Clock jumps are the one exception: if the process is killed, the clock stays wrong until the guest's
    /// next boot.
    ///
    /// # Errors
    /// These are checked up front:
    /// - [`ErrorKind::NotFound`] if a member is unknown. The hint suggests the closest name.
    /// - [`ErrorKind::NotRunning`] if a member is not running.
    /// - [`ErrorKind::Conflict`] if a member is paused.
    /// - [`ErrorKind::Unsupported`] if a member's backend does not support a fault.
    ///
    /// Once running, the plan can fail with [`ErrorKind::HolderDied`] or any error from the method that injects a
    /// fault.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// use fleetbox::FaultPlan;
    ///
    /// let members = cluster.iter().map(|vm| vm.name().to_owned());
    /// let plan = FaultPlan::builder(42).members(members).build()?;
    /// println!("{plan}"); // save this text to replay the plan
    /// let report = cluster.run_plan(&plan).await?;
    /// assert_eq!(report.outcomes.len(), plan.steps().len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run_plan(&self, plan: &FaultPlan) -> Result<PlanReport> {
        self.run_plan_with(plan, |_| ()).await
    }

    /// Like [`Cluster::run_plan`], but calls `on_event` whenever a fault takes effect or is healed.
    ///
    /// # Errors
    /// Same as [`Cluster::run_plan`].
    pub async fn run_plan_with(
        &self,
        plan: &FaultPlan,
        on_event: impl Fn(&PlanEvent) + Send + Sync + 'static,
    ) -> Result<PlanReport> {
        plan.refuse_fault_test_steps()?;
        self.run_plan_for(plan, &on_event, None).await
    }

    /// Runs a plan. A fault test passes `servers`, the hooks through which the plan controls the servers under test.
    pub(crate) async fn run_plan_for(
        &self,
        plan: &FaultPlan,
        on_event: &(dyn Fn(&PlanEvent) + Send + Sync),
        servers: Option<&dyn PlanServers>,
    ) -> Result<PlanReport> {
        self.check_plan(plan).await?;
        if plan.steps.is_empty() {
            return Ok(PlanReport { outcomes: Vec::new(), took: Duration::ZERO });
        }
        // A *hold* is a connection that keeps the holder alive, here without naming a member. The holder would
        // otherwise exit while all members are off.
        let mut hold = self.client().hold(None).await?;
        let gates = gates(plan);
        let vms = gates.keys().map(|name| self.vm(name)).collect::<Result<Vec<_>>>()?;
        // Guest programs can be slow to start, so start them before the schedule begins.
        join_all(gates.values().zip(&vms).map(|(gate, vm)| gate.clock.prepare(vm, servers))).await;
        let prepared =
            try_join_all(plan.steps.iter().map(|step| storage::prepare_ahead(self, plan, step)))
                .await?;

        let run = PlanRun {
            cluster: self,
            gates,
            plan,
            applied_steps: watch::Sender::new(Vec::new()),
            start: Instant::now(),
            first_error: watch::Sender::new(None),
            on_event,
            servers,
        };
        let mut steps = pin!(join_all(
            plan.steps.iter().zip(prepared).map(|(step, prepared)| run.run_step(step, prepared))
        ));
        let outcomes = tokio::select! {
            outcomes = &mut steps => outcomes,
            error = wait_for_holder_exit(&mut hold) => {
                run.fail(error);
                // Let the steps see the error and finish their cleanup.
                steps.await
            }
        };

        let took = run.start.elapsed();
        let report = PlanReport { outcomes: outcomes.into_iter().flatten().collect(), took };
        for late in report.late() {
            log::warn!("`{}` began {:.1} s late", late.step, late.delay().as_secs_f64());
        }
        match run.first_error.send_replace(None) {
            Some(error) => Err(error),
            None => Ok(report),
        }
    }

    /// Returns the kinds in [`PlanKind::ALL`] that every member's backend supports.
    #[must_use]
    pub fn plan_kinds(&self) -> Vec<PlanKind> {
        let vms = self.vms();
        let is_supported =
            |kind: &PlanKind| vms.iter().all(|vm| check_capability(vm, *kind).is_ok());
        PlanKind::ALL.into_iter().filter(is_supported).collect()
    }

    /// Checks that every member in the plan exists, is running, and supports its planned faults.
    pub(crate) async fn check_plan(&self, plan: &FaultPlan) -> Result<()> {
        let mut vms: BTreeMap<&str, Vm> = BTreeMap::new();
        for step in &plan.steps {
            for name in step.fault.members() {
                let vm = self.vm(name)?;
                check_capability(&vm, step.fault.kind())?;
                if let PlannedFault::Damage { kind, .. } = &step.fault {
                    kind.check_backend(&vm)?;
                }
                if matches!(step.fault.kind(), PlanKind::SlowFlush | PlanKind::TornCut)
                    || step.fault.kind().is_aimed()
                {
                    // This fails if the member has no durable disk.
                    vm.durable_disks(None).await?;
                }
                vms.insert(name, vm);
            }
        }
        if vms.is_empty() {
            return Ok(());
        }
        let members = match self.client().status().await {
            // Without a holder no member is running, which the loop below reports with a member's name.
            Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => {
                Vec::new()
            }
            status => status?.members,
        };
        for name in vms.values().map(Vm::name) {
            let member = members.iter().find(|member| member.vm.as_str() == name);
            match member {
                Some(MemberStatus { running: true, paused: false, .. }) => {}
                Some(MemberStatus { running: true, .. }) => {
                    return Err(Error::new(ErrorKind::Conflict, "the VM is paused")
                        .vm(name)
                        .hint(format!("resume it: `fleetbox fault resume {name}`")));
                }
                _ => return Err(Error::not_running(name)),
            }
        }
        Ok(())
    }
}

fn check_capability(vm: &Vm, kind: PlanKind) -> Result<()> {
    match kind {
        PlanKind::Pause => vm.require_capability("pause", |can| can.pause),
        PlanKind::ClockJump => vm.require_capability("change a guest's clock", |can| can.clock),
        _ => Ok(()),
    }
}

/// Waits until the holder is gone.
async fn wait_for_holder_exit(hold: &mut Hold) -> Error {
    loop {
        if let Err(error) = hold.next().await {
            return error;
        }
    }
}

/// The locks that order one member's faults, and its clock state.
#[derive(Default)]
struct MemberGate {
    /// Held by the active VM-level fault. Tokio's mutex is fair, so faults acquire it in the order in which they ask.
    vm_fault: Mutex<()>,
    /// Write-locked while the member is off. Faults that are not VM-level hold a read lock while they are injected.
    power: RwLock<()>,
    clock: PlanClock,
}

/// Creates a gate for each member that the plan names.
fn gates(plan: &FaultPlan) -> BTreeMap<String, MemberGate> {
    let mut gates = BTreeMap::<_, MemberGate>::new();
    for PlanStep { fault, .. } in &plan.steps {
        for name in fault.members() {
            let clock = &mut gates.entry(name.to_owned()).or_default().clock;
            clock.has_pauses |= fault.kind() == PlanKind::Pause;
            clock.has_jumps |= fault.kind() == PlanKind::ClockJump;
        }
    }
    gates
}

/// The guards of one member's [`MemberGate`] that a VM-level fault holds.
struct VmFaultLocks<'a> {
    _vm_fault: MutexGuard<'a, ()>,
    /// Only held for a power cut.
    _power: Option<RwLockWriteGuard<'a, ()>>,
}

/// The locks that a step holds on its members. Only one of the lists is used, depending on the kind of fault.
struct StepLocks<'a> {
    /// For a VM-level fault: keeps other VM-level faults waiting.
    vm_locks: Vec<VmFaultLocks<'a>>,
    /// For any other fault: keeps the members powered on.
    power_locks: Vec<RwLockReadGuard<'a, ()>>,
}

/// A step, and the time at which its fault was actually applied.
struct AppliedStep {
    step: PlanStep,
    at: Instant,
}

/// The state shared by all steps of a running plan.
struct PlanRun<'a> {
    cluster: &'a Cluster,
    gates: BTreeMap<String, MemberGate>,
    start: Instant,
    plan: &'a FaultPlan,
    /// The damage steps applied so far, which `delay_heal` waits for.
    applied_steps: watch::Sender<Vec<AppliedStep>>,
    /// The first failure, which stops the plan.
    first_error: watch::Sender<Option<Error>>,
    on_event: &'a (dyn Fn(&PlanEvent) + Send + Sync),
    servers: Option<&'a dyn PlanServers>,
}

impl PlanRun<'_> {
    /// Injects one fault on schedule, and heals it. Returns `None` if the plan stopped before the fault began, or if
    /// this step fails, which stops the plan.
    async fn run_step(
        &self,
        step: &PlanStep,
        prepared: Option<PreparedDamage>,
    ) -> Option<PlanOutcome> {
        match self.try_run_step(step, prepared).await {
            Ok(outcome) => outcome,
            Err(error) => {
                self.fail(with_step_detail(error, step));
                None
            }
        }
    }

    /// Stops the plan. Only the first error is kept.
    fn fail(&self, error: Error) {
        self.first_error.send_modify(|first| {
            first.get_or_insert(error);
        });
    }

    async fn try_run_step(
        &self,
        step: &PlanStep,
        prepared: Option<PreparedDamage>,
    ) -> Result<Option<PlanOutcome>> {
        if self.wait_until(self.start + step.at).await {
            return Ok(None);
        }
        let StepLocks { vm_locks, power_locks } = tokio::select! {
            biased;
            () = self.stopped() => return Ok(None),
            locks = self.lock_members(&step.fault) => locks,
        };
        // A clock jump needs a reply from the guest, and a busy guest must not delay later faults. So a jump only waits
        // for its turn, and then releases the locks.
        let vm_locks = if step.fault.kind() == PlanKind::ClockJump {
            drop(vm_locks);
            None
        } else {
            Some(vm_locks)
        };

        let clocks: Vec<_> =
            step.fault.members().into_iter().map(|name| &self.gates[name].clock).collect();
        // An aimed cut waits here for its flush or acknowledged write. Other faults continue immediately.
        let held_disks = tokio::select! {
            () = self.stopped() => return Ok(None),
            held = Box::pin(power::wait_for_trigger(self.cluster, &step.fault, self.servers)) => held?,
        };
        let active = Box::pin(self.inject(step, prepared, &clocks)).await?;
        // An aimed cut has now happened, so the flushes that it held back can no longer save a write.
        drop(held_disks);
        // The members only had to be on for the injection. A power cut may begin while this fault is active.
        drop(power_locks);

        let began = self.start.elapsed();
        (self.on_event)(&PlanEvent::Began { step: step.clone(), at: began });
        // A `run` step injects nothing. It runs one of the user's commands, and lasts at least until that has ended.
        if let (PlannedFault::Run { vm, name }, Some(servers)) = (&step.fault, self.servers) {
            tokio::select! {
                () = self.stopped() => {}
                () = servers.run_command(vm, name) => {}
            }
        }

        // Count from the actual start, so that a late fault still lasts its full duration. If the plan stops, both
        // waits end early and the fault is still healed.
        self.wait_until(self.start + began + step.length).await;
        tokio::select! {
            () = self.stopped() => {}
            () = self.delay_heal(step) => {}
        }

        active.heal(self.cluster, &clocks).await?;
        // fleetbox's own tests can disable faults, and then there is no server to restart or resume.
        if !env::are_faults_inert() {
            self.act_on_servers(step, ServerAction::at_end_of(step.fault.kind())).await?;
        }
        if step.fault.kind().cuts_power() {
            // The cut killed the guest program that sets the clock for jumps and after pauses. Restart it before
            // `vm_locks` admits the next pause or jump.
            for (clock, name) in clocks.iter().zip(step.fault.members()) {
                clock.prepare(&self.cluster.vm(name)?, self.servers).await;
            }
        }
        drop(vm_locks);
        let healed = self.start.elapsed();
        (self.on_event)(&PlanEvent::Healed { step: step.clone(), at: healed });

        // Catching up needs a reply from the guest, so it happens after the locks are released.
        if step.fault.kind() == PlanKind::Pause {
            self.catch_up_after_pause(step, clocks[0]).await?;
        }
        Ok(Some(PlanOutcome { step: step.clone(), began, healed }))
    }

    /// Advances a resumed guest's wall clock by the time that it missed while it was paused.
    async fn catch_up_after_pause(&self, step: &PlanStep, clock: &PlanClock) -> Result<()> {
        let vm = self.cluster.vm(step.fault.members()[0])?;
        if let Some(servers) = self.servers {
            // Let the test read from the server first. Correcting the clock would expire a wall-clock lease, and
            // hide a stale read.
            servers.after_pause(step).await;
        }
        // A guest that never answers must not hold up a plan that has failed.
        let give_up = async {
            self.stopped().await;
            tokio::time::sleep(timeouts::CLOCK_ANSWER).await;
        };
        tokio::select! {
            () = clock.catch_up(&vm, self.start + self.plan.span()) => {}
            () = give_up => {}
        }
        Ok(())
    }

    /// Injects the step's fault. `prepared` is the damage that was prepared before the plan started, if any.
    async fn inject(
        &self,
        step: &PlanStep,
        mut prepared: Option<PreparedDamage>,
        clocks: &[&PlanClock],
    ) -> Result<ActivePlanFault> {
        // fleetbox's own tests disable faults, to check that a fault test notices. `delay_heal` still waits for damage
        // steps, so they must be recorded.
        if env::are_faults_inert() {
            self.note_applied(step);
            return Ok(ActivePlanFault::Guarded(Vec::new()));
        }
        if prepared.is_none() {
            prepared = storage::prepare_damage(self.cluster, &step.fault).await?;
        }
        // Only a damage step has anything prepared.
        if let Some(prepared) = prepared {
            let vm = self.cluster.vm(step.fault.members()[0])?;
            let faults = storage::damage(vm, prepared, self.servers).await?;
            self.note_applied(step);
            return Ok(ActivePlanFault::Guarded(faults));
        }
        self.act_on_servers(step, ServerAction::at_start_of(step.fault.kind())).await?;
        kinds::begin(self.cluster, &step.fault, clocks).await
    }

    fn note_applied(&self, step: &PlanStep) {
        self.applied_steps.send_modify(|applied| {
            applied.push(AppliedStep { step: step.clone(), at: Instant::now() });
        });
    }

    /// Keeps a fault active past its planned end, if overlapping damage was late or the fault test needs more time.
    ///
    /// Damage takes an unpredictable time, and could miss a partition that it was planned to coincide with. Faults that
    /// overlap it are therefore extended by as much as it was late.
    async fn delay_heal(&self, step: &PlanStep) {
        let overlaps = |other: &&PlanStep| {
            other.fault.kind() == PlanKind::Damage && other.at < step.end() && step.at < other.end()
        };
        for damage in self.plan.steps.iter().filter(overlaps) {
            let time_of = |applied: &[AppliedStep]| {
                applied.iter().find(|entry| entry.step == *damage).map(|entry| entry.at)
            };
            // `wait_for` returns a read guard, which would block `note_applied` if it were kept during the sleep.
            drop(
                self.applied_steps.subscribe().wait_for(|applied| time_of(applied).is_some()).await,
            );
            let applied_at = time_of(&self.applied_steps.borrow()).unwrap_or(self.start);
            let planned_time_after_damage = step.end().saturating_sub(damage.at);
            sleep_until(applied_at + planned_time_after_damage).await;
        }
        if let Some(servers) = self.servers {
            servers.before_heal(step).await;
        }
    }

    async fn act_on_servers(&self, step: &PlanStep, action: Option<ServerAction>) -> Result<()> {
        let (Some(servers), Some(action)) = (self.servers, action) else { return Ok(()) };
        let mut actions = Vec::new();
        for name in step.fault.members() {
            actions.push(servers.act(self.cluster.vm(name)?, action));
        }
        try_join_all(actions).await.map(drop)
    }

    /// Locks the fault's members, waiting for any conflicting fault to end.
    async fn lock_members(&self, fault: &PlannedFault) -> StepLocks<'_> {
        let mut vm_locks = Vec::new();
        let mut power_locks = Vec::new();
        // Lock in name order, so that two faults that share several members cannot deadlock.
        let members: BTreeSet<_> = fault.members().into_iter().collect();
        for gate in members.into_iter().filter_map(|name| self.gates.get(name)) {
            if fault.kind().is_vm_level() {
                let vm_fault = gate.vm_fault.lock().await;
                let power =
                    if fault.kind().cuts_power() { Some(gate.power.write().await) } else { None };
                vm_locks.push(VmFaultLocks { _vm_fault: vm_fault, _power: power });
            } else {
                power_locks.push(gate.power.read().await);
            }
        }
        StepLocks { vm_locks, power_locks }
    }

    /// Waits until `deadline`. Returns `true` early if the plan stops.
    async fn wait_until(&self, deadline: Instant) -> bool {
        tokio::select! {
            biased;
            () = self.stopped() => true,
            () = sleep_until(deadline) => false,
        }
    }

    /// Completes once an error has stopped the plan.
    async fn stopped(&self) {
        let mut first_error = self.first_error.subscribe();
        // `wait_for` only fails if the sender is dropped, and the sender outlives this future.
        drop(first_error.wait_for(Option::is_some).await);
    }
}

fn with_step_detail(error: Error, step: &PlanStep) -> Error {
    let line = format!("while running plan step `{step}`");
    let detail = match error.detail_text() {
        Some(detail) => format!("{}\n{line}", detail.trim_end()),
        None => line,
    };
    error.detail(detail)
}
