//! Defines [`FlushCut`], a power cut that happens at a chosen disk flush, such as the third one from now.
//!
//! Killing a VM takes too long to hit one disk request. So the *holder*, the process that runs the cluster's VMs and
//! serves their disks, first *stalls* the disk: it counts the flushes, and stops serving requests at the chosen one.
//! The disk's contents are then fixed, however late the power is cut. This needs a *durable* disk, one that loses its
//! unflushed writes in a power cut.

use std::time::Duration;

use super::Cluster;
use crate::api::vm::Vm;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::StallHold;
use crate::model::impairment::FlushSelector;

/// The default time that a power cut waits for the flush or acknowledged write that triggers it.
pub(super) const AIM_TIMEOUT: Duration = Duration::from_mins(2);
/// How long the flush is stalled before the cut. During this time, a program that does not wait for its flush can send
/// an acknowledgement, and the other members can reach the same flush.
const STALL_BEFORE_CUT: Duration = Duration::from_secs(1);

/// A power cut at a flush, returned by [`Cluster::cut_at_flush`].
///
/// ```no_run
/// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
/// let vm = cluster.vm("node-1")?;
/// cluster.cut_at_flush([&vm], 3).torn(7).during(vm.ssh("store compact")).await?;
/// vm.power_on().await?;
/// vm.ssh("store verify").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is applied"]
pub struct FlushCut {
    cluster: Cluster,
    members: Vec<String>,
    aim: FlushSelector,
    /// The seed that selects which unflushed blocks survive. With `None`, all are lost.
    torn: Option<u64>,
    timeout: Duration,
}

impl Cluster {
    /// Describes a power cut at the `nth` flush, counted from 1. That flush never completes.
    ///
    /// Each durable disk of these members counts its own flushes, and stalls at the `nth`. One second after the first
    /// disk stalls, all the members lose power. One `fsync` is usually one or two flushes. A write with the FUA flag
    /// counts as a flush, and a flush that follows no write does not.
    pub fn cut_at_flush<I: IntoIterator<Item: AsRef<str>>>(
        &self,
        members: I,
        nth: u64,
    ) -> FlushCut {
        FlushCut {
            cluster: self.clone(),
            members: members.into_iter().map(|name| name.as_ref().to_owned()).collect(),
            aim: FlushSelector { nth, from_kib: 0 },
            torn: None,
            timeout: AIM_TIMEOUT,
        }
    }

    /// Returns the sizes of the member's flushes since the last call.
    pub(crate) async fn take_flush_sizes_kib(&self, vm: &Vm) -> Result<Vec<u64>> {
        self.client().take_flush_sizes_kib(vm.id().name).await
    }
}

impl FlushCut {
    /// Begins the count with the first flush that stores at least this many KiB. Use it to aim at a checkpoint among
    /// small commits. Default: 0.
    pub fn count_from_kib(mut self, kib: u64) -> Self {
        self.aim.from_kib = kib;
        self
    }

    /// Keeps about half of the unflushed blocks, like [`Vm::power_cut_torn`]. Default: all are lost.
    pub fn torn(mut self, seed: u64) -> Self {
        self.torn = Some(seed);
        self
    }

    /// Sets how long to wait for the flush. Default: 2 minutes.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Waits for the flush, and cuts the power.
    ///
    /// # Errors
    /// In these cases, the VMs keep running:
    /// - [`ErrorKind::InvalidSpec`] if there is no member, or `nth` is 0.
    /// - [`ErrorKind::Unsupported`] if a member has no durable disk.
    /// - [`ErrorKind::TimedOut`] if the flush does not come.
    pub async fn apply(self) -> Result<()> {
        self.during(async { Ok(()) }).await
    }

    /// Like [`FlushCut::apply`], but runs `work` once the disks are counting. The work is dropped at the cut.
    ///
    /// # Errors
    /// Same as [`FlushCut::apply`], or the error of `work`, which cancels the cut.
    pub async fn during<T>(self, work: impl Future<Output = Result<T>>) -> Result<()> {
        // Keep the disks stalled until the power is off. Otherwise the flush could still complete.
        let _stall = Box::pin(self.stall(work)).await?;
        let vms = self.vms()?;
        let names = vms.iter().map(|vm| vm.id().name).collect();
        // One request cuts all members at the same instant, and `false` leaves them off. Each handle then finishes its
        // own stop, which closes its connections.
        self.cluster.client().power_cut(names, self.torn, false).await?;
        try_join_all(vms.iter().map(Vm::power_cut)).await.map(drop)
    }

    /// Runs `work` until a disk has stalled at the chosen flush and it is time for the cut. Dropping the returned hold
    /// releases the disks.
    pub(super) async fn stall<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<StallHold> {
        if self.members.is_empty() || self.aim.nth == 0 {
            return Err(Error::refused(
                "the power cut has no members, or has the flush number 0",
                "name a member, and count its flushes from 1",
            ));
        }
        let vms = self.vms()?;
        // This fails if a member has no durable disk.
        try_join_all(vms.iter().map(|vm| vm.durable_disks(None))).await?;

        let names = vms.iter().map(|vm| vm.id().name).collect();
        let mut hold = self.cluster.client().stall_flush(names, self.aim).await?;
        let stalled = async {
            match tokio::time::timeout(self.timeout, hold.reached()).await {
                Ok(reached) => reached?,
                Err(_) => return Err(self.timeout_error(&vms)),
            }
            tokio::time::sleep(STALL_BEFORE_CUT).await;
            Ok::<_, Error>(())
        };

        // `work` is first polled here, so the disks count all of its flushes. Only its failure ends the wait early. If
        // it succeeds, the pattern does not match, and `select!` keeps waiting for the stall.
        tokio::select! {
            stalled = stalled => stalled?,
            Err(error) = work => return Err(error),
        }
        Ok(hold)
    }

    fn vms(&self) -> Result<Vec<Vm>> {
        self.members.iter().map(|name| self.cluster.vm(name)).collect()
    }

    fn timeout_error(&self, vms: &[Vm]) -> Error {
        let message = format!(
            "flush {} did not come within {} on {}, so the power was not cut",
            self.aim.nth,
            humantime::format_duration(self.timeout),
            vms.iter().map(Vm::label).collect::<Vec<_>>().join(", ")
        );
        Error::new(ErrorKind::TimedOut, message).hint(
            "check that the program syncs to a durable disk, or aim at an earlier or smaller flush",
        )
    }
}
