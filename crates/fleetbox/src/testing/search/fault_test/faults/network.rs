//! Cuts, partitions and impaired links. Their witness is the beacons that the agents send each other.

use std::collections::BTreeSet;
use std::time::Duration;

use super::evidence::FaultView;
use crate::api::cluster::{Cluster, FaultPlan, PlanKind, PlannedFault};
use crate::base::error::Result;
use crate::guest::cluster::KEEP_NEIGHBOURS;
use crate::model::impairment::Impairment;
use crate::testing::search::history::FaultEffect;

const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);
/// A lossy link may let all beacons pass by chance. Below this probability, it has not lost any because it is not lossy.
const CHANCE_MIN: f64 = 1e-6;

/// A member that no longer hears a peer must still be able to send to it, so it must not forget that peer's MAC address.
pub(in crate::testing::search::fault_test) async fn prepare_cuts(
    fork: &Cluster,
    phase: &FaultPlan,
) -> Result<()> {
    for vm in fork {
        let mut unheard = Vec::new();
        for step in phase.steps() {
            if let PlannedFault::Cut { from, to } = &step.fault
                && to == vm.label()
            {
                unheard.push(fork.vm(from)?.address().to_string());
            }
        }
        if !unheard.is_empty() {
            let mut command = vm.script(KEEP_NEIGHBOURS);
            command.args(unheard).sudo().prefer_agent().timeout(PREPARATION_TIMEOUT).run().await?;
        }
    }
    Ok(())
}

impl FaultView<'_> {
    pub(super) fn of_cut(&self, from: usize, to: usize) -> FaultEffect {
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
    pub(super) fn of_link(&self, vm: usize, peer: usize, impairment: &Impairment) -> FaultEffect {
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
}
