//! The interface between the holder (the process that runs a cluster's VMs) and a *backend*, which drives one kind of
//! VMM. `BackendVm` lists what can be done with a running VM, and `SaveBarrier` synchronizes the VMs that are saved in
//! one snapshot.
//!
//! Nothing here is specific to one VMM.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{SetOnce, watch};

use super::block::DurableDisk;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::disk::DiskPlan;
use crate::model::impairment::DiskImpairment;
use crate::model::saved::SavePlan;

/// The files that the holder writes to the scratch directory for cloud-hypervisor, which restores a VM from a
/// directory.
pub(super) const RESTORE_FILES: [&str; 2] = ["config.json", "state.json"];

/// The boxed future that the methods of [`BackendVm`] return.
pub(crate) type VmFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Holds `None` while a VM runs, and then the reason why it ended.
pub(crate) type EndWatch = watch::Receiver<Option<String>>;

/// A running VM. Dropping it kills the VMM.
///
/// Every method may be called at any time and more than once. After the VM has ended, the methods do nothing and
/// succeed. Not every backend supports every method; `Capabilities` lists the differences.
pub(crate) trait BackendVm: Send + Sync {
    /// Presses the power button; the guest decides how to react.
    fn power_button(&self) -> VmFuture<'_, ()>;
    /// Presses the reset button. A paused VM runs again afterwards.
    fn reset(&self) -> VmFuture<'_, ()>;
    /// Stops the guest's CPUs. Never called on a paused VM.
    fn pause(&self) -> VmFuture<'_, ()>;
    /// Restarts the guest's CPUs. Only called on a paused VM.
    fn resume(&self) -> VmFuture<'_, ()>;
    /// Asks the guest's balloon driver to give up `mib` of its memory, which it may do later. Zero returns all memory
    /// to the guest.
    fn set_balloon(&self, mib: u32) -> VmFuture<'_, ()>;
    /// Replaces the root disk's *impairment*, its injected slowness and errors. The default value removes them all.
    fn set_disk(&self, disk: DiskImpairment) -> VmFuture<'_, ()>;
    /// Unplugs the cables of these NICs, and plugs in all others. The main NIC is number 0.
    fn set_unplugged<'a>(&'a self, nics: &'a BTreeSet<usize>) -> VmFuture<'a, ()> {
        let result = if nics.is_empty() { Ok(()) } else { Err(unsupported("pull network cables")) };
        Box::pin(async { result })
    }
    /// Hot-plugs a NIC with this MAC address into a free slot. `port` is the guest's end of its network port.
    fn attach_nic<'a>(&'a self, _mac: &'a str, _port: OwnedFd) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("attach NICs")) })
    }
    /// Removes the hot-plugged NIC with this MAC address. Returns once the guest has released it.
    fn detach_nic<'a>(&'a self, _mac: &'a str) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("detach NICs")) })
    }
    /// Impairs the extra disks in these slots, and heals all other extra disks. The default succeeds, because a backend
    /// without extra disks has nothing to impair or heal.
    fn set_extra_disk_faults<'a>(
        &'a self,
        _slots: &'a BTreeMap<u8, DiskImpairment>,
    ) -> VmFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
    /// The VM's *durable disks*, which lose unflushed writes in a power cut, by name. The holder serves these disks
    /// itself, and keeps their write caches.
    fn durable_disks(&self) -> BTreeMap<String, Arc<DurableDisk>> {
        BTreeMap::new()
    }

    /// Hot-plugs an extra disk into the slots that its plan names, which must be free.
    fn attach_disk<'a>(&'a self, _disk: &'a DiskPlan) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("attach disks")) })
    }
    /// Removes an extra disk. Returns once the guest has released it.
    fn detach_disk<'a>(&'a self, _disk: &'a DiskPlan) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("detach disks")) })
    }
    /// Enlarges the root disk to this size.
    fn grow_disk(&self, _bytes: u64) -> VmFuture<'_, ()> {
        Box::pin(async { Err(unsupported("grow disks")) })
    }
    /// Sends bytes to the guest's serial console.
    fn type_in<'a>(&'a self, _bytes: &'a [u8]) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("write to consoles")) })
    }
    /// Writes the guest's memory and registers to the file, as an ELF core. It is an error if the VM ends meanwhile.
    fn dump_memory(&self, _file: OwnedFd) -> VmFuture<'_, ()> {
        Box::pin(async { Err(unsupported("dump memory")) })
    }
    /// The address of the VMM's gdb stub, if it is enabled.
    fn gdb(&self) -> Option<SocketAddr> {
        None
    }
    /// Saves the VM's state at one instant, and then resumes the VM unless it was `paused` before. When this returns,
    /// the files are complete and synced.
    ///
    /// `ports` contains a spare, disconnected network port for each NIC, for backends that start a second VMM in order
    /// to save. The VM stays paused at least until all VMs that share the `barrier` have paused.
    fn save<'a>(
        &'a self,
        plan: &'a SavePlan,
        paused: bool,
        ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> VmFuture<'a, SaveOutcome>;
    /// Like [`BackendVm::save`] for a running VM, but starts copying before the guest is
    /// [prepared](SaveBarrier::prepared).
    ///
    /// Returns `None` if the caller must use an ordinary save instead. The VM is then running, and the attempt has left
    /// no files behind.
    fn save_early<'a>(
        &'a self,
        _plan: &'a SavePlan,
        _ports: Vec<OwnedFd>,
        _together: &'a SaveBarrier,
    ) -> VmFuture<'a, Option<SaveOutcome>> {
        Box::pin(async { Ok(None) })
    }
    /// Makes a point-in-time copy of the root disk's overlay, without its backing files, while the VM keeps running.
    /// `target` must be an empty overlay on the same backing file. When this returns, it is complete and synced.
    ///
    /// Fails if the backend [holds back writes](crate::Capabilities::holds_back_writes).
    fn copy_disk<'a>(&'a self, target: &'a Path) -> VmFuture<'a, ()>;
    /// Kills the VMM at once, as a power cut would.
    fn kill(&self) -> VmFuture<'_, ()>;
    /// A channel that receives the reason when the VM ends.
    fn ended(&self) -> EndWatch;
    /// Counts how often the VM was reset, by its guest or by [`BackendVm::reset`].
    fn resets(&self) -> watch::Receiver<u32>;
}

fn unsupported(action: &str) -> Error {
    Error::new(ErrorKind::Unsupported, format!("this backend cannot {action}"))
}

/// The outcome of a save.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SaveOutcome {
    /// How long the guest was paused.
    pub paused: Duration,
}

/// Keeps the VMs of one snapshot paused until all of them have paused.
///
/// If one VM resumed earlier, it could send a frame to another that is still running. The snapshot would then contain
/// a frame that was received but never sent.
#[derive(Debug)]
pub(crate) struct SaveBarrier {
    members: usize,
    /// The number of VMs that have paused, or `None` once one has failed.
    paused_count: watch::Sender<Option<usize>>,
    /// Whether the caller has *prepared* the guests by starting the snapshot helper in each, the program that gives a
    /// restored guest its new identity. Unset until it reports.
    prepared: Arc<SetOnce<bool>>,
    /// Whether [`SaveBarrier::wait`] has returned false on this handle. Unlike the other fields, it is not shared.
    has_given_up: AtomicBool,
}

impl SaveBarrier {
    /// Creates a barrier for this number of VMs.
    pub(crate) fn new(members: usize) -> Self {
        Self {
            members,
            paused_count: watch::Sender::new(Some(0)),
            prepared: Arc::default(),
            has_given_up: AtomicBool::default(),
        }
    }

    /// A handle on the same barrier, for one VM.
    pub(crate) fn for_one_vm(&self) -> Self {
        Self {
            paused_count: self.paused_count.clone(),
            prepared: self.prepared.clone(),
            ..Self::new(self.members)
        }
    }

    /// Whether this handle's VM was not saved because another had failed. The holder uses this to report the original
    /// failure, and not its consequences.
    pub(crate) fn has_given_up(&self) -> bool {
        self.has_given_up.load(Ordering::Relaxed)
    }

    /// Reports whether the caller has prepared all guests, or has given up.
    pub(crate) fn set_prepared(&self, is_prepared: bool) {
        // The first report counts.
        let _ = self.prepared.set(is_prepared);
    }

    /// Waits for [`SaveBarrier::set_prepared`], and returns its value.
    pub(crate) async fn prepared(&self) -> bool {
        *self.prepared.wait().await
    }

    /// Reports that one more VM has paused, and waits for the others. Returns false if one of them fails.
    pub(crate) async fn wait(&self) -> bool {
        self.paused_count.send_modify(|count| {
            if let Some(count) = count {
                *count += 1;
            }
        });

        let is_decided = |count: &Option<usize>| count.is_none_or(|count| count >= self.members);
        let mut paused_count = self.paused_count.subscribe();
        // `self` holds a sender, so the channel cannot close.
        let all_paused = paused_count.wait_for(is_decided).await.is_ok_and(|count| count.is_some());
        self.has_given_up.store(!all_paused, Ordering::Relaxed);
        all_paused
    }

    /// Reports that one VM failed, so that the others do not wait for it.
    pub(crate) fn fail(&self) {
        self.paused_count.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_wait_for_the_last_and_none_for_one_that_failed() {
        let barrier = SaveBarrier::new(2);
        let (first, second) = tokio::join!(barrier.wait(), barrier.wait());
        assert!(first && second);
        let barrier = SaveBarrier::new(2);
        let (first, ()) = tokio::join!(barrier.wait(), async { barrier.fail() });
        assert!(!first);
    }
}
