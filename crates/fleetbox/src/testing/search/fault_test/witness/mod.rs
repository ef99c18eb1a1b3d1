//! Observes whether each fault has had its effect, rather than trusting the request.
//!
//! This file keeps asking every VM's agent what it notices (`guest/cluster/observer.py`). `effect` judges a fault by those
//! samples, as a pure function. All times are the host's, on the clock of the run's history.

mod effect;
#[cfg(feature = "unstable-fuzz")]
pub(super) mod fuzz;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(super) use self::effect::FaultEffect;
use crate::api::cluster::{PlanKind, PlanStep};
use crate::base::erased::join::join_all;
use crate::testing::search::History;
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::servers::{ServerMember, Servers};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Samples become rarer by their interval for this many, which bounds the memory of a fault that lasts for days.
const SAMPLES_PER_SLOWDOWN: usize = 2000;
const BEACONS_MAX: usize = 256;
/// How long a fault is prolonged, or its verdict put off, for samples that are still missing.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Default, Deserialize)]
struct Observation {
    boot: u32,
    monotonic_s: f64,
    wall_s: f64,
    flushes: FlushTotals,
    /// The beacons that have arrived since the previous observation.
    heard: Vec<usize>,
    echoes: Vec<BeaconEcho>,
    is_server_active: bool,
}

#[derive(Clone, Copy, Default, Deserialize)]
struct FlushTotals {
    count: u64,
    ms: u64,
}

#[derive(Clone, Copy, Deserialize)]
struct BeaconEcho {
    beacon: usize,
    peer: usize,
    seconds: f64,
}

/// The guest made the observation, and sent the beacon, at some time between `asked` and `answered`.
struct GuestSample {
    asked: Duration,
    answered: Duration,
    beacon: usize,
    seen: Observation,
}

#[derive(Default)]
struct ObservedVm {
    label: String,
    samples: Vec<GuestSample>,
    /// The VMs whose beacons have ever arrived here. Silence from any other proves nothing.
    ever_heard: BTreeSet<usize>,
}

/// The fault was certainly in force from `began` to `ending`.
pub(super) struct ObservedFault {
    pub step: PlanStep,
    pub began: Duration,
    /// These two are `Duration::MAX` until they are known.
    pub ending: Duration,
    pub healed: Duration,
}

/// The evidence of one phase.
#[derive(Default)]
pub(super) struct PhaseEvidence {
    vms: Vec<ObservedVm>,
    pub faults: Vec<ObservedFault>,
    /// A member's label for each damage that its guest has read back.
    pub damaged: Vec<String>,
    /// Only real guests have a network, a boot and clocks of their own.
    are_guests_real: bool,
    pause_stops_clocks: bool,
}

pub(super) struct Witness {
    history: History,
    pub evidence: watch::Sender<PhaseEvidence>,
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
        Self { history, evidence: watch::Sender::new(evidence) }
    }

    /// Takes samples during `work`.
    pub(super) async fn during<T>(&self, servers: &Servers, work: impl Future<Output = T>) -> T {
        let samplers = servers.all().enumerate().map(|(place, vm)| self.keep_sampling(place, vm));
        tokio::select! {
            result = work => result,
            _ = join_all(samplers) => unreachable!("samplers never finish"),
        }
    }

    async fn keep_sampling(&self, place: usize, vm: &ServerMember) {
        let vm_count = self.evidence.borrow().vms.len();
        // The remainder of a beacon's number names its sender.
        for beacon in (place..).step_by(vm_count) {
            tokio::select! {
                () = self.take_sample(place, vm, beacon) => {}
                () = vm.until_new_agent() => continue,
            }
            let slowdown = self.evidence.borrow().vms[place].samples.len() / SAMPLES_PER_SLOWDOWN;
            sleep(SAMPLE_INTERVAL * (1 + slowdown as u32)).await;
        }
    }

    async fn take_sample(&self, place: usize, vm: &ServerMember, beacon: usize) {
        let Some(agent) = vm.agent() else { return };
        let wants_echo =
            self.evidence.borrow().faults.iter().any(|it| it.step.fault.kind() == PlanKind::Link);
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

    async fn wait_for(&self, condition: impl FnMut(&PhaseEvidence) -> bool) {
        drop(timeout(EVIDENCE_TIMEOUT, self.evidence.subscribe().wait_for(condition)).await);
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

    pub(super) fn began(&self, step: &PlanStep) {
        let fault = ObservedFault {
            step: step.clone(),
            began: self.history.elapsed(),
            ending: Duration::MAX,
            healed: Duration::MAX,
        };
        self.evidence.send_modify(|evidence| evidence.faults.push(fault));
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

    /// The effect of each fault of the phase, which must be over.
    pub(super) async fn effects(&self) -> Vec<(PlanStep, FaultEffect)> {
        self.wait_for(|evidence| {
            evidence.faults.iter().all(|it| evidence.effect(it) != FaultEffect::Unknown)
        })
        .await;
        let evidence = self.evidence.borrow();
        evidence.faults.iter().map(|fault| (fault.step.clone(), evidence.effect(fault))).collect()
    }
}

impl PhaseEvidence {
    fn add(&mut self, place: usize, sample: GuestSample) {
        let vm_count = self.vms.len();
        self.vms[place].ever_heard.extend(sample.seen.heard.iter().map(|beacon| beacon % vm_count));
        self.vms[place].samples.push(sample);
    }
}
