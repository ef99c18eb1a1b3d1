//! Jumps of a guest's wall clock. Their witness is that clock's lead over the monotonic one.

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
    pub(super) fn clock_jump_effect(&self, vm: usize, by_ms: i64) -> FaultEffect {
        #[expect(clippy::cast_precision_loss, reason = "100 years in ms need 42 bits")]
        let by_s = by_ms as f64 / 1000.0;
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
        let mut moves = self.samples_during(vm).map(|sample| lead_s(sample) - lead_s(calm));
        if let Some(moved) = moves.find(|moved| (moved - by_s).abs() > tolerance_s) {
            return FaultEffect::Absent(format!(
                "the clock of {} had moved by {moved:+.1} s",
                self.label(vm)
            ));
        }
        self.samples_during(vm)
            .next()
            .map_or_else(|| self.effect_without_samples(&[vm]), |_| FaultEffect::Seen)
    }
}
