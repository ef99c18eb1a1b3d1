//! Creates a bridge and a tap for plain QEMU with `ip`, in the host's own network. This needs root.

use super::super::report;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The gateway's address in the guests' seeds.
const GATEWAY: &str = "10.213.77.1";
const NETWORK: &str = "10.213.77.0/24";
/// The gateway's MAC address in a fleetbox network (the library's `net/linux`). A restored guest remembers it; with
/// another address it would have no network for some seconds, until it asks again.
const GATEWAY_MAC: &str = "52:54:00:fb:00:01";

/// A bridge with a tap and the gateway's address.
pub(in crate::bench) struct Bridge {
    name: String,
    pub(in crate::bench) tap: String,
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
        let tap = format!("fbb{number}t1");
        // From here on, dropping the value removes the bridge if a step fails.
        let bridge = Self { name, tap };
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
        ip(&["tuntap", "add", &bridge.tap, "mode", "tap", "vnet_hdr"])?;
        ip(&["link", "set", &bridge.tap, "master", &bridge.name, "up"])?;
        Ok(bridge)
    }

    fn remove(&self) -> Outcome<()> {
        let mut outcome = Ok(());
        for link in [&self.tap, &self.name] {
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
