//! Owns a cluster's network: what carries frames between guests, what is done to them on the way, and the gateway to
//! names and to the outside. It must not know what a VMM or an image is.

mod gateway_service;
mod budget;
mod capture;
mod dns;
mod egress;
mod gateway;
mod host_proxy;
mod impairment;
#[cfg(all(feature = "unstable-bench", target_os = "linux"))]
pub(crate) mod lab;
mod leases;
mod identity_channel;
#[cfg(target_os = "linux")]
mod linux;
mod liveness;
mod resolved_names;
mod network;
#[cfg(not(target_os = "linux"))]
mod no_kernel;
mod offload;
mod pcapng;
mod port;
mod switch;
mod upstream;
mod vnet;
mod wake;
mod fault_config;

#[cfg(not(target_os = "linux"))]
use self::no_kernel as linux;

pub(crate) use self::budget::{Budget, Budgets};
pub(crate) use self::capture::{CAPTURE_BYTES_MAX, CaptureTotals, FrameCapture};
pub(crate) use self::dns::{MemberAddresses, Resolver};
pub(crate) use self::egress::EgressProxy;
pub(crate) use self::fault_config::NetworkFaultConfig;
pub(crate) use self::gateway_service::serve as serve_gateway;
pub(crate) use self::host_proxy::HostProxy;
pub(crate) use self::identity_channel::{IdentityChannel, QUESTION_BYTES_MAX};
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
    //! Entry points for fuzzing frames and queries of guests.
    pub(crate) use super::dns::fuzz as dns;
    pub(crate) use super::gateway::fuzz as gateway;
    pub(crate) use super::identity_channel::fuzz as identity_line;
    pub(crate) use super::impairment::{fuzz_frame as frame, fuzz_queue as relay};
    pub(crate) use super::offload::fuzz as segments;
}
