//! Moves a guest's wall clock for the duration of a fault, and checks that it really moved.
//!
//! A jump does not affect the monotonic clock, so the offset between the guest's two clocks must change by the size of
//! the jump.
//!
//! The check uses *samples*, the readings of both clocks that a fault test keeps taking in each guest during a *phase*,
//! a group of overlapping faults.

use super::evidence::{FaultEffect, FaultView, GuestSample};
use crate::api::cluster::PlanKind;
use crate::api::cluster::fault_plan::clock::{MemberBoot, PlanClock};
use crate::api::vm::Vm;
use crate::base::error::Result;

/// How far a wall clock may drift or be slewed during a phase.
const CLOCK_NOISE_S: f64 = 0.5;

/// A guest whose clock was moved. Dropping this moves the clock back.
pub(crate) struct ShiftedClock {
    vm: Vm,
    by_ms: i64,
    /// A jump that began late can last into the member's next power cut, which undoes it.
    boot: MemberBoot,
    /// Cleared by `move_back`, so that `drop` does not reverse the jump a second time.
    is_shifted: bool,
}

pub(super) async fn jump(vm: Vm, by_ms: i64, clock: &PlanClock) -> Result<ShiftedClock> {
    let boot = clock.current_boot();
    clock.jump(&vm, by_ms, &boot).await?;
    Ok(ShiftedClock { vm, by_ms, boot, is_shifted: true })
}

impl ShiftedClock {
    pub(super) async fn move_back(mut self, clock: &PlanClock) -> Result<()> {
        clock.jump(&self.vm, -self.by_ms, &self.boot).await?;
        self.is_shifted = false;
        Ok(())
    }
}

impl Drop for ShiftedClock {
    fn drop(&mut self) {
        if !self.is_shifted || self.boot.has_ended() {
            return;
        }
        // Without a runtime the clock cannot be moved back.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let vm = self.vm.clone();
        let by_ms = self.by_ms;
        runtime.spawn(async move {
            if let Err(e) = vm.clock_jump(-by_ms).await {
                log::warn!("failed to move the clock back: {}", e.report());
            }
        });
    }
}

impl FaultView<'_> {
    /// Decides whether the VM's wall clock stayed shifted by about `by_ms` throughout the fault.
    ///
    /// The result is `Unknown` while samples are missing, and the test then waits for more. It is `Unobservable` if
    /// another fault or a tiny jump means that no sample could tell.
    pub(super) fn clock_jump_effect(&self, vm: usize, by_ms: i64) -> FaultEffect {
        #[expect(clippy::cast_precision_loss, reason = "100 years in ms need 42 bits")]
        let by_s = by_ms as f64 / 1000.0;
        // The first sample is from before the phase's faults.
        let Some(baseline) = self.samples(vm).next() else { return FaultEffect::Unknown };

        // A reading counts if it is closer to the jump than to no jump, with an allowance for drift.
        let mut tolerance_s = by_s.abs() / 2.0 + CLOCK_NOISE_S;
        // Faults that are already healed matter too, because they came after the baseline. Only a jump is undone.
        for other in self.other_faults(vm) {
            match other.step.fault.kind() {
                // After a pause, the plan advances the wall clock by the length of the pause.
                PlanKind::Pause => {
                    tolerance_s += other.healed.saturating_sub(other.began).as_secs_f64();
                }
                // An overlapping jump changes the same offset.
                PlanKind::ClockJump if other.healed > self.fault.began => {
                    return FaultEffect::Unobservable;
                }
                // A boot restarts the monotonic clock, which invalidates the baseline.
                kind if kind.cuts_power() => return FaultEffect::Unobservable,
                _ => {}
            }
        }
        // With such a wide tolerance, a clock that never moved would pass too.
        if tolerance_s >= by_s.abs() {
            return FaultEffect::Unobservable;
        }

        let offset_s = |sample: &GuestSample| sample.seen.wall_s - sample.seen.monotonic_s;
        for sample in self.samples_during(vm) {
            let moved_s = offset_s(sample) - offset_s(baseline);
            if (moved_s - by_s).abs() > tolerance_s {
                let label = self.label(vm);
                return FaultEffect::Absent(format!(
                    "the clock of {label} had moved by {moved_s:+.1} s"
                ));
            }
        }
        if self.has_sample_during(vm) {
            FaultEffect::Seen
        } else {
            self.effect_without_samples(&[vm])
        }
    }
}
