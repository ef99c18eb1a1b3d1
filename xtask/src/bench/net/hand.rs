//! Owns what a cluster's network is compared with: a bridge and two taps that root creates with `ip` in the host's own
//! network, with bare QEMU on them. Dropping the value removes everything, even after a failure.

use super::super::bare::{Kept, Vmm};
use super::super::report;
use super::super::stage::Stage;
use super::{Pair, prepare};
use crate::failure::{Failure, Outcome};
use crate::process;

/// The gateway's address in the guests' seeds.
const GATEWAY: &str = "10.213.77.1";
const NETWORK: &str = "10.213.77.0/24";
/// The gateway's MAC address in a fleetbox network (the library's `net/linux`). A restored guest remembers it; with
/// another address it would have no network for some seconds, until it asks again.
const GATEWAY_MAC: &str = "52:54:00:fb:00:01";

pub(super) struct ByHand {
    guests: Vec<Guest>,
    // Dropped after the guests, whose taps are on the bridge.
    bridge: Bridge,
}

struct Guest {
    kept: Kept,
    vmm: Vmm,
}

impl ByHand {
    /// Boots copies of the two guests on a new bridge.
    pub(super) fn start(stage: &Stage, pair: &Pair) -> Outcome<Self> {
        let image = stage.image()?;
        let bridge = Bridge::make()?;
        report::progress("booting the same two guests on a bridge by hand");
        let mut guests = Vec::new();
        for (vm, tap) in [&pair.a, &pair.b].into_iter().zip(&bridge.taps) {
            let kept = Kept::of(stage, vm, tap)?;
            let child = kept.command(&image)?.spawn().map_err(Failure::by("cannot run QEMU"))?;
            let vmm = Vmm(child);
            guests.push(Guest { kept, vmm });
        }
        let mut by_hand = Self { guests, bridge };
        for guest in &mut by_hand.guests {
            guest.kept.wait(stage, &mut guest.vmm)?;
        }
        for number in 0..by_hand.guests.len() {
            by_hand.ssh(number, "systemctl is-system-running --wait || true")?;
            by_hand.ssh(number, &prepare())?;
        }
        Ok(by_hand)
    }

    /// Runs a shell command line in one of the guests.
    pub(super) fn ssh(&self, number: usize, line: &str) -> Outcome<String> {
        let output = process::run(&mut self.guests[number].kept.ssh(line))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Ends the guests and removes the bridge. Returns an error if that fails.
    pub(super) fn close(self) -> Outcome<()> {
        let Self { guests, bridge } = self;
        drop(guests);
        bridge.close()
    }
}

/// A bridge with two taps and the gateway's address.
pub(in crate::bench) struct Bridge {
    name: String,
    pub(in crate::bench) taps: [String; 2],
}

impl Bridge {
    pub(in crate::bench) fn make() -> Outcome<Self> {
        let routes = process::run(process::command("ip").args(["route", "show", NETWORK]))?.stdout;
        if !routes.is_empty() {
            return Err(Failure::new(format!("the host has a route to {NETWORK} already"))
                .hint("a bridge by hand needs it; remove what has it"));
        }
        let number = std::process::id();
        let name = format!("fbb{number}");
        let taps = [1, 2].map(|tap| format!("fbb{number}t{tap}"));
        // From here on, dropping the value removes the bridge if a step fails.
        let bridge = Self { name, taps };
        ip(&[
            "link",
            "add",
            &bridge.name,
            "address",
            GATEWAY_MAC,
            "type",
            "bridge",
            "mcast_snooping",
            "0",
        ])
        .map_err(|e| e.hint("only root makes a bridge by hand"))?;
        ip(&["addr", "add", &format!("{GATEWAY}/24"), "dev", &bridge.name])?;
        ip(&["link", "set", &bridge.name, "up"])?;
        for tap in &bridge.taps {
            ip(&["tuntap", "add", tap, "mode", "tap", "vnet_hdr"])?;
            ip(&["link", "set", tap, "master", &bridge.name, "up"])?;
        }
        Ok(bridge)
    }

    fn remove(&self) -> Outcome<()> {
        let mut outcome = Ok(());
        for link in self.taps.iter().chain([&self.name]) {
            if std::path::Path::new("/sys/class/net").join(link).exists() {
                outcome = outcome.and(ip(&["link", "del", link]));
            }
        }
        outcome
    }

    pub(in crate::bench) fn close(self) -> Outcome<()> {
        self.remove()
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        if let Err(failure) = self.remove() {
            report::progress(&format!("the bridge {} is left: {failure}", self.name));
        }
    }
}

fn ip(words: &[&str]) -> Outcome<()> {
    process::run(process::command("ip").args(words)).map(drop)
}
