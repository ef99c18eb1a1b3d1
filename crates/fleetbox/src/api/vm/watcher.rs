//! Lets a test's health check read a guest's logs before a reboot, stop or revert loses them.

use std::any::Any;
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;

use super::Vm;
use crate::base::erased::join::join_all;
use crate::base::mutex::unpoisoned;

pub(crate) trait LogWatcher: Any + Send + Sync {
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

/// Saves the findings before a power cut or reset loses the guests' journals.
///
/// That takes a moment, in which a program could finish a write or sync it late. So it is skipped where the instant of
/// the cut is the point of the test: on durable disks, and while one of the test's commands is running.
pub(crate) async fn save_findings_before_cut(vms: &[Vm]) {
    for vm in vms {
        let is_watched = vm.watcher().is_some();
        if !is_watched || vm.session().is_test_working() || vm.durable_disks(None).await.is_ok() {
            return;
        }
    }
    // A lean guest has no journal, and its console survives the cut. That is not enough to judge a user's kernel code.
    let loses_evidence =
        |vm: &&Vm| !vm.record().is_lean() || vm.record().spec.has_own_kernel_code();
    join_all(vms.iter().filter(loses_evidence).map(Vm::save_findings)).await;
}
