//! Owns what the kernel and the relays do to frames between guests, and changes it to what is wanted. It must not know
//! about faults.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::relay::Relay;
use super::{Cut, KernelNetwork};
use crate::holder::net::fault_config::NetworkFaultConfig;
use crate::holder::net::impairment::{LinkStageConfig, SourceAddresses};
use crate::holder::net::port::PortChange;
use crate::model::address;
use crate::model::impairment::Impairment;

/// How the frames are treated now.
#[derive(Debug)]
pub(crate) struct KernelFaults {
    network: KernelNetwork,
    /// Whether the kernel can cut; `None` until this is first needed.
    kernel_cuts: Option<bool>,
    cuts: BTreeSet<Cut>,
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

    /// Applies what is wanted. After an error it is applied in part; another call tries the rest again.
    pub(crate) async fn bring_about(&mut self, config: &NetworkFaultConfig) -> io::Result<()> {
        let cuts = !(config.cuts.is_empty() && config.isolated.is_empty());
        let kernel_cuts = cuts && self.kernel_can_cut().await;
        let mut links = config.links.clone();
        if cuts && !kernel_cuts {
            emulate_cuts_with_loss(config, &mut links);
        }
        if !self.network.filters() {
            let existing = config.senders.keys().filter(|tap| !config.booting.contains(tap));
            for tap in existing {
                links.entry(*tap).or_default();
            }
        }
        let target_cuts =
            if kernel_cuts { cut_elements(config, &links, &self.relays) } else { BTreeSet::new() };
        // Cuts are added first and removed last, so that a cut that is wanted before and after never opens in between.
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

    async fn kernel_can_cut(&mut self) -> bool {
        if self.kernel_cuts.is_none() {
            let created = self.network.create_cut_table().await;
            if let Err(e) = &created {
                log::warn!("no nftables for bridges, so a relay cuts: {e}");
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
            let sender = sender.copied().filter(|_| !self.network.filters());
            let relay = Relay::start(taps, sender, stages.to_vec())?;
            self.network.enter_relay(tap).await?;
            Ok(relay)
        };
        match entered.await {
            Ok(relay) => {
                self.relays.insert(tap, ActiveRelay { relay, stages: stages.to_vec() });
                Ok(())
            }
            Err(e) => {
                self.remove_relay_bridge(tap).await;
                Err(e)
            }
        }
    }

    async fn stop_relay(&mut self, tap: u32) {
        let Some(ActiveRelay { relay, .. }) = self.relays.remove(&tap) else { return };
        // Frames under way arrive before those that no longer pass the relay.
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
            log::warn!("remove the relay of tap {tap}: {e}");
        }
    }
}

/// The ports of the bridge that a tap's frames pass: its own, and also its relay's if there is a relay now or will be.
fn ports(tap: u32, links: &BTreeMap<u32, Vec<LinkStageConfig>>, has_relay: bool) -> Vec<String> {
    let mut ports = vec![address::tap_name(tap)];
    if has_relay || links.contains_key(&tap) {
        let [_, _, outer] = address::relay_names(tap);
        ports.push(outer);
    }
    ports
}

fn cut_elements(
    config: &NetworkFaultConfig,
    links: &BTreeMap<u32, Vec<LinkStageConfig>>,
    relays: &BTreeMap<u32, ActiveRelay>,
) -> BTreeSet<Cut> {
    let ports = |tap: u32| ports(tap, links, relays.contains_key(&tap));
    let pairs = config.cuts.iter().flat_map(|(from, to)| {
        let to = ports(*to);
        ports(*from)
            .into_iter()
            .flat_map(move |from| to.clone().into_iter().map(move |to| Cut::Pair(from.clone(), to)))
    });
    let isolated = config.isolated.iter().flat_map(|tap| ports(*tap)).map(Cut::Isolated);
    pairs.chain(isolated).collect()
}

/// Replaces cuts by links that lose everything.
fn emulate_cuts_with_loss(
    config: &NetworkFaultConfig,
    links: &mut BTreeMap<u32, Vec<LinkStageConfig>>,
) {
    let impairment = Impairment { loss: 1.0, ..Impairment::default() };
    let drop_all = |from| LinkStageConfig { id: u64::MAX, from, impairment, seed: 0 };
    // A tap that does not exist yet cannot be relayed; when it does, this is called again.
    let exists = |tap: &u32| !config.booting.contains(tap);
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
