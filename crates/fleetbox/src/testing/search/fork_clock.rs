//! Keeps the wall clocks of a forked cluster at the time of its snapshot.
//!
//! A jump to the present would be a fault of its own: PostgreSQL, for example, drops its replication connections. But the
//! members are restored one by one, and a boot takes its time from the host, so the clocks must be brought into line.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::agent::{MemberAgent, MemberRequest};
use crate::api::cluster::{ClockMover, Cluster};
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;

/// A reading is off by at most half of its round trip.
const GOOD_ROUND_TRIP: Duration = Duration::from_millis(50);
const READINGS_MAX: usize = 8;

/// With systemd, a time service would end the stay, and a booting member's units would start before its clock is set back.
pub(super) fn keeps_snapshot_time(cluster: &Cluster) -> bool {
    cluster.iter().all(|vm| vm.record().is_lean())
}

/// A guest's wall clock, as it runs without faults.
#[derive(Clone, Copy)]
pub(super) struct ForkClock {
    read_at: Instant,
    wall_s: f64,
    round_trip: Duration,
}

impl ForkClock {
    /// Moves each clock up to the one that is furthest ahead, so that none goes back.
    pub(super) async fn align(agents: &[Arc<MemberAgent>]) -> Result<Option<Self>> {
        let clocks = try_join_all(agents.iter().map(|agent| Self::read(agent))).await?;
        let now = Instant::now();
        let ahead =
            clocks.iter().copied().max_by(|a, b| a.seconds_at(now).total_cmp(&b.seconds_at(now)));
        let Some(ahead) = ahead else { return Ok(None) };
        let gaps = clocks.iter().map(|clock| ahead.seconds_at(now) - clock.seconds_at(now));
        try_join_all(agents.iter().zip(gaps).map(|(agent, gap)| agent.move_by(gap))).await?;
        Ok(Some(ahead))
    }

    /// Sets the clock of a member that has booted again.
    pub(super) async fn apply_to(self, agent: &MemberAgent) -> Result<()> {
        let own = Self::read(agent).await?;
        agent.move_by(self.seconds_at(own.read_at) - own.wall_s).await.map(drop)
    }

    fn seconds_at(self, time: Instant) -> f64 {
        self.wall_s + (time - self.read_at).as_secs_f64()
    }

    async fn read(agent: &MemberAgent) -> Result<Self> {
        let mut best = Self::read_once(agent).await?;
        for _ in 1..READINGS_MAX {
            if best.round_trip <= GOOD_ROUND_TRIP {
                break;
            }
            best = std::cmp::min_by_key(best, Self::read_once(agent).await?, |it| it.round_trip);
        }
        Ok(best)
    }

    async fn read_once(agent: &MemberAgent) -> Result<Self> {
        let asked = Instant::now();
        let wall_s = agent.call(MemberRequest::ReadClock).await?;
        let round_trip = asked.elapsed();
        Ok(Self { read_at: asked + round_trip / 2, wall_s, round_trip })
    }
}
