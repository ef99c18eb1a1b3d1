//! Tracks the host ports that remote callers lend to members.
//!
//! A lent port leads to a stand-in: a loopback port of the caller's `fleetbox serve`. When that process ends, any other program
//! may get the same port number, so the guest must no longer be led there.

use std::collections::BTreeSet;

use super::HolderState;
use crate::model::spec::Name;

/// A port as the guest names it, and its stand-in.
type LentPort = (u16, u16);

#[derive(Default)]
pub(super) struct LentPorts {
    /// In the order of lending.
    active: Vec<LentPort>,
    /// The boot plan keeps naming these, for example across a reboot.
    withdrawn: BTreeSet<LentPort>,
}

impl LentPorts {
    /// The ports that the guest may use. The latest lender comes first, and wins.
    pub(super) fn current(&self, planned: &[LentPort]) -> Vec<LentPort> {
        let still_planned = planned.iter().filter(|port| !self.withdrawn.contains(port));
        self.active.iter().rev().chain(still_planned).copied().collect()
    }
}

impl HolderState {
    pub(in crate::holder) async fn lend(&self, vm: &Name, ports: &[LentPort]) {
        self.change_lent(vm, |lent| lent.active.extend(ports)).await;
    }

    pub(in crate::holder) async fn withdraw(&self, vm: &Name, ports: &[LentPort]) {
        self.change_lent(vm, |lent| {
            lent.active.retain(|port| !ports.contains(port));
            lent.withdrawn.extend(ports);
        })
        .await;
    }

    async fn change_lent(&self, vm: &Name, change: impl FnOnce(&mut LentPorts)) {
        change(self.lock().lent.entry(vm.clone()).or_default());
        // The gateway gets its rules before any step that can fail.
        if let Err(e) = self.apply_faults(&mut *self.faults.lock().await).await {
            log::warn!("apply the faults after a change of lent ports: {}", e.report());
        }
    }
}
