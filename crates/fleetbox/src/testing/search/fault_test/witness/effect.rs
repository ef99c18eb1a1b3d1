//! Judges a fault by the samples of its phase. A busy guest answers late, so every rule uses only the bounds of a sample's time.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{GuestSample, ObservedFault, PhaseEvidence};
use crate::api::cluster::{PlanKind, PlannedFault};
use crate::model::impairment::Impairment;

/// A running guest would have answered within this time.
const SILENCE_MIN: Duration = Duration::from_millis(1500);
/// How far a wall clock may drift or be slewed during a phase.
const CLOCK_NOISE_S: f64 = 0.5;
/// A lossy link may let all beacons pass by chance. Below this probability, it has not lost any because it is not lossy.
const CHANCE_MIN: f64 = 1e-6;

/// A fault of several links or VMs has the last of these that one of them has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::testing::search::fault_test) enum FaultEffect {
    /// It is too short or too slight to tell, or another fault hides it.
    Unobservable,
    Seen,
    /// The samples that would tell are missing.
    Unknown,
    /// The text says what was seen instead.
    Absent(String),
}

fn combined(parts: impl Iterator<Item = FaultEffect>) -> FaultEffect {
    parts.max().unwrap_or(FaultEffect::Unobservable)
}

impl PhaseEvidence {
    pub(super) fn effect(&self, fault: &ObservedFault) -> FaultEffect {
        let place_of = |label: &str| self.vms.iter().position(|vm| vm.label == label);
        let places: Option<Vec<_>> = fault.step.fault.members().into_iter().map(place_of).collect();
        let Some(places) = places else { return FaultEffect::Unknown };
        let first = places[0];
        let others = || (0..self.vms.len()).filter(|other| *other != first);
        let view = FaultView { evidence: self, fault };
        match &fault.step.fault {
            PlannedFault::Kill { .. } | PlannedFault::PauseProcess { .. } => view.of_server(first),
            // Its exit code is the evidence, and a failure has its own report.
            PlannedFault::Run { .. } => FaultEffect::Seen,
            _ if !self.are_guests_real => FaultEffect::Unobservable,
            PlannedFault::Cut { .. } => view.of_cut(first, places[1]),
            PlannedFault::Isolate { .. } => combined(
                others().flat_map(|other| [view.of_cut(first, other), view.of_cut(other, first)]),
            ),
            PlannedFault::Partition { groups } => {
                let group_of =
                    |place: usize| groups.iter().position(|it| it.contains(&self.vms[place].label));
                let pairs = places.iter().flat_map(|from| places.iter().map(|to| [*from, *to]));
                combined(
                    pairs
                        .filter(|[from, to]| group_of(*from) != group_of(*to))
                        .map(|[from, to]| view.of_cut(from, to)),
                )
            }
            PlannedFault::Link { impairment, .. } => {
                let peers = others().filter(|other| places.get(1).is_none_or(|peer| peer == other));
                combined(peers.map(|peer| view.of_link(first, peer, impairment)))
            }
            PlannedFault::Pause { .. } => view.of_pause(first),
            #[expect(clippy::cast_precision_loss, reason = "a hundred years have 42 bits")]
            PlannedFault::ClockJump { by_ms, .. } => view.of_jump(first, *by_ms as f64 / 1000.0),
            PlannedFault::SlowFlush { by, .. } => view.of_slow_flush(first, *by),
            PlannedFault::Damage { vm, .. } if self.damaged.contains(vm) => FaultEffect::Seen,
            PlannedFault::Damage { .. } => FaultEffect::Absent("no file has changed".to_owned()),
            PlannedFault::PowerCut { .. }
            | PlannedFault::TornCut { .. }
            | PlannedFault::Blackout { .. }
            | PlannedFault::CutAtFlush { .. }
            | PlannedFault::CutAfterAck { .. } => {
                combined(places.iter().map(|vm| view.of_power_cut(*vm)))
            }
        }
    }
}

struct FaultView<'a> {
    evidence: &'a PhaseEvidence,
    fault: &'a ObservedFault,
}

impl FaultView<'_> {
    fn label(&self, vm: usize) -> &str {
        &self.evidence.vms[vm].label
    }

    fn samples(&self, vm: usize) -> std::slice::Iter<'_, GuestSample> {
        self.evidence.vms[vm].samples.iter()
    }

    /// The samples that were certainly taken while the fault was in force.
    fn within(&self, vm: usize) -> impl DoubleEndedIterator<Item = &GuestSample> {
        self.samples(vm).filter(|it| it.asked > self.fault.began && it.answered < self.fault.ending)
    }

    fn before(&self, vm: usize) -> Option<&GuestSample> {
        self.samples(vm).rfind(|it| it.answered < self.fault.began)
    }

    /// The other faults of this VM that began before this one's end.
    fn other_faults(&self, vm: usize) -> impl Iterator<Item = &ObservedFault> {
        self.evidence.faults.iter().filter(move |other| {
            !std::ptr::eq(*other, self.fault)
                && other.began < self.fault.ending
                && other.step.fault.members().contains(&self.label(vm))
        })
    }

    /// Whether another fault has paused or switched off the VM during this one.
    fn was_away(&self, vm: usize) -> bool {
        self.other_faults(vm).any(|other| {
            let kind = other.step.fault.kind();
            other.healed > self.fault.began && (kind == PlanKind::Pause || kind.cuts_power())
        })
    }

    fn without_samples(&self, vms: &[usize]) -> FaultEffect {
        if vms.iter().any(|vm| self.was_away(*vm)) {
            FaultEffect::Unobservable
        } else {
            FaultEffect::Unknown
        }
    }

    fn of_server(&self, vm: usize) -> FaultEffect {
        if self.within(vm).any(|sample| sample.seen.is_server_active) {
            return FaultEffect::Absent(format!("the server on {} was running", self.label(vm)));
        }
        self.within(vm).next().map_or(FaultEffect::Unknown, |_| FaultEffect::Seen)
    }

    fn of_cut(&self, from: usize, to: usize) -> FaultEffect {
        let sent: BTreeSet<_> = self.within(from).map(|sample| sample.beacon).collect();
        // A beacon that waits for ARP may still arrive after the healing, so only earlier reports count.
        let mut reports = self.samples(to).filter(|it| it.answered < self.fault.ending);
        if reports.any(|report| report.seen.heard.iter().any(|beacon| sent.contains(beacon))) {
            return FaultEffect::Absent(format!(
                "{} still heard {}",
                self.label(to),
                self.label(from)
            ));
        }
        let first_sent = self.within(from).next().map_or(Duration::MAX, |sample| sample.answered);
        let has_listened = self.within(to).any(|sample| sample.asked > first_sent);
        if has_listened && self.evidence.vms[to].ever_heard.contains(&from) {
            FaultEffect::Seen
        } else {
            self.without_samples(&[from, to])
        }
    }

    /// A round trip passes the link once in each direction.
    fn of_link(&self, vm: usize, peer: usize, impairment: &Impairment) -> FaultEffect {
        let sent: BTreeSet<_> = self.within(vm).map(|sample| sample.beacon).collect();
        let echoes = self.within(vm).flat_map(|sample| &sample.seen.echoes);
        let echoes: Vec<_> =
            echoes.filter(|it| it.peer == peer && sent.contains(&it.beacon)).collect();

        // A frame is reordered by skipping its delay, and a guest's clock stands still while it is paused.
        let least_s = impairment.latency.saturating_sub(impairment.jitter).as_secs_f64();
        let has_rival =
            self.evidence.faults.iter().filter(|it| it.step.fault.kind() == PlanKind::Link).count()
                > 1;
        if least_s > 0.0 && impairment.reorder == 0.0 && !self.was_away(vm) && !echoes.is_empty() {
            return match echoes.iter().find(|echo| echo.seconds < least_s / 2.0) {
                None => FaultEffect::Seen,
                Some(_) if has_rival => FaultEffect::Unobservable,
                Some(fast) => FaultEffect::Absent(format!(
                    "a round trip took {:.0} ms",
                    fast.seconds * 1000.0
                )),
            };
        }

        let passing = (1.0 - impairment.loss) * (1.0 - impairment.corrupt);
        let returned: BTreeSet<_> = echoes.iter().map(|echo| echo.beacon).collect();
        // The echoes of the last two may still be on their way.
        let due = sent.len().saturating_sub(2);
        if sent.iter().take(due).any(|beacon| !returned.contains(beacon)) {
            let is_lossy = passing < 1.0 && self.evidence.vms[peer].ever_heard.contains(&vm);
            if is_lossy { FaultEffect::Seen } else { FaultEffect::Unobservable }
        } else if !has_rival && passing.powi(due.try_into().unwrap_or(i32::MAX)) < CHANCE_MIN {
            FaultEffect::Absent(format!("none of {due} packets was lost"))
        } else {
            FaultEffect::Unobservable
        }
    }

    fn of_pause(&self, vm: usize) -> FaultEffect {
        if self.within(vm).next().is_some() {
            return FaultEffect::Absent(format!("{} still answered", self.label(vm)));
        }
        let length = self.fault.ending.saturating_sub(self.fault.began);
        if length < SILENCE_MIN || self.fault.healed == Duration::MAX {
            return FaultEffect::Unobservable;
        }
        let after = self.samples(vm).find(|it| it.asked > self.fault.healed);
        let (Some(before), Some(after)) = (self.before(vm), after) else {
            return FaultEffect::Unknown;
        };
        let host_s = after.answered.saturating_sub(before.asked + length / 2).as_secs_f64();
        let has_clock_run = after.seen.boot == before.seen.boot
            && after.seen.monotonic_s - before.seen.monotonic_s > host_s;
        if has_clock_run && self.evidence.pause_stops_clocks {
            return FaultEffect::Absent(format!("the clock of {} kept running", self.label(vm)));
        }
        FaultEffect::Seen
    }

    fn of_jump(&self, vm: usize, by_s: f64) -> FaultEffect {
        let Some(calm) = self.samples(vm).next() else { return FaultEffect::Unknown };
        // After a pause, the plan moves the wall clock ahead by its length.
        let mut tolerance_s = by_s.abs() / 2.0 + CLOCK_NOISE_S;
        for other in self.other_faults(vm) {
            match other.step.fault.kind() {
                PlanKind::Pause => {
                    tolerance_s += other.healed.saturating_sub(other.began).as_secs_f64();
                }
                PlanKind::ClockJump if other.healed > self.fault.began => {
                    return FaultEffect::Unobservable;
                }
                kind if kind.cuts_power() => return FaultEffect::Unobservable,
                _ => {}
            }
        }
        if tolerance_s >= by_s.abs() {
            return FaultEffect::Unobservable;
        }
        let lead_s = |sample: &GuestSample| sample.seen.wall_s - sample.seen.monotonic_s;
        let mut moves = self.within(vm).map(|sample| lead_s(sample) - lead_s(calm));
        if let Some(moved) = moves.find(|moved| (moved - by_s).abs() > tolerance_s) {
            return FaultEffect::Absent(format!(
                "the clock of {} had moved by {moved:+.1} s",
                self.label(vm)
            ));
        }
        self.within(vm).next().map_or_else(|| self.without_samples(&[vm]), |_| FaultEffect::Seen)
    }

    fn of_slow_flush(&self, vm: usize, by: Duration) -> FaultEffect {
        let (Some(first), Some(last)) = (self.within(vm).next(), self.within(vm).next_back())
        else {
            return FaultEffect::Unobservable;
        };
        let count = last.seen.flushes.count.saturating_sub(first.seen.flushes.count);
        let total_ms = last.seen.flushes.ms.saturating_sub(first.seen.flushes.ms);
        // A stalled flush only counts once it has ended, which may be after the fault.
        let has_stalled = self.samples(vm).zip(self.samples(vm).skip(1)).any(|(one, next)| {
            let flushed_ms = next.seen.flushes.ms.saturating_sub(one.seen.flushes.ms);
            next.asked > self.fault.began
                && by >= SILENCE_MIN
                && Duration::from_millis(flushed_ms) >= by / 2
        });
        // The first flush may have begun before the fault.
        if count < 3 && has_stalled && !self.was_away(vm) {
            FaultEffect::Seen
        } else if count < 3 || self.was_away(vm) {
            FaultEffect::Unobservable
        } else if Duration::from_millis(total_ms / count + 1) >= by / 2 {
            FaultEffect::Seen
        } else if Duration::from_millis(total_ms) < by {
            FaultEffect::Absent(format!("{count} flushes took {total_ms} ms in all"))
        } else {
            // The quick ones may be those of a disk that is not durable.
            FaultEffect::Unobservable
        }
    }

    fn of_power_cut(&self, vm: usize) -> FaultEffect {
        let after = self.samples(vm).find(|it| it.asked > self.fault.ending);
        match self.before(vm).zip(after) {
            Some((before, after)) if before.seen.boot != after.seen.boot => FaultEffect::Seen,
            Some(_) => FaultEffect::Absent(format!("{} did not boot again", self.label(vm))),
            None => FaultEffect::Unknown,
        }
    }
}
