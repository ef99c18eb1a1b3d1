//! Collects evidence that each fault has really taken effect in the guests.
//!
//! Requesting a fault proves nothing: systemd may restart a killed server, and a time daemon may undo a clock jump. The
//! test would then pass without having tested anything. So the [`Witness`] keeps asking each VM's agent for a *sample*
//! of what it notices: its clocks, its boot ID, whether its server is running, and which peers it hears. To test the
//! network, each sample also sends a *beacon*, a numbered UDP packet, to every other VM. The system's own traffic would
//! not do as evidence, because a quiet link looks like a cut one.
//!
//! Evidence is kept for one *phase*, a group of overlapping faults. When the phase is over, the rules in
//! `api/cluster/fault_plan/kinds/` decide from the samples whether each fault had its effect, and the run logs that.

use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::api::cluster::evidence::{
    FaultEffect, GuestSample, Observation, ObservedFault, ObservedVm, PhaseEvidence,
};
use crate::api::cluster::{EndCondition, PlanKind, PlanStep};
use crate::base::erased::join::join_all;
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::history::{History, RunEvent};
use crate::testing::search::servers::{ServerMember, Servers};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The shorter interval while the run is waiting for a sample.
const HURRIED_INTERVAL: Duration = Duration::from_millis(50);
/// After each this many samples, the interval grows by another [`SAMPLE_INTERVAL`]. That limits the memory for a fault
/// that lasts for days.
const SAMPLES_PER_SLOWDOWN: usize = 2000;
/// A sample comes from the guest, so the lengths of its lists are limited.
const BEACONS_MAX: usize = 256;
/// The longest time that the run waits for missing samples.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The value of a fault's `ending` and `healed` times until those things have happened.
const NOT_YET: Duration = Duration::MAX;

/// For each fault, the run calls `began`, `await_evidence`, `ending` and `healed`, in that order. It encloses each
/// phase in `begin_phase` and `log_effects`.
pub(super) struct Witness {
    history: History,
    evidence: watch::Sender<PhaseEvidence>,
    /// Wakes the sampling loops before their interval is over.
    sample_now: Notify,
}

impl Witness {
    pub(super) fn new(
        servers: &Servers,
        history: History,
        are_guests_real: bool,
        pause_stops_clocks: bool,
    ) -> Self {
        let vms = servers
            .all()
            .map(|vm| ObservedVm { label: vm.label.to_string(), ..ObservedVm::default() })
            .collect();
        let evidence =
            PhaseEvidence { vms, are_guests_real, pause_stops_clocks, ..PhaseEvidence::default() };
        Self { history, evidence: watch::Sender::new(evidence), sample_now: Notify::new() }
    }

    /// Samples all VMs for as long as `work` runs.
    pub(super) async fn with_sampling<T>(
        &self,
        servers: &Servers,
        work: impl Future<Output = T>,
    ) -> T {
        let samplers =
            servers.all().enumerate().map(|(vm_index, vm)| self.sample_loop(vm_index, vm));
        tokio::select! {
            result = work => result,
            _ = join_all(samplers) => unreachable!("samplers never finish"),
        }
    }

    async fn sample_loop(&self, vm_index: usize, vm: &ServerMember) {
        let vm_count = self.evidence.borrow().vms.len();
        // A beacon's number modulo the number of VMs is the index of its sender.
        for beacon in (vm_index..).step_by(vm_count) {
            // An agent that has lost power never answers, so start again with its successor.
            tokio::select! {
                () = self.take_sample(vm_index, vm, beacon) => {}
                () = vm.wait_for_new_agent() => continue,
            }

            let sample_count = self.evidence.borrow().vms[vm_index].samples.len();
            let slowdown = 1 + (sample_count / SAMPLES_PER_SLOWDOWN) as u32;
            drop(timeout(SAMPLE_INTERVAL * slowdown, self.sample_now.notified()).await);
        }
    }

    async fn take_sample(&self, vm_index: usize, vm: &ServerMember, beacon: usize) {
        let Some(agent) = vm.agent() else { return };
        // The rules for added latency and packet loss need the round trips of beacons.
        let wants_echo = self.has_link_fault();
        let asked = self.history.elapsed();
        let answer = agent.call::<Observation>(MemberRequest::Observe { beacon, wants_echo }).await;
        // An error can be ignored: `Servers` reports a lost agent, and a run cannot pass if a fault lacks samples.
        let Ok(mut seen) = answer else { return };

        // Collecting into new vectors also frees the memory of an oversized list.
        seen.heard = seen.heard.iter().copied().take(BEACONS_MAX).collect();
        seen.echoes = seen.echoes.iter().copied().take(BEACONS_MAX).collect();
        let sample = GuestSample { asked, answered: self.history.elapsed(), beacon, seen };
        self.evidence.send_modify(|evidence| evidence.add(vm_index, sample));
    }

    /// Whether the current phase contains a fault that degrades a link, for example with latency or packet loss.
    fn has_link_fault(&self) -> bool {
        self.evidence
            .borrow()
            .faults
            .iter()
            .any(|observed| observed.step.fault.kind() == PlanKind::Link)
    }

    /// Takes samples more often until the condition holds, or until [`EVIDENCE_TIMEOUT`].
    async fn wait_for(&self, condition: impl Fn(&PhaseEvidence) -> bool) {
        let hurry_samples = async {
            loop {
                // The rule for a lossy link only gives the last few beacons time for their echoes, so at a higher rate
                // it would count beacons in flight as lost.
                if !self.has_link_fault() {
                    self.sample_now.notify_waiters();
                }
                sleep(HURRIED_INTERVAL).await;
            }
        };
        let mut evidence = self.evidence.subscribe();
        tokio::select! {
            biased;
            _ = evidence.wait_for(condition) => {}
            _ = timeout(EVIDENCE_TIMEOUT, hurry_samples) => {}
        }
    }

    /// Discards the previous phase's evidence, except for each VM's latest sample. The new faults are compared with
    /// that sample. With `needs_fault_free_sample`, this first waits until the sample is newer than the previous phase.
    pub(super) async fn begin_phase(&self, needs_fault_free_sample: bool) {
        let had_faults = !self.evidence.borrow().faults.is_empty();
        let oldest_usable = if needs_fault_free_sample && had_faults {
            self.history.elapsed()
        } else {
            Duration::ZERO
        };
        let has_usable_sample =
            |vm: &ObservedVm| vm.samples.last().is_some_and(|sample| sample.asked >= oldest_usable);
        self.wait_for(|evidence| evidence.vms.iter().all(has_usable_sample)).await;

        self.evidence.send_modify(|evidence| {
            evidence.faults.clear();
            evidence.damaged.clear();
            for vm in &mut evidence.vms {
                let older_count = vm.samples.len().saturating_sub(1);
                vm.samples.drain(..older_count);
            }
        });
    }

    /// Records that a fault is active, here and in the history. `purpose` explains a fault that is not part of the
    /// plan.
    pub(super) fn began(&self, step: &PlanStep, purpose: Option<&str>) {
        self.history.fault_began(&step.fault, purpose);
        let fault = ObservedFault {
            step: step.clone(),
            began: self.history.elapsed(),
            ending: NOT_YET,
            healed: NOT_YET,
        };
        self.evidence.send_modify(|evidence| evidence.faults.push(fault));
    }

    /// Records that the guest has read back the *damage*, a deliberate corruption of one of its files, which is the
    /// evidence for that fault.
    pub(super) fn saw_damage(&self, label: &str) {
        self.evidence.send_modify(|evidence| evidence.damaged.push(label.to_owned()));
    }

    /// Waits until `step` may end, given the overlapping faults that the plan ends before it.
    ///
    /// Any fault can be prolonged, which could reverse the planned order of the ends. But that order matters: a paused
    /// leader, for example, must wake up while it is still isolated. So `step` keeps its planned distance from the
    /// actual end of each of those faults.
    pub(super) async fn outlast_earlier_faults(&self, step: &PlanStep) {
        let is_end_known =
            |evidence: &PhaseEvidence| earliest_allowed_end(step, evidence) < NOT_YET;
        drop(self.evidence.subscribe().wait_for(is_end_known).await);

        let end = earliest_allowed_end(step, &self.evidence.borrow());
        let time_left = end.saturating_sub(self.history.elapsed());
        // The other faults have ended during this step, so their planned distances are shorter than the step itself.
        // The `min` is only a safeguard.
        sleep(time_left.min(step.length)).await;
    }

    /// Waits until the samples show whether this fault has an effect, so that a short fault is not healed unobserved.
    pub(super) async fn await_evidence(&self, step: &PlanStep) {
        // The evidence of a power cut is the next boot, which only comes after the healing.
        if step.fault.kind().cuts_power() {
            return;
        }
        let has_evidence = |evidence: &PhaseEvidence| {
            let mut faults = evidence.faults.iter().filter(|fault| fault.step == *step);
            faults.all(|fault| evidence.effect(fault) != FaultEffect::Unknown)
        };
        self.wait_for(has_evidence).await;
    }

    /// Records that the healing of the fault is about to begin. Later samples may no longer show the fault.
    pub(super) fn ending(&self, step: &PlanStep) {
        self.set_to_now(step, |fault| &mut fault.ending);
    }

    /// Records that the healing is complete, here and in the history.
    pub(super) fn healed(&self, step: &PlanStep) {
        self.history.fault_healed(&step.fault);
        self.set_to_now(step, |fault| &mut fault.healed);
    }

    /// Sets one of the times of this step's fault to the current time.
    fn set_to_now(&self, step: &PlanStep, field: fn(&mut ObservedFault) -> &mut Duration) {
        self.evidence.send_modify(|evidence| {
            // A plan may contain the same step twice, so take the first one whose time is still unset.
            for fault in &mut evidence.faults {
                if fault.step == *step && *field(fault) == NOT_YET {
                    *field(fault) = self.history.elapsed();
                    break;
                }
            }
        });
    }

    /// Logs the effect of each fault of the phase, which must be over.
    ///
    /// A fault without an effect prevents a pass, but does not stop the run, which may still find a bug.
    pub(super) async fn log_effects(&self) {
        self.wait_for(|evidence| {
            evidence.faults.iter().all(|fault| evidence.effect(fault) != FaultEffect::Unknown)
        })
        .await;

        let evidence = self.evidence.borrow();
        for fault in &evidence.faults {
            let effect = evidence.effect(fault);
            self.history
                .log_event(RunEvent::Effect { fault: fault.step.fault.to_string(), effect });
        }
    }
}

/// Returns the earliest time at which `step` keeps its planned distance from the overlapping faults that end before it.
/// The result is [`NOT_YET`] while one of those faults has not ended.
fn earliest_allowed_end(step: &PlanStep, evidence: &PhaseEvidence) -> Duration {
    // With `--until others-back`, the distance counts from the end of the healing, which includes a boot.
    let waits_for_boots = step.until == Some(EndCondition::OthersBack);
    let mut allowed_end = Duration::ZERO;
    for other in &evidence.faults {
        let ends_during_step = step.at < other.step.end() && other.step.end() < step.end();
        if ends_during_step {
            let actual_end = if waits_for_boots { other.healed } else { other.ending };
            let planned_distance = step.end().saturating_sub(other.step.end());
            allowed_end = allowed_end.max(actual_end.saturating_add(planned_distance));
        }
    }
    allowed_end
}
