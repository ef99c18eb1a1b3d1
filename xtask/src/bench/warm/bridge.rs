//! Creates a bridge and a tap for plain QEMU with `ip`, in the host's own network. This needs root.
//!
//! The bridge takes the addresses of a fleetbox cluster's gateway, so a restored guest finds the network that it
//! remembers.

use std::path::Path;

use crate::bench::report;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The gateway's address in the guests' seeds.
const GATEWAY: &str = "10.213.77.1";
const SUBNET: &str = "10.213.77.0/24";
/// The gateway's MAC address in a fleetbox network (the library's `holder/net/linux/`). A restored guest has it in its
/// ARP cache. With another address, the guest would be unreachable for some seconds, until it asks again.
const GATEWAY_MAC: &str = "52:54:00:fb:00:01";

/// A bridge with one tap. Dropping it removes both.
pub(super) struct Bridge {
    name: String,
    pub(super) tap: String,
}

impl Bridge {
    pub(super) fn create() -> Outcome<Self> {
        let routes = process::stdout(process::command("ip").args(["route", "show", SUBNET]))?;
        if !routes.is_empty() {
            return Err(Failure::new(format!("the host has a route to {SUBNET} already"))
                .hint("plain QEMU's bridge needs this subnet; remove the interface that uses it"));
        }

        // The value exists before its links do, so that dropping it cleans up if one of the steps fails.
        let pid = std::process::id();
        let bridge = Self { name: format!("fbb{pid}"), tap: format!("fbb{pid}t1") };
        let Self { name, tap } = &bridge;
        ip(&["link", "add", name, "address", GATEWAY_MAC, "type", "bridge", "mcast_snooping", "0"])
            .map_err(|e| e.hint("only root can create a bridge"))?;
        ip(&["addr", "add", &format!("{GATEWAY}/24"), "dev", name])?;
        ip(&["link", "set", name, "up"])?;
        ip(&["tuntap", "add", tap, "mode", "tap", "vnet_hdr"])?;
        ip(&["link", "set", tap, "master", name, "up"])?;
        Ok(bridge)
    }

    /// Like dropping the bridge, but returns an error instead of printing it.
    pub(super) fn close(self) -> Outcome<()> {
        self.remove_links()
    }

    /// Tries to remove every link that exists, and returns the first error.
    fn remove_links(&self) -> Outcome<()> {
        let mut outcome = Ok(());
        for link in [&self.tap, &self.name] {
            if Path::new("/sys/class/net").join(link).exists() {
                let removed = ip(&["link", "del", link]);
                outcome = outcome.and(removed);
            }
        }
        outcome
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        if let Err(failure) = self.remove_links() {
            report::progress(&format!("cannot remove the bridge {}: {failure}", self.name));
        }
    }
}

fn ip(arguments: &[&str]) -> Outcome<()> {
    process::run(process::command("ip").args(arguments))?;
    Ok(())
}
