//! Defines [`Link`], a builder for a network fault that delays, drops or damages frames instead of blocking them all.
//! This file validates the settings and sends them to the *holder*, the process that runs the cluster's network, which
//! applies them to the traffic.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use super::Cluster;
use crate::api::fault::FaultGuard;
use crate::base::error::{Error, Result};
use crate::model::fault::FaultKind;
use crate::model::impairment::{Direction, Impairment};

/// The longest latency of an impaired link. A longer one is assumed to be a mistake.
const LINK_LATENCY_MAX: Duration = Duration::from_hours(1);
/// The packet size that every IPv4 link must support (RFC 791).
const MTU_MIN: u32 = 68;
/// The size of the largest IP packet.
const MTU_MAX: u32 = 65_535;

/// A builder for a slow or unreliable network link. Create one with [`Cluster::link`] or [`Cluster::link_between`],
/// then call [`Link::apply`].
///
/// The impairment applies to each direction separately and to every frame, broadcasts and ARP included. The host's own
/// traffic with the guest (SSH, connections, copies, name queries) is not affected.
///
/// ```no_run
/// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
/// use std::time::Duration;
///
/// let satellite = cluster
///     .link("node-1")
///     .latency(Duration::from_millis(300))
///     .jitter(Duration::from_millis(20))
///     .loss(0.01)
///     .bandwidth_kbit_per_s(10_000)
///     .apply()
///     .await?;
/// println!("reproduce with seed {:?}", satellite.seed());
/// satellite.heal().await
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is applied"]
pub struct Link {
    cluster: Cluster,
    vm: String,
    /// The member at the other end, or `None` to impair the traffic with every peer except the host.
    peer: Option<String>,
    pub(super) impairment: Impairment,
    pub(super) seed: Option<u64>,
}

impl Link {
    pub(super) fn new(cluster: Cluster, vm: &str, peer: Option<&str>) -> Self {
        Self {
            cluster,
            vm: vm.to_owned(),
            peer: peer.map(str::to_owned),
            impairment: Impairment::default(),
            seed: None,
        }
    }

    /// Delays each frame by `latency`, which must not exceed one hour. The round-trip time increases by twice this
    /// value. Default: no delay.
    pub fn latency(mut self, latency: Duration) -> Self {
        self.impairment.latency = latency;
        self
    }

    /// Varies the latency uniformly by plus or minus `jitter`, which must not exceed the latency. Frames stay in order
    /// unless you use [`Link::reorder`]. Default: no jitter.
    pub fn jitter(mut self, jitter: Duration) -> Self {
        self.impairment.jitter = jitter;
        self
    }

    /// Drops this fraction of frames: 0.1 drops one in ten, and 1.0 drops all. Default: 0.
    pub fn loss(mut self, share: f64) -> Self {
        self.impairment.loss = share;
        self
    }

    /// Duplicates this fraction of frames. Default: 0.
    pub fn duplicate(mut self, share: f64) -> Self {
        self.impairment.duplicate = share;
        self
    }

    /// Reorders this fraction of frames. Each is held until the next frame overtakes it, or for 100 ms if none follows.
    /// Default: 0.
    pub fn reorder(mut self, share: f64) -> Self {
        self.impairment.reorder = share;
        self
    }

    /// Flips one bit in this fraction of frames, leaving their addresses intact. Default: 0.
    pub fn corrupt(mut self, share: f64) -> Self {
        self.impairment.corrupt = share;
        self
    }

    /// Silently drops IP packets larger than `bytes`, simulating a path MTU discovery black hole. The range is 68 to
    /// 65,535. Default: no limit.
    pub fn mtu(mut self, bytes: u32) -> Self {
        self.impairment.mtu = Some(bytes);
        self
    }

    /// Impairs only the member's outgoing or incoming traffic. With a loss of 1, this produces half-open connections.
    /// Default: both directions.
    pub fn only(mut self, direction: Direction) -> Self {
        self.impairment.direction = Some(direction);
        self
    }

    /// Limits bandwidth, in units of 1,000 bits per second, counting whole Ethernet frames. Up to 200 ms of traffic is
    /// queued, and the excess is dropped. Default: no limit.
    pub fn bandwidth_kbit_per_s(mut self, kbit_per_s: u64) -> Self {
        self.impairment.bandwidth_kbit_per_s = Some(kbit_per_s);
        self
    }

    /// Sets the random seed. With the same seed, the n-th frame in each direction is always treated the same way. By
    /// default, a seed is chosen at random; [`FaultGuard::seed`] returns it.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Impairs the link until the returned guard is healed or dropped.
    ///
    /// # Errors
    /// These are checked up front:
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if no impairment is set, a value is out of range, or
    ///   both ends are the same member.
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if a member is unknown. The hint suggests the closest
    ///   name.
    /// - [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if a member is not running.
    pub async fn apply(self) -> Result<FaultGuard> {
        check(&self.impairment)?;
        let vm = self.cluster.member_name(&self.vm)?;
        let peer = self.peer.as_deref().map(|peer| self.cluster.member_name(peer)).transpose()?;
        if peer.as_ref() == Some(&vm) {
            return Err(super::network::same_member_error(&vm));
        }

        let vm = String::from(vm);
        let peer = peer.map(String::from);
        // Each `RandomState` has random keys, so any hash from it is a random number.
        let seed = self.seed.unwrap_or_else(|| RandomState::new().hash_one(0));
        let impairment = self.impairment;
        self.cluster.inject_fault(FaultKind::Link { vm, peer, impairment, seed }).await
    }
}

/// Checks that the impairment has an effect, and that its values are in range. Fault plans use this check too.
pub(super) fn check(impairment: &Impairment) -> Result<()> {
    // A direction only selects traffic, and does not impair it.
    let without_direction = Impairment { direction: None, ..*impairment };
    if without_direction == Impairment::default() {
        return Err(Error::refused(
            "no link impairment is set",
            "set a latency, loss, duplicate, reorder, corrupt, mtu or bandwidth",
        ));
    }
    if let Some(mtu) = impairment.mtu
        && !(MTU_MIN..=MTU_MAX).contains(&mtu)
    {
        return Err(Error::refused(
            format!("a link cannot have an mtu of {mtu}"),
            format!("use {MTU_MIN} to {MTU_MAX} bytes"),
        ));
    }
    for (name, share) in [
        ("loss", impairment.loss),
        ("duplicate", impairment.duplicate),
        ("reorder", impairment.reorder),
        ("corrupt", impairment.corrupt),
    ] {
        if !(0.0..=1.0).contains(&share) {
            return Err(Error::refused(
                format!("a link cannot have a {name} rate of {share}"),
                "use a fraction from 0 to 1",
            ));
        }
    }
    let latency = humantime::format_duration(impairment.latency);
    if impairment.latency > LINK_LATENCY_MAX {
        return Err(Error::refused(
            format!("a link cannot have a latency of {latency}"),
            "use an hour at most",
        ));
    }
    if impairment.jitter > impairment.latency {
        let jitter = humantime::format_duration(impairment.jitter);
        return Err(Error::refused(
            format!("a link cannot have a jitter of {jitter} around a latency of {latency}"),
            "use a latency that is at least as large as the jitter",
        ));
    }
    if impairment.bandwidth_kbit_per_s == Some(0) {
        return Err(Error::refused(
            "a link cannot have a bandwidth of 0",
            "use a loss of 1, or cut the link",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    fn good() -> Impairment {
        Impairment { latency: Duration::from_millis(50), loss: 0.1, ..Impairment::default() }
    }

    #[test]
    fn what_no_link_can_be_is_refused() {
        assert!(check(&good()).is_ok());
        let ms = Duration::from_millis;
        for bad in [
            Impairment::default(),
            Impairment { loss: -0.1, ..good() },
            Impairment { loss: f64::NAN, ..good() },
            Impairment { duplicate: 1.1, ..good() },
            Impairment { reorder: f64::INFINITY, ..good() },
            Impairment { latency: LINK_LATENCY_MAX + ms(1), ..good() },
            Impairment { jitter: ms(51), ..good() },
            Impairment { bandwidth_kbit_per_s: Some(0), ..good() },
            Impairment { corrupt: 2.0, ..good() },
            Impairment { mtu: Some(67), ..good() },
            Impairment { direction: Some(Direction::In), ..Impairment::default() },
        ] {
            let error = check(&bad).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidSpec, "{bad:?}");
            assert!(error.hint_text().is_some());
        }
    }

    #[test]
    fn it_is_the_same_after_the_wire() {
        let wire = serde_json::to_string(&good()).unwrap();
        assert_eq!(serde_json::from_str::<Impairment>(&wire).unwrap(), good());
    }
}
