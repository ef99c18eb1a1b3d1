//! Pauses of a VM. Their witness is the VM's silence, and a clock that has stood still.

use std::time::Duration;

use super::evidence::{FaultEffect, FaultView, SILENCE_MIN};
use crate::api::cluster::Cluster;
use crate::base::error::Result;
use crate::control::client::OutageHold;
use crate::control::message::Outage;

pub(super) async fn pause(cluster: &Cluster, vm: &str) -> Result<OutageHold> {
    cluster.client().outage(&cluster.member_name(vm)?, Outage::Paused).await
}

impl FaultView<'_> {
    pub(super) fn pause_effect(&self, vm: usize) -> FaultEffect {
        if self.samples_during(vm).next().is_some() {
            return FaultEffect::Absent(format!("{} still answered", self.label(vm)));
        }
        let length = self.fault.ending.saturating_sub(self.fault.began);
        if length < SILENCE_MIN || self.fault.healed == Duration::MAX {
            return FaultEffect::Unobservable;
        }
        let after = self.samples(vm).find(|it| it.asked > self.fault.healed);
        let (Some(before), Some(after)) = (self.last_sample_before(vm), after) else {
            return FaultEffect::Unknown;
        };
        // This is the host's elapsed time less half of the pause. A guest clock that has stood still advances by less.
        let host_s = after.answered.saturating_sub(before.asked + length / 2).as_secs_f64();
        let has_clock_run = after.seen.boot == before.seen.boot
            && after.seen.monotonic_s - before.seen.monotonic_s > host_s;
        if has_clock_run && self.evidence.pause_stops_clocks {
            return FaultEffect::Absent(format!("the clock of {} kept running", self.label(vm)));
        }
        FaultEffect::Seen
    }
}
