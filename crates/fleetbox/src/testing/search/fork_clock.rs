//! Keeps the wall clocks of a *fork*, a cluster restored from a snapshot, in agreement while they continue from the
//! time of that snapshot.
//!
//! Letting the clocks jump to the present would be an unplanned fault: PostgreSQL, for example, drops its replication
//! connections. But clocks that stay in the past disagree, because the members are restored one after another, and a
//! member that boots again takes its time from the host. [`ForkClock`] corrects both cases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::agent::{MemberAgent, MemberRequest};
use crate::api::cluster::{ClockMover, Cluster};
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;

/// A reading is off by at most half of its round trip. One that is this fast needs no further attempt.
const GOOD_ROUND_TRIP: Duration = Duration::from_millis(50);
const READINGS_MAX: usize = 8;

/// Whether forks of this cluster continue from the snapshot's time instead of jumping to the present.
///
/// That only works for *lean* guests, which boot without systemd. With systemd, a time service would correct the clock,
/// and after a boot the units would start before the clock could be set back.
pub(super) fn keeps_snapshot_time(cluster: &Cluster) -> bool {
    cluster.iter().all(|vm| vm.record().is_lean())
}

/// A reading of a guest's wall clock, from which the host can compute what that clock should show at any later time.
#[derive(Clone, Copy)]
pub(super) struct ForkClock {
    /// The host's time of the reading, estimated as the middle of the round trip.
    read_at: Instant,
    /// The guest's time, in seconds since 1970.
    wall_s: f64,
    round_trip: Duration,
}

impl ForkClock {
    /// Moves every guest's clock forward to the one that is furthest ahead, so that no clock goes back. Returns that
    /// common clock, or `None` if there are no agents.
    pub(super) async fn align(agents: &[Arc<MemberAgent>]) -> Result<Option<Self>> {
        let clocks = try_join_all(agents.iter().map(|agent| Self::read(agent))).await?;

        // The readings were taken at different times, so compare what each clock shows at the same instant.
        let now = Instant::now();
        let furthest_ahead =
            clocks.iter().copied().max_by(|a, b| a.seconds_at(now).total_cmp(&b.seconds_at(now)));
        let Some(target) = furthest_ahead else { return Ok(None) };

        let lags_s = clocks.iter().map(|clock| target.seconds_at(now) - clock.seconds_at(now));
        try_join_all(agents.iter().zip(lags_s).map(|(agent, lag_s)| agent.move_by(lag_s))).await?;
        Ok(Some(target))
    }

    /// Sets the clock of a member that has booted again to this clock.
    pub(super) async fn apply_to(self, agent: &MemberAgent) -> Result<()> {
        let member_clock = Self::read(agent).await?;
        let correction_s = self.seconds_at(member_clock.read_at) - member_clock.wall_s;
        agent.move_by(correction_s).await?;
        Ok(())
    }

    /// Returns what the guest's clock shows at this host time, unless a fault has moved or stopped it.
    fn seconds_at(self, time: Instant) -> f64 {
        self.wall_s + (time - self.read_at).as_secs_f64()
    }

    /// Reads the clock until a round trip is fast enough, and returns the most accurate reading.
    async fn read(agent: &MemberAgent) -> Result<Self> {
        let mut best = Self::read_once(agent).await?;
        for _ in 1..READINGS_MAX {
            if best.round_trip <= GOOD_ROUND_TRIP {
                break;
            }
            let reading = Self::read_once(agent).await?;
            if reading.round_trip < best.round_trip {
                best = reading;
            }
        }
        Ok(best)
    }

    async fn read_once(agent: &MemberAgent) -> Result<Self> {
        let asked_at = Instant::now();
        let wall_s = agent.call(MemberRequest::ReadClock).await?;
        let round_trip = asked_at.elapsed();
        Ok(Self { read_at: asked_at + round_trip / 2, wall_s, round_trip })
    }
}
