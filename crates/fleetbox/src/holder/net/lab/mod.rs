//! Runs a cluster's network with network namespaces in place of VMs, to test the network and the gateway alone. It needs
//! root, `ip` and `nsenter`.
//!
//! A program started with [`LabGuest::command`] sends through the host kernel's own stack to the namespace's interface,
//! which is a port of the bridge or the switch. From there, its frames take the same path as a VM's.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::{io, thread};

use tokio::runtime::Runtime;

use super::network::Network;
use super::{
    Budgets, EgressProxy, MemberAddresses, Port, PortChange, ResolvedNames, Resolver, serve_gateway,
};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::address;
use crate::model::machine::NetworkKind;
use crate::model::policy::{CheckedEgress, EgressRules, MemberEgressRules};
use crate::sys;

const INTERFACE: &str = "guest0";

/// A network and its guests.
struct NetLab {
    guests: Vec<LabGuest>,
    /// Keeps the gateway running.
    _network: Network,
    _runtime: Runtime,
}

/// A namespace that is connected as a VM would be.
struct LabGuest {
    address: Ipv4Addr,
    namespace: File,
}

impl LabGuest {
    /// A command that runs a program in the guest.
    #[expect(clippy::disallowed_methods, reason = "a test runs programs in the guest")]
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        // The namespace has no name, so `nsenter` finds it through this process's descriptor.
        let namespace = format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd());
        command.arg(format!("--net={namespace}")).args(["--", program]);
        command
    }
}

impl NetLab {
    /// Starts a network with the given number of guests. `kind` is a value of `FLEETBOX_NETWORK`. The guests may reach
    /// the outside, and `host_ports` on the host's loopback through the gateway's address.
    ///
    /// # Errors
    /// If this process is not permitted to create the network or the namespaces.
    fn start(kind: &str, guests: usize, host_ports: &[u16]) -> Result<Self> {
        let kind: NetworkKind = kind.parse()?;
        let failed =
            |e| Error::new(ErrorKind::HostUnsupported, "cannot make the network").source(e);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .map_err(failed)?;
        let addresses = (0..guests).map(address::place).collect::<Result<Vec<_>>>()?;
        let reach = MemberEgressRules {
            egress: CheckedEgress::Allow,
            host_ports: host_ports.to_vec(),
            lent_ports: None,
        };
        let members = addresses.iter().map(|member| (member.address, reach.clone())).collect();
        let (guests, network) = runtime.block_on(async {
            let (network, requests) = Network::start(kind)?;
            let (rules, subscribed) = tokio::sync::watch::channel(EgressRules { members });
            let budgets = Budgets::of(1 << 16);
            let names = MemberAddresses::default();
            let known = ResolvedNames::default();
            let budget = budgets.queries;
            let resolver = Resolver { names, rules: subscribed, known, budget, host_proxy: None };
            tokio::spawn(async move {
                serve_gateway(requests, EgressProxy { resolver, budget: budgets.outgoing }).await;
                // The policy's channel stays open for as long as the gateway is served.
                drop(rules);
            });
            let mut guests = Vec::new();
            for (number, member) in (1..).zip(addresses) {
                admit(&network, number, &member).await.map_err(failed)?;
                guests.push(create_guest(&network, kind, number, &member).await.map_err(failed)?);
            }
            Ok::<_, Error>((guests, network))
        })?;
        Ok(Self { guests, _network: network, _runtime: runtime })
    }

    /// The guests, in the order of their addresses.
    fn guests(&self) -> &[LabGuest] {
        &self.guests
    }
}

/// Registers the member as the sender at port `number`. With `open: false`, frames from other addresses are dropped.
async fn admit(network: &Network, number: u32, member: &address::MemberAddress) -> io::Result<()> {
    let mac = address::mac(&member.mac).ok_or(io::ErrorKind::InvalidData)?;
    let port = Port { tap: number, mac, address: member.address, open: false };
    network.change_port(PortChange::Add, port).await
}

/// Creates a namespace whose interface is attached to port `number`, and configures its address and route.
async fn create_guest(
    network: &Network,
    kind: NetworkKind,
    number: u32,
    member: &address::MemberAddress,
) -> io::Result<LabGuest> {
    // Entering a namespace moves the calling thread, so use a temporary one. The open file keeps the namespace alive
    // after that thread exits.
    let created = thread::spawn(move || {
        sys::linux::namespace::enter_network()?;
        let tap = (kind == NetworkKind::Switch).then(|| sys::linux::tun::plain_tap(INTERFACE));
        Ok::<_, io::Error>((tap.transpose()?, File::open("/proc/thread-self/ns/net")?))
    });
    let created = created.join().map_err(|_| io::Error::other("the guest's thread died"))?;
    let (tap, namespace) = created?;
    // The switch reads frames from a descriptor, which the tap provides. The kernel's bridge needs an interface in its
    // own namespace instead, so it gets one end of a veth pair.
    match tap {
        Some(tap) => network.attach(number, tap)?,
        None => network.attach_namespace(number, namespace.try_clone()?, INTERFACE).await?,
    }
    let guest = LabGuest { address: member.address, namespace };
    let script = format!(
        "ip link set lo up && ip link set {INTERFACE} address {} up && \
         ip address add {}/24 dev {INTERFACE} && ip route add default via {}",
        member.mac,
        member.address,
        address::GATEWAY
    );
    let status = guest.command("sh").args(["-c", &script]).status()?;
    if status.success() { Ok(guest) } else { Err(io::Error::other("`ip` failed")) }
}

#[cfg(test)]
mod tests;
