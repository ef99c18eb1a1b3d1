//! Measures in writes, rather than in time, how far a killed follower falls behind.
//!
//! Most systems only send a snapshot to a follower that has missed many writes. On a busy host, an outage of a fixed length
//! would silently test less.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::TestRun;
use crate::api::cluster::{FaultPlan, PlanKind};
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::load_plans::LAGGING_KILL_MIN;

const WRITES_WANTED: usize = 1000;
const WAIT_MAX: Duration = Duration::from_mins(2);

impl TestRun<'_> {
    /// Whether the only fault of this phase is a follower's long kill.
    pub(super) fn lets_follower_lag(&self, phase: &FaultPlan) -> bool {
        let faults = phase.steps().iter().filter(|step| step.fault.kind() != PlanKind::Run);
        let [step] = faults.collect::<Vec<_>>()[..] else { return false };
        let leader = unpoisoned(&self.state).leader;
        // Other clients only get a line in the report, which a random plan's kill should not cause.
        let is_long = step.length >= LAGGING_KILL_MIN
            && (self.is_unthrottled() || step.length >= self.profile.fault_length() * 2);
        step.fault.kind() == PlanKind::Kill
            && is_long
            && self.vms.len() > 1
            && self.members_of(step).iter().any(|member| Some(*member) != leader)
    }

    fn is_unthrottled(&self) -> bool {
        self.test.load.client.is_some()
            && self.test.interval.is_none_or(|interval| interval.is_zero())
    }

    /// Delays the first step during such a kill, which may be the compaction, or else the restart.
    pub(super) async fn await_lag(&self) {
        let Some(before) = unpoisoned(&self.state).writes_before_lag.take() else { return };
        let missed = || self.clients.progress.borrow().acknowledged - before;
        log::debug!("the follower has missed {} writes in the planned time", missed());
        let keep_writing = async {
            while missed() < WRITES_WANTED {
                let since = Instant::now();
                if !self.clients.wait_for(self.patience, |it| it.has_write_since(since)).await {
                    break;
                }
            }
        };
        // Commands and throttled clients would only use up the time.
        let is_unthrottled = self.is_unthrottled();
        if is_unthrottled {
            drop(timeout(WAIT_MAX, keep_writing).await);
        }
        let missed = missed();
        if missed < WRITES_WANTED {
            let hint =
                if is_unthrottled { "" } else { "; use --client without --interval for more" };
            let gap = format!("a follower that falls more than {missed} writes behind{hint}");
            unpoisoned(&self.state).not_tested.push(gap);
        }
    }
}
