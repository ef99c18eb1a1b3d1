//! Applies a [`NetworkFaultConfig`] to the kernel network.
//!
//! The configuration describes the combined effect of all faults. [`KernelFaults`] compares it with what is installed,
//! and applies the difference. *Cuts*, which block one direction between two members, and isolation become nftables set
//! elements (`cut`). Each impaired link gets a *relay*, a thread that passes the member's frames through one *stage*
//! per fault (`relay`). If the kernel has no nftables for bridges, relays also implement cuts and anti-spoofing checks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::relay::{Relay, SenderDuty};
use super::{Cut, KernelNetwork};
use crate::holder::net::fault_config::NetworkFaultConfig;
use crate::holder::net::impairment::{LinkStageConfig, SourceAddresses};
use crate::holder::net::port::PortChange;
use crate::model::address;
use crate::model::impairment::Impairment;

/// The cuts and relays that are currently installed.
#[derive(Debug)]
pub(crate) struct KernelFaults {
    network: KernelNetwork,
    /// Whether the nftables table for cuts could be created. `None` until the first cut.
    kernel_cuts: Option<bool>,
    cuts: BTreeSet<Cut>,
    /// Keyed by tap number.
    relays: BTreeMap<u32, ActiveRelay>,
}

#[derive(Debug)]
struct ActiveRelay {
    relay: Relay,
    stages: Vec<LinkStageConfig>,
}

impl KernelFaults {
    pub(crate) fn new(network: KernelNetwork) -> Self {
        Self { network, kernel_cuts: None, cuts: BTreeSet::new(), relays: BTreeMap::new() }
    }

    /// Makes the network match `config`. An error can leave it partly applied, and the next call retries the rest.
    pub(crate) async fn apply(&mut self, config: &NetworkFaultConfig) -> io::Result<()> {
        let cuts = !(config.cuts.is_empty() && config.isolated.is_empty());
        let kernel_cuts = cuts && self.kernel_can_cut().await;
        let mut links = config.links.clone();
        if cuts && !kernel_cuts {
            emulate_cuts_with_loss(config, &mut links);
        }
        // Where the kernel cannot check a tap's source addresses, or tell the gateway which member sent a frame, a
        // relay does, even with no fault to apply. A booting member's tap may not exist yet, and is left to a later
        // call.
        let existing = config.senders.keys().filter(|tap| !config.booting.contains(tap));
        for tap in existing.filter(|tap| self.network.needs_relay(**tap)) {
            links.entry(*tap).or_default();
        }
        let target_cuts =
            if kernel_cuts { cut_elements(config, &links, &self.relays) } else { BTreeSet::new() };
        // Starting or stopping a relay changes a member's bridge port. Add cuts before that and remove them afterwards,
        // so that no frame slips through a cut that stays in force.
        let added: Vec<Cut> = target_cuts.difference(&self.cuts).cloned().collect();
        self.change_cuts(PortChange::Add, added).await?;
        for (tap, stages) in &links {
            self.ensure_relay(*tap, config.senders.get(tap), stages).await?;
        }
        let unneeded: Vec<u32> =
            self.relays.keys().filter(|tap| !links.contains_key(tap)).copied().collect();
        for tap in unneeded {
            self.stop_relay(tap).await;
        }
        let removed: Vec<Cut> = self.cuts.difference(&target_cuts).cloned().collect();
        self.change_cuts(PortChange::Remove, removed).await
    }

    /// Tries to create the table for cuts on the first call, and remembers whether that worked.
    async fn kernel_can_cut(&mut self) -> bool {
        if self.kernel_cuts.is_none() {
            let created = self.network.create_cut_table().await;
            if let Err(e) = &created {
                log::warn!("no nftables for bridges, so a relay enforces partitions: {e}");
            }
            self.kernel_cuts = Some(created.is_ok());
        }
        self.kernel_cuts == Some(true)
    }

    async fn change_cuts(&mut self, change: PortChange, cuts: Vec<Cut>) -> io::Result<()> {
        if cuts.is_empty() {
            return Ok(());
        }
        self.network.change_cuts(change, cuts.clone()).await?;
        match change {
            PortChange::Add => self.cuts.extend(cuts),
            PortChange::Remove => {
                for cut in &cuts {
                    self.cuts.remove(cut);
                }
            }
        }
        Ok(())
    }

    /// Updates the stages of the tap's relay, or starts a relay if it has none.
    async fn ensure_relay(
        &mut self,
        tap: u32,
        sender: Option<&SourceAddresses>,
        stages: &[LinkStageConfig],
    ) -> io::Result<()> {
        if let Some(active) = self.relays.get_mut(&tap) {
            if active.stages != stages {
                active.relay.set(stages.to_vec());
                active.stages = stages.to_vec();
            }
            return Ok(());
        }
        let taps = self.network.relay_taps(tap).await?;
        let entered = async {
            // If the kernel checks source addresses but cannot rewrite frames, the relay only labels frames to the
            // gateway with their sender. If the kernel has no filter at all, the relay checks the addresses.
            let duty = match sender.filter(|_| self.network.needs_relay(tap)) {
                Some(sender) if self.network.filters() => SenderDuty::Name(sender.address),
                Some(sender) => SenderDuty::Check(*sender),
                None => SenderDuty::Nothing,
            };
            // Start the thread first, so that the guest's frames are carried as soon as its tap moves.
            let relay = Relay::start(taps, duty, stages.to_vec())?;
            self.network.enter_relay(tap).await?;
            Ok(relay)
        };
        match entered.await {
            Ok(relay) => {
                self.relays.insert(tap, ActiveRelay { relay, stages: stages.to_vec() });
                Ok(())
            }
            Err(e) => {
                // The taps disappeared with their descriptors, but a leftover bridge would make a retry fail.
                self.remove_relay_bridge(tap).await;
                Err(e)
            }
        }
    }

    async fn stop_relay(&mut self, tap: u32) {
        let Some(ActiveRelay { relay, .. }) = self.relays.remove(&tap) else { return };
        // Flush before moving the tap, so that the queued frames arrive ahead of those that take the direct path.
        relay.flush();
        if let Err(e) = self.network.leave_relay(tap).await {
            // The VM has ended, and its tap is gone.
            log::debug!("move tap {tap} to the bridge: {e}");
        }
        drop(relay);
        self.remove_relay_bridge(tap).await;
    }

    async fn remove_relay_bridge(&self, tap: u32) {
        if let Err(e) = self.network.remove_relay(tap).await {
            log::warn!("cannot remove the relay of tap {tap}: {e}");
        }
    }
}

/// The bridge ports where a cut must stop a tap's frames. If the tap has a relay or is about to get one, this includes
/// the relay's port, so that the cut holds both before and after the tap moves.
fn ports(tap: u32, links: &BTreeMap<u32, Vec<LinkStageConfig>>, has_relay: bool) -> Vec<String> {
    let mut ports = vec![address::tap_name(tap)];
    if has_relay || links.contains_key(&tap) {
        let [_, _, outer] = address::relay_names(tap);
        ports.push(outer);
    }
    ports
}

/// Translates the cuts and isolated taps in `config` into nftables set elements.
fn cut_elements(
    config: &NetworkFaultConfig,
    links: &BTreeMap<u32, Vec<LinkStageConfig>>,
    relays: &BTreeMap<u32, ActiveRelay>,
) -> BTreeSet<Cut> {
    let ports = |tap: u32| ports(tap, links, relays.contains_key(&tap));
    let mut elements = BTreeSet::new();
    for (from, to) in &config.cuts {
        for from_port in ports(*from) {
            for to_port in ports(*to) {
                elements.insert(Cut::Pair(from_port.clone(), to_port));
            }
        }
    }
    for tap in &config.isolated {
        elements.extend(ports(*tap).into_iter().map(Cut::Isolated));
    }
    elements
}

/// Expresses cuts and isolation as link stages with 100% loss, for kernels without nftables for bridges.
fn emulate_cuts_with_loss(
    config: &NetworkFaultConfig,
    links: &mut BTreeMap<u32, Vec<LinkStageConfig>>,
) {
    let impairment = Impairment { loss: 1.0, ..Impairment::default() };
    // Stages run in order of id, so these come after all link faults.
    let drop_all = |from| LinkStageConfig { id: u64::MAX, from, impairment, seed: 0 };
    // A tap cannot get a relay before it exists. The configuration is applied again once it does.
    let exists = |tap: &u32| !config.booting.contains(tap);
    // Drop at the receiver's relay, so that the sender's broadcasts still reach the other members.
    for (from, to) in config.cuts.iter().filter(|(_, to)| exists(to)) {
        if let Some(SourceAddresses { mac, .. }) = config.senders.get(from) {
            links.entry(*to).or_default().push(drop_all(Some(*mac)));
        }
    }
    for tap in config.isolated.iter().filter(|tap| exists(tap)) {
        links.entry(*tap).or_default().push(drop_all(None));
    }
}

#[cfg(test)]
mod tests;
