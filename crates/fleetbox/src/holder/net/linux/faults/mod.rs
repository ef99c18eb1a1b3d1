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
    relays: BTreeMap<u32, Relayed>,
}

#[derive(Debug)]
struct Relayed {
    relay: Relay,
    plans: Vec<LinkStageConfig>,
}

impl KernelFaults {
    pub(crate) fn new(network: KernelNetwork) -> Self {
        Self { network, kernel_cuts: None, cuts: BTreeSet::new(), relays: BTreeMap::new() }
    }

    /// Applies what is wanted. After an error it is applied in part; another call tries the rest again.
    pub(crate) async fn bring_about(&mut self, wanted: &NetworkFaultConfig) -> io::Result<()> {
        let cuts = !(wanted.cuts.is_empty() && wanted.isolated.is_empty());
        let kernel_cuts = cuts && self.kernel_can_cut().await;
        let mut links = wanted.links.clone();
        if cuts && !kernel_cuts {
            lose_all(wanted, &mut links);
        }
        if !self.network.filters() {
            let there = wanted.senders.keys().filter(|tap| !wanted.booting.contains(tap));
            for tap in there {
                links.entry(*tap).or_default();
            }
        }
        let wanted_cuts =
            if kernel_cuts { elements(wanted, &links, &self.relays) } else { BTreeSet::new() };
        // Cuts are added first and removed last, so that a cut that is wanted before and after never opens in between.
        let more: Vec<Cut> = wanted_cuts.difference(&self.cuts).cloned().collect();
        self.change(PortChange::Add, more).await?;
        for (tap, plans) in &links {
            self.relay(*tap, wanted.senders.get(tap), plans).await?;
        }
        let over: Vec<u32> =
            self.relays.keys().filter(|tap| !links.contains_key(tap)).copied().collect();
        for tap in over {
            self.unrelay(tap).await;
        }
        let fewer: Vec<Cut> = self.cuts.difference(&wanted_cuts).cloned().collect();
        self.change(PortChange::Remove, fewer).await
    }

    async fn kernel_can_cut(&mut self) -> bool {
        if self.kernel_cuts.is_none() {
            let made = self.network.allow_cuts().await;
            if let Err(e) = &made {
                log::warn!("no nftables for bridges, so a relay cuts: {e}");
            }
            self.kernel_cuts = Some(made.is_ok());
        }
        self.kernel_cuts == Some(true)
    }

    async fn change(&mut self, change: PortChange, cuts: Vec<Cut>) -> io::Result<()> {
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

    async fn relay(
        &mut self,
        tap: u32,
        sender: Option<&SourceAddresses>,
        plans: &[LinkStageConfig],
    ) -> io::Result<()> {
        if let Some(relayed) = self.relays.get_mut(&tap) {
            if relayed.plans != plans {
                relayed.relay.set(plans.to_vec());
                relayed.plans = plans.to_vec();
            }
            return Ok(());
        }
        let taps = self.network.relay_taps(tap).await?;
        let entered = async {
            let sender = sender.copied().filter(|_| !self.network.filters());
            let relay = Relay::start(taps, sender, plans.to_vec())?;
            self.network.enter_relay(tap).await?;
            Ok(relay)
        };
        match entered.await {
            Ok(relay) => {
                self.relays.insert(tap, Relayed { relay, plans: plans.to_vec() });
                Ok(())
            }
            Err(e) => {
                self.remove(tap).await;
                Err(e)
            }
        }
    }

    async fn unrelay(&mut self, tap: u32) {
        let Some(Relayed { relay, .. }) = self.relays.remove(&tap) else { return };
        // Frames under way arrive before those that no longer pass the relay.
        relay.flush();
        if let Err(e) = self.network.leave_relay(tap).await {
            // The VM has ended, and its tap is gone.
            log::debug!("move tap {tap} to the bridge: {e}");
        }
        drop(relay);
        self.remove(tap).await;
    }

    async fn remove(&self, tap: u32) {
        if let Err(e) = self.network.remove_relay(tap).await {
            log::warn!("remove the relay of tap {tap}: {e}");
        }
    }
}

/// The ports of the bridge that a tap's frames pass: its own, and also its relay's if there is a relay now or will be.
fn ports(tap: u32, links: &BTreeMap<u32, Vec<LinkStageConfig>>, now: bool) -> Vec<String> {
    let mut ports = vec![address::tap_name(tap)];
    if now || links.contains_key(&tap) {
        let [_, _, outer] = address::relay_names(tap);
        ports.push(outer);
    }
    ports
}

fn elements(
    wanted: &NetworkFaultConfig,
    links: &BTreeMap<u32, Vec<LinkStageConfig>>,
    relays: &BTreeMap<u32, Relayed>,
) -> BTreeSet<Cut> {
    let ports = |tap: u32| ports(tap, links, relays.contains_key(&tap));
    let pairs = wanted.cuts.iter().flat_map(|(from, to)| {
        let to = ports(*to);
        ports(*from)
            .into_iter()
            .flat_map(move |from| to.clone().into_iter().map(move |to| Cut::Pair(from.clone(), to)))
    });
    let isolated = wanted.isolated.iter().flat_map(|tap| ports(*tap)).map(Cut::Isolated);
    pairs.chain(isolated).collect()
}

/// Replaces cuts by links that lose everything.
fn lose_all(wanted: &NetworkFaultConfig, links: &mut BTreeMap<u32, Vec<LinkStageConfig>>) {
    let impairment = Impairment { loss: 1.0, ..Impairment::default() };
    let lost = |from| LinkStageConfig { id: u64::MAX, from, impairment, seed: 0 };
    // A tap that does not exist yet cannot be relayed; when it does, this is called again.
    let is_there = |tap: &u32| !wanted.booting.contains(tap);
    for (from, to) in wanted.cuts.iter().filter(|(_, to)| is_there(to)) {
        if let Some(SourceAddresses { mac, .. }) = wanted.senders.get(from) {
            links.entry(*to).or_default().push(lost(Some(*mac)));
        }
    }
    for tap in wanted.isolated.iter().filter(|tap| is_there(tap)) {
        links.entry(*tap).or_default().push(lost(None));
    }
}

#[cfg(test)]
mod tests;
