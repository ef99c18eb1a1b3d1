//! Pauses a VM, and checks that the pause worked: the guest must not answer during the fault. If pauses are known to
//! stop the guest's clocks and it has not rebooted, its monotonic clock must also have stopped.
//!
//! A fault test keeps asking each guest for a *sample* of its clocks and boot ID. The guest took it at some point
//! between the host times `asked` and `answered`.

use std::time::Duration;

use super::evidence::{FaultEffect, FaultView, SILENCE_MIN};
use crate::api::cluster::Cluster;
use crate::base::error::Result;
use crate::control::client::OutageHold;
use crate::control::message::Outage;

/// Pauses the VM until the returned hold is ended or dropped.
pub(super) async fn pause(cluster: &Cluster, vm: &str) -> Result<OutageHold> {
    cluster.client().outage(&cluster.member_name(vm)?, Outage::Paused).await
}

impl FaultView<'_> {
    /// Decides whether the VM was really paused. `Unknown` makes the test wait for more samples, so it is only returned
    /// after the pause, when the guest can send them. Until then, silence is `Unobservable`.
    pub(super) fn pause_effect(&self, vm: usize) -> FaultEffect {
        if self.has_sample_during(vm) {
            return FaultEffect::Absent(format!("{} still answered", self.label(vm)));
        }

        // Even a running guest may be silent during a short fault, and the clock can only be read once the VM has
        // resumed.
        let length = self.fault.ending.saturating_sub(self.fault.began);
        let is_healed = self.fault.healed != Duration::MAX;
        if length < SILENCE_MIN || !is_healed {
            return FaultEffect::Unobservable;
        }

        // A busy guest can be silent too, so compare its monotonic clock before and after the pause with the host's.
        let after = self.samples(vm).find(|sample| sample.asked > self.fault.healed);
        let (Some(before), Some(after)) = (self.last_sample_before(vm), after) else {
            return FaultEffect::Unknown;
        };
        // A stopped clock falls behind by the length of the pause, and a running one does not fall behind at all. The
        // threshold is halfway between the two. It uses the longest possible time between the samples, so that a slow
        // reply cannot make a stopped clock look as if it ran.
        let threshold_s = after.answered.saturating_sub(before.asked + length / 2).as_secs_f64();
        let guest_elapsed_s = after.seen.monotonic_s - before.seen.monotonic_s;
        let is_same_boot = after.seen.boot == before.seen.boot;
        let clock_kept_running = is_same_boot && guest_elapsed_s > threshold_s;
        // QEMU stops a paused guest's clocks, but cloud-hypervisor moves them ahead when it resumes the guest.
        if clock_kept_running && self.evidence.pause_stops_clocks {
            return FaultEffect::Absent(format!("the clock of {} kept running", self.label(vm)));
        }
        FaultEffect::Seen
    }
}
