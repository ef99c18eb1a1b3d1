//! Tracks *lent* ports: ports on a remote caller's own host that members may connect to.
//!
//! Connections to a lent port are routed to a loopback port of the caller's `fleetbox serve`. Once that process exits,
//! any other program may bind the same port number, so the route must be withdrawn.

use std::collections::BTreeSet;

use super::HolderState;
use crate::model::spec::Name;

/// The port that the guest connects to, and the loopback port that it is routed to.
type LentPort = (u16, u16);

#[derive(Default)]
pub(super) struct LentPorts {
    /// In the order of lending.
    active: Vec<LentPort>,
    /// Ports whose lender is gone. The member's boot plan may still list them, and is used again after a reboot.
    withdrawn: BTreeSet<LentPort>,
}

impl LentPorts {
    /// The ports that the guest may use. `planned` are those in the member's boot plan, from the caller that booted it.
    /// A later caller of the same running VM may lend the same guest port again. The first match is used, so the latest
    /// lender comes first.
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
        // Applying the faults also recomputes the egress rules, which contain the lent ports. A warning is enough,
        // because the gateway gets those rules before any step that can fail.
        if let Err(e) = self.apply_faults(&mut *self.faults.lock().await).await {
            log::warn!(
                "cannot apply the faults after a change of a remote caller's host ports: {}",
                e.report()
            );
        }
    }
}
