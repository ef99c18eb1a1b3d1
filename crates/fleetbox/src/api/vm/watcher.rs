//! Lets a test's health check read a guest's logs before a reboot, stop or revert loses them. The *health check*
//! searches those logs for problems, such as a kernel oops. Each problem is a *finding*.
//!
//! The health check registers itself on the VM as a [`LogWatcher`]. Each method that is about to lose logs first calls
//! [`Vm::save_findings`], which does nothing outside a test.

use std::any::Any;
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;

use super::Vm;
use crate::base::erased::join::join_all;
use crate::base::mutex::unpoisoned;

/// The health check, as seen from a VM. It is a trait because `api::health` imports this module, not the reverse.
pub(crate) trait LogWatcher: Any + Send + Sync {
    /// Searches the guest's logs now, and keeps any health problems for the test's verdict.
    fn save_findings(&self) -> BoxFuture<'_, ()>;
}

impl Vm {
    pub(crate) fn set_watcher(&self, watcher: Weak<impl LogWatcher>) {
        *unpoisoned(&self.inner.watcher) = Some(watcher);
    }

    pub(crate) fn watcher(&self) -> Option<Arc<dyn LogWatcher>> {
        unpoisoned(&self.inner.watcher).as_ref()?.upgrade()
    }

    pub(crate) async fn save_findings(&self) {
        if let Some(watcher) = self.watcher() {
            watcher.save_findings().await;
        }
    }
}

/// Runs the health checks before a power cut or reset loses the journals of these guests.
///
/// That takes a moment, in which a program could finish a write or sync it late, and so hide a lost write. All checks
/// are therefore skipped where the exact instant of the cut matters: if any of the VMs has a durable disk (one that
/// loses its unflushed writes), or while one of the test's commands is running. The VMs are cut together, so checking
/// any one of them would delay the cut for all.
pub(crate) async fn save_findings_before_cut(vms: &[Vm]) {
    for vm in vms {
        let is_watched = vm.watcher().is_some();
        if !is_watched || vm.session().is_test_working() {
            return;
        }
        let has_durable_disk = vm.durable_disks(None).await.is_ok();
        if has_durable_disk {
            return;
        }
    }

    // A lean guest boots without systemd, so it has no journal to lose. Its console log survives the cut, so it needs
    // no check now. The exception is a guest with the user's own kernel or modules. Its check also asks which builds
    // are running, and reads kernel reports that a quiet console does not show.
    let loses_evidence =
        |vm: &&Vm| !vm.record().is_lean() || vm.record().spec.has_own_kernel_code();
    join_all(vms.iter().filter(loses_evidence).map(Vm::save_findings)).await;
}
