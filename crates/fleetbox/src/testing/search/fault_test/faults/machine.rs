//! Clock jumps, slow flushes and power cuts. Their witnesses are the guest's clocks, its disk statistics and its boot ID.

use std::time::Duration;

use super::evidence::{FaultView, GuestSample, SILENCE_MIN};
use crate::api::cluster::PlanKind;
use crate::testing::search::history::FaultEffect;

/// How far a wall clock may drift or be slewed during a phase.
const CLOCK_NOISE_S: f64 = 0.5;

impl FaultView<'_> {
    pub(super) fn of_jump(&self, vm: usize, by_s: f64) -> FaultEffect {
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

    pub(super) fn of_slow_flush(&self, vm: usize, by: Duration) -> FaultEffect {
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

    pub(super) fn of_power_cut(&self, vm: usize) -> FaultEffect {
        let after = self.samples(vm).find(|it| it.asked > self.fault.ending);
        match self.before(vm).zip(after) {
            Some((before, after)) if before.seen.boot != after.seen.boot => FaultEffect::Seen,
            Some(_) => FaultEffect::Absent(format!("{} did not boot again", self.label(vm))),
            None => FaultEffect::Unknown,
        }
    }
}
