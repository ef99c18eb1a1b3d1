//! Keeps asking every VM's agent what it notices, and logs each fault together with its effect.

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
/// The interval while the run waits for a sample.
const HURRIED_INTERVAL: Duration = Duration::from_millis(50);
/// Samples become rarer by their interval for this many, which bounds the memory of a fault that lasts for days.
const SAMPLES_PER_SLOWDOWN: usize = 2000;
const BEACONS_MAX: usize = 256;
/// How long a fault is prolonged, or its verdict put off, for samples that are still missing.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Witness {
    history: History,
    evidence: watch::Sender<PhaseEvidence>,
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

    /// Takes samples during `work`.
    pub(super) async fn with_sampling<T>(
        &self,
        servers: &Servers,
        work: impl Future<Output = T>,
    ) -> T {
        let samplers = servers.all().enumerate().map(|(place, vm)| self.sample_loop(place, vm));
        tokio::select! {
            result = work => result,
            _ = join_all(samplers) => unreachable!("samplers never finish"),
        }
    }

    async fn sample_loop(&self, place: usize, vm: &ServerMember) {
        let vm_count = self.evidence.borrow().vms.len();
        // The remainder of a beacon's number names its sender.
        for beacon in (place..).step_by(vm_count) {
            tokio::select! {
                () = self.take_sample(place, vm, beacon) => {}
                () = vm.wait_for_new_agent() => continue,
            }
            let slowdown = self.evidence.borrow().vms[place].samples.len() / SAMPLES_PER_SLOWDOWN;
            drop(
                timeout(SAMPLE_INTERVAL * (1 + slowdown as u32), self.sample_now.notified()).await,
            );
        }
    }

    async fn take_sample(&self, place: usize, vm: &ServerMember, beacon: usize) {
        let Some(agent) = vm.agent() else { return };
        let wants_echo = self.has_link_fault();
        let asked = self.history.elapsed();
        // A lost agent is reported elsewhere, and without samples no fault counts.
        let Ok(mut seen) =
            agent.call::<Observation>(MemberRequest::Observe { beacon, wants_echo }).await
        else {
            return;
        };
        seen.heard = seen.heard.iter().copied().take(BEACONS_MAX).collect();
        seen.echoes = seen.echoes.iter().copied().take(BEACONS_MAX).collect();
        let sample = GuestSample { asked, answered: self.history.elapsed(), beacon, seen };
        self.evidence.send_modify(|evidence| evidence.add(place, sample));
    }

    fn has_link_fault(&self) -> bool {
        self.evidence.borrow().faults.iter().any(|it| it.step.fault.kind() == PlanKind::Link)
    }

    async fn wait_for(&self, condition: impl Fn(&PhaseEvidence) -> bool) {
        let hurry_samples = async {
            loop {
                // The witness of a lossy link counts on the usual time between its beacons.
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

    /// Forgets the previous phase. Each VM keeps one sample, which shows it without faults unless the phase cannot wait for that.
    pub(super) async fn begin_phase(&self, needs_calm: bool) {
        let calm_since = if !needs_calm || self.evidence.borrow().faults.is_empty() {
            Duration::ZERO
        } else {
            self.history.elapsed()
        };
        let is_ready = |vm: &ObservedVm| vm.samples.last().is_some_and(|it| it.asked >= calm_since);
        self.wait_for(|evidence| evidence.vms.iter().all(is_ready)).await;
        self.evidence.send_modify(|evidence| {
            evidence.faults.clear();
            evidence.damaged.clear();
            for vm in &mut evidence.vms {
                vm.samples.drain(..vm.samples.len().saturating_sub(1));
            }
        });
    }

    /// `purpose` says why the test has added a fault that is no part of the plan.
    pub(super) fn began(&self, step: &PlanStep, purpose: Option<&str>) {
        self.history.fault_began(&step.fault, purpose);
        let fault = ObservedFault {
            step: step.clone(),
            began: self.history.elapsed(),
            ending: Duration::MAX,
            healed: Duration::MAX,
        };
        self.evidence.send_modify(|evidence| evidence.faults.push(fault));
    }

    /// The guest has read the damage back.
    pub(super) fn saw_damage(&self, member: &str) {
        self.evidence.send_modify(|evidence| evidence.damaged.push(member.to_owned()));
    }

    /// Keeps the planned time between the ends of overlapping faults, however much the earlier ones are prolonged. A paused
    /// leader, for example, must wake up while it is still isolated.
    pub(super) async fn outlast_earlier_faults(&self, step: &PlanStep) {
        let awaits_boots = step.until == Some(EndCondition::OthersBack);
        let due = |other: &ObservedFault| {
            let end = if awaits_boots { other.healed } else { other.ending };
            end.saturating_add(step.end().saturating_sub(other.step.end()))
        };
        let latest_due = |evidence: &PhaseEvidence| {
            let ends_earlier =
                |it: &&ObservedFault| step.at < it.step.end() && it.step.end() < step.end();
            evidence.faults.iter().filter(ends_earlier).map(due).max().unwrap_or_default()
        };
        drop(self.evidence.subscribe().wait_for(|it| latest_due(it) < Duration::MAX).await);
        let end = latest_due(&self.evidence.borrow());
        sleep(end.saturating_sub(self.history.elapsed()).min(step.length)).await;
    }

    /// Prolongs a fault that no sample has covered yet.
    pub(super) async fn await_evidence(&self, step: &PlanStep) {
        let is_awaited = |evidence: &PhaseEvidence, fault: &ObservedFault| {
            fault.step == *step && evidence.effect(fault) == FaultEffect::Unknown
        };
        // The evidence of a power cut is the next boot.
        if !step.fault.kind().cuts_power() {
            self.wait_for(|evidence| {
                !evidence.faults.iter().any(|fault| is_awaited(evidence, fault))
            })
            .await;
        }
    }

    pub(super) fn ending(&self, step: &PlanStep) {
        self.note_time(step, |fault| &mut fault.ending);
    }

    pub(super) fn healed(&self, step: &PlanStep) {
        self.history.fault_healed(&step.fault);
        self.note_time(step, |fault| &mut fault.healed);
    }

    fn note_time(&self, step: &PlanStep, field: fn(&mut ObservedFault) -> &mut Duration) {
        self.evidence.send_modify(|evidence| {
            // A plan may contain the same step twice.
            let mut times =
                evidence.faults.iter_mut().filter(|fault| fault.step == *step).map(field);
            if let Some(time) = times.find(|time| **time == Duration::MAX) {
                *time = self.history.elapsed();
            }
        });
    }

    /// The phase must be over. The run goes on after a fault without an effect, because it may still find something.
    pub(super) async fn log_effects(&self) {
        self.wait_for(|evidence| {
            evidence.faults.iter().all(|it| evidence.effect(it) != FaultEffect::Unknown)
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
