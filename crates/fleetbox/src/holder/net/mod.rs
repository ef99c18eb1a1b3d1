//! A cluster's network: it carries frames between guests, applies network faults, and gives guests DNS and access to
//! the outside. It is independent of VMMs and images.
//!
//! The holder, the process that runs a cluster's VMs and network, uses it through `network`, which hides the choice
//! between a kernel bridge (`linux`, stubbed out by `no_kernel` on other systems) and a userspace `switch`. A guest's
//! frame takes this path:
//!
//! 1. It enters the bridge or the switch at the guest's `port`, where its source addresses are checked.
//! 2. The faults in `fault_config` may drop it, or send it through the queues of `impairment`.
//! 3. It goes to another guest or to the `gateway`, which runs on the switch's thread in both kinds of network. Large
//!    TCP segments are handled by the kernel on a bridge (`vnet`), and by `offload` on the switch.
//! 4. For each new flow or DNS query, the gateway sends a request to `gateway_service`, which applies the member's
//!    `budget` and egress policy.
//! 5. `dns` answers queries, with the help of the host's name servers (`upstream`). `egress` opens connections, through
//!    `host_proxy` if necessary. `resolved_names` links the two, so that a policy can allow a destination by name.
//!
//! Beside that path, `capture` writes frames to a file in the `pcapng` format, `identity_channel` talks to the snapshot
//! helper in a guest, `liveness` probes a guest with ARP, and `leases` finds a guest's DHCP address on macOS. `wake`
//! interrupts a polling thread, and `lab` tests the network without VMs. `agent_link` is a separate network for each VM,
//! which only carries the connections to its guest agent.

mod agent_link;
mod budget;
mod capture;
mod dns;
mod egress;
mod fault_config;
mod gateway;
mod gateway_service;
mod host_proxy;
mod identity_channel;
mod impairment;
#[cfg(all(test, feature = "unstable-bench", target_os = "linux"))]
mod lab;
mod leases;
#[cfg(target_os = "linux")]
mod linux;
mod liveness;
mod network;
#[cfg(not(target_os = "linux"))]
mod no_kernel;
mod offload;
mod pcapng;
mod port;
mod resolved_names;
mod switch;
mod upstream;
mod vnet;
mod wake;

#[cfg(not(target_os = "linux"))]
use self::no_kernel as linux;

pub(crate) use self::agent_link::AgentLink;
pub(crate) use self::budget::{Budget, Budgets};
pub(crate) use self::capture::{CAPTURE_BYTES_MAX, CaptureTotals, FrameCapture};
pub(crate) use self::dns::{MemberAddresses, Resolver};
pub(crate) use self::egress::EgressProxy;
pub(crate) use self::fault_config::NetworkFaultConfig;
pub(crate) use self::gateway_service::serve as serve_gateway;
pub(crate) use self::host_proxy::HostProxy;
pub(crate) use self::identity_channel::{IDENTITY_REQUEST_BYTES_MAX, IdentityChannel};
pub(crate) use self::impairment::{LinkStageConfig, SourceAddresses};
pub(crate) use self::leases::leased_address;
pub(crate) use self::linux::{
    check_host_routable, is_usable as has_kernel_network, remove_host_links,
};
pub(crate) use self::network::{GatewayRequests, Network, NetworkFaults};
pub(crate) use self::port::{CapturePoint, Port, PortChange, PortCounts};
pub(crate) use self::resolved_names::ResolvedNames;

#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz {
    //! Entry points for fuzzing the frames and DNS queries that guests send.
    pub(crate) use super::dns::fuzz as dns;
    pub(crate) use super::gateway::fuzz as gateway;
    pub(crate) use super::identity_channel::fuzz as identity_line;
    pub(crate) use super::impairment::{fuzz_frame as frame, fuzz_queue as relay};
    pub(crate) use super::offload::fuzz as segments;
}
