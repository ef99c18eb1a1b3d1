//! Owns the contract between the holder and a virtual machine monitor: what a running VM can be asked to do.
//! It must not know any particular VMM.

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

/// The files in the scratch directory that the holder writes for a VMM which restores a VM from a directory.
pub(super) const RESTORE_FILES: [&str; 2] = ["config.json", "state.json"];

pub(crate) type VmFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Why a VM is no longer running; `None` while it is.
pub(crate) type EndWatch = watch::Receiver<Option<String>>;

/// A running VM. Every method may be called at any time and more than once. After the VM has ended, the
/// methods do nothing and succeed. Dropping the VM kills the VMM.
pub(crate) trait BackendVm: Send + Sync {
    /// Presses the power button; the guest decides how to react.
    fn power_button(&self) -> VmFuture<'_, ()>;
    /// Presses the reset button. A paused VM runs again afterwards.
    fn reset(&self) -> VmFuture<'_, ()>;
    /// Stops the processors, if the backend is [able](Capabilities) to. Not called on a paused VM.
    fn pause(&self) -> VmFuture<'_, ()>;
    /// Starts the processors again. Not called on a VM that is not paused.
    fn resume(&self) -> VmFuture<'_, ()>;
    /// Asks the guest to give up that much of its memory, if the backend is [able](Capabilities) to; 0 gives all of it
    /// back. The guest decides when it follows.
    fn set_balloon(&self, mib: u32) -> VmFuture<'_, ()>;
    /// Impairs the disk or makes it good again, if the backend is [able](Capabilities) to.
    fn set_disk(&self, disk: DiskImpairment) -> VmFuture<'_, ()>;
    /// Pulls the cables of these NICs, and plugs those of all others in, if the backend is [able](Capabilities)
    /// to. The first NIC is number 0.
    fn set_unplugged<'a>(&'a self, nics: &'a BTreeSet<usize>) -> VmFuture<'a, ()> {
        let able = if nics.is_empty() { Ok(()) } else { Err(unsupported("pull network cables")) };
        Box::pin(async { able })
    }
    /// Puts a NIC with that MAC address into a free slot, if the backend is [able](Capabilities) to. `port` is the
    /// end of its port.
    fn attach_nic<'a>(&'a self, _mac: &'a str, _port: OwnedFd) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("attach NICs")) })
    }
    /// Takes out the attached NIC with that MAC address. Returns once the guest has let it go.
    fn detach_nic<'a>(&'a self, _mac: &'a str) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("detach NICs")) })
    }
    /// Impairs the extra disks in these slots, and makes all others good again.
    fn set_slots<'a>(&'a self, _slots: &'a BTreeMap<u8, DiskImpairment>) -> VmFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
    /// The disks whose write caches the holder has, by their names.
    fn durable_disks(&self) -> BTreeMap<String, Arc<DurableDisk>> {
        BTreeMap::new()
    }

    /// Puts an extra disk into its slots, which are free.
    fn attach_disk<'a>(&'a self, _disk: &'a DiskPlan) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("attach disks")) })
    }
    /// Takes out an extra disk. Returns once the guest has let it go.
    fn detach_disk<'a>(&'a self, _disk: &'a DiskPlan) -> VmFuture<'a, ()> {
        Box::pin(async { Err(unsupported("detach disks")) })
    }
    /// Gives the root disk a larger size.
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
    /// Where its stub for gdb listens, if it has one.
    fn gdb(&self) -> Option<SocketAddr> {
        None
    }
    /// Saves the VM as it is at one instant, if the backend is [able](Capabilities) to, and then lets it run on
    /// unless it was `paused`. `ports` are as many spare ports as it has, which the guest does not see. When this returns, the files are
    /// complete and on the host's disk.
    fn save<'a>(
        &'a self,
        plan: &'a SavePlan,
        paused: bool,
        ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> VmFuture<'a, SaveOutcome>;
    /// Like [`BackendVm::save`] for a running VM, but begins before its guest is [prepared](SaveBarrier::prepared).
    /// Returns `None` if that does not work out. The VM then runs, and nothing is left of the attempt.
    fn save_early<'a>(
        &'a self,
        _plan: &'a SavePlan,
        _ports: Vec<OwnedFd>,
        _together: &'a SaveBarrier,
    ) -> VmFuture<'a, Option<SaveOutcome>> {
        Box::pin(async { Ok(None) })
    }
    /// Copies the VM's own disk as it is at one instant, without its backing files, to `target`, an empty overlay
    /// on the same backing file. Fails if the backend [holds back writes](crate::Capabilities::holds_back_writes). The VM runs
    /// on meanwhile. When this returns, the file is complete and on the host's disk.
    fn copy_disk<'a>(&'a self, target: &'a Path) -> VmFuture<'a, ()>;
    /// Kills the VMM at once, as a power cut would.
    fn kill(&self) -> VmFuture<'_, ()>;
    /// A channel that gets the reason when the VM has ended.
    fn ended(&self) -> EndWatch;
    /// Counts how often the VM was reset, by its guest or by [`BackendVm::reset`].
    fn resets(&self) -> watch::Receiver<u32>;
}

fn unsupported(what: &str) -> Error {
    Error::new(ErrorKind::Unsupported, format!("this backend cannot {what}"))
}

/// The outcome of a save.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SaveOutcome {
    /// How long the guest stood still.
    pub paused: Duration,
}

/// Keeps VMs that are saved together paused until all of them stand still: a frame that one sent to another is
/// then in the state of both, or of neither.
#[derive(Debug)]
pub(crate) struct SaveBarrier {
    members: usize,
    /// The number of VMs that stand still; `None` once one has failed.
    paused_count: watch::Sender<Option<usize>>,
    /// Whether the guests are prepared for the snapshot, once that is known.
    prepared: Arc<SetOnce<bool>>,
    /// Whether this handle's VM has waited in vain.
    has_given_up: AtomicBool,
}

impl SaveBarrier {
    pub(crate) fn of(members: usize) -> Self {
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
            ..Self::of(self.members)
        }
    }

    /// Whether this handle's VM was not saved because another had failed.
    pub(crate) fn has_given_up(&self) -> bool {
        self.has_given_up.load(Ordering::Relaxed)
    }

    /// Reports whether the caller has prepared all guests, or has given up.
    pub(crate) fn set_prepared(&self, is_prepared: bool) {
        // The first report counts.
        let _ = self.prepared.set(is_prepared);
    }

    /// Waits for that report.
    pub(crate) async fn prepared(&self) -> bool {
        *self.prepared.wait().await
    }

    /// Reports that one more VM stands still. Waits until all do or one has failed; returns whether all do.
    pub(crate) async fn wait(&self) -> bool {
        self.paused_count.send_modify(|still| *still = still.map(|still| still + 1));
        let mut still = self.paused_count.subscribe();
        let all = |still: &Option<usize>| still.is_none_or(|still| still >= self.members);
        // `self` has the sender, so waiting cannot fail.
        let are_all_still = still.wait_for(all).await.is_ok_and(|still| still.is_some());
        self.has_given_up.store(!are_all_still, Ordering::Relaxed);
        are_all_still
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
        let barrier = SaveBarrier::of(2);
        let (first, second) = tokio::join!(barrier.wait(), barrier.wait());
        assert!(first && second);
        let barrier = SaveBarrier::of(2);
        let (first, ()) = tokio::join!(barrier.wait(), async { barrier.fail() });
        assert!(!first);
    }
}
