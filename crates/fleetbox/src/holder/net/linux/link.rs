//! Owns the rtnetlink requests that fleetbox makes for links, addresses, routes and neighbours (rtnetlink(7)). It must
//! only act on the calling thread's network namespace.

use std::ffi::CString;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::RawFd;
use std::time::Duration;

use netlink_bindings::rt_addr::{self, Ifaddrmsg};
use netlink_bindings::rt_link::{self, IfinfoFlags, Ifinfomsg, IterableLinkAttrs, PushLinkAttrs};
use netlink_bindings::rt_neigh::{self, Ndmsg, Ndtmsg, NtfFlags, NudState};
use netlink_bindings::rt_route::{self, RtmType, Rtmsg};
use netlink_socket2::NetlinkSocket;

use crate::holder::net::port::PortCounts;
use crate::model::address::Mac;

/// How long the kernel asks for the MAC address of a guest, and the pause between two requests. By default there is one
/// request a second. A guest is dialled while it boots, and each dial waits for the next request after the guest has
/// come up.
const ARP_TIMEOUT: Duration = Duration::from_secs(3);
const ARP_INTERVAL: Duration = Duration::from_millis(100);
/// `IN6_ADDR_GEN_MODE_NONE`.
const ADDRESS_GENERATION_NONE: u8 = 1;

/// The largest MTU of a tap: 65,535 without the Ethernet header (`tun_net_initialize` in the kernel's drivers/net/tun.c).
const TAP_MTU_MAX: u32 = 65_521;

type LinkAttributes<'a> = PushLinkAttrs<&'a mut Vec<u8>>;

pub(super) fn index(netlink: &mut NetlinkSocket, name: &str) -> io::Result<u32> {
    query(netlink, name, |header, _| u32::try_from(header.ifi_index).map_err(io::Error::other))
}

/// How many frames passed a tap. The kernel counts from its own side: it receives what the guest sends.
pub(super) fn counts(netlink: &mut NetlinkSocket, name: &str) -> io::Result<PortCounts> {
    query(netlink, name, |_, link| {
        let stats = link.get_stats64().map_err(io::Error::other)?;
        let (sent, received) = (stats.rx_packets, stats.tx_packets);
        Ok(PortCounts { sent, received, lost: stats.tx_dropped, dropped: 0 })
    })
}

fn query<T>(
    netlink: &mut NetlinkSocket,
    name: &str,
    read: impl FnOnce(Ifinfomsg, IterableLinkAttrs<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let mut request = rt_link::Request::new().op_getlink_do(&Ifinfomsg::new());
    request.encode().push_ifname(&CString::new(name)?);
    let mut replies = netlink.request(&request)?;
    let (header, attributes) = replies.recv_one()?;
    read(header, attributes)
}

/// Adds a link with the name and what `describe` adds to that.
fn add(
    netlink: &mut NetlinkSocket,
    header: &Ifinfomsg,
    name: &str,
    describe: impl FnOnce(LinkAttributes<'_>),
) -> io::Result<()> {
    let mut request = rt_link::Request::new().set_create().set_excl().op_newlink_do(header);
    describe(request.encode().push_ifname(&CString::new(name)?));
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Changes the link in the header.
fn change(
    netlink: &mut NetlinkSocket,
    header: &Ifinfomsg,
    describe: impl FnOnce(LinkAttributes<'_>),
) -> io::Result<()> {
    let mut request = rt_link::Request::new().op_setlink_do(header);
    describe(request.encode());
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Snooping holds back multicast until there is a querier, and these networks have none.
fn bridge(link: LinkAttributes<'_>) {
    link.nested_linkinfo().push_kind(c"bridge").nested_data_bridge().push_mcast_snooping(0);
}

pub(super) fn add_bridge(netlink: &mut NetlinkSocket, name: &str, mac: [u8; 6]) -> io::Result<()> {
    add(netlink, &Ifinfomsg::new(), name, |link| bridge(link.push_address(&mac)))
}

pub(super) fn add_address(
    netlink: &mut NetlinkSocket,
    index: u32,
    address: IpAddr,
    prefix_length: u8,
) -> io::Result<()> {
    let (family, flags) = match address {
        IpAddr::V4(_) => (libc::AF_INET as u8, 0),
        // The address plan has no address twice, so nobody needs to be asked whether it is free.
        IpAddr::V6(_) => (libc::AF_INET6 as u8, libc::IFA_F_NODAD as u8),
    };
    let header = Ifaddrmsg {
        ifa_family: family,
        ifa_flags: flags,
        ifa_index: index,
        ifa_prefixlen: prefix_length,
        ..Ifaddrmsg::default()
    };
    let mut request = rt_addr::Request::new().set_create().set_change().op_newaddr_do(&header);
    request.encode().push_local(address).push_address(address);
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Sets the size of the largest packet that this side sends on the link.
pub(super) fn set_mtu(netlink: &mut NetlinkSocket, index: u32, bytes: u32) -> io::Result<()> {
    change(netlink, &header(index)?, |link| drop(link.push_mtu(bytes)))
}

pub(super) fn up(netlink: &mut NetlinkSocket, index: u32) -> io::Result<()> {
    change(netlink, &up_header(index)?, |_| ())
}

/// Makes the tap a port of the bridge. The port carries packets of any size, because each guest decides how large its own
/// are.
pub(super) fn enslave_up(netlink: &mut NetlinkSocket, index: u32, bridge: u32) -> io::Result<()> {
    let join = |link: LinkAttributes<'_>| drop(link.push_mtu(TAP_MTU_MAX).push_master(bridge));
    change(netlink, &up_header(index)?, join)
}

/// A bridge of two ports that takes no part in the traffic it carries: it neither answers nor sends ARP requests.
pub(super) fn add_silent_bridge(netlink: &mut NetlinkSocket, name: &str) -> io::Result<u32> {
    let no_arp = IfinfoFlags::NoArp as u32;
    let header = Ifinfomsg { ifi_flags: no_arp, ifi_change: no_arp, ..Ifinfomsg::default() };
    add(netlink, &header, name, bridge)?;
    let bridge = index(netlink, name)?;
    silence_ipv6(netlink, bridge);
    up(netlink, bridge)?;
    Ok(bridge)
}

/// Gives the interface no IPv6 address of its own, so that nothing is announced on it.
pub(super) fn silence_ipv6(netlink: &mut NetlinkSocket, index: u32) {
    let silence = |link: LinkAttributes<'_>| {
        link.nested_af_spec().nested_inet6().push_addr_gen_mode(ADDRESS_GENERATION_NONE);
    };
    // A kernel without IPv6 has no such setting and announces nothing.
    if let Err(e) = header(index).and_then(|header| change(netlink, &header, silence)) {
        log::debug!("keep IPv6 off interface {index}: {e}");
    }
}

pub(super) fn remove(netlink: &mut NetlinkSocket, name: &str) -> io::Result<()> {
    let request = rt_link::Request::new().op_dellink_do(&header(index(netlink, name)?)?);
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Tells a bridge that this MAC address is behind that port of it.
pub(super) fn add_fdb_entry(netlink: &mut NetlinkSocket, port: u32, mac: Mac) -> io::Result<()> {
    let header = Ndmsg {
        ndm_family: libc::AF_BRIDGE as u8,
        ndm_ifindex: i32::try_from(port).map_err(io::Error::other)?,
        ndm_state: NudState::Noarp as u16,
        ndm_flags: NtfFlags::Master as u8,
        ..Ndmsg::default()
    };
    let mut request = rt_neigh::Request::new().set_create().set_replace().op_newneigh_do(&header);
    request.encode().push_lladdr(&mac);
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Sets how often neighbours on `index` are asked for (arp(7), `retrans_time_ms` and related settings).
pub(super) fn shorten_arp_interval(netlink: &mut NetlinkSocket, index: u32) -> io::Result<()> {
    let header = Ndtmsg { family: libc::AF_INET as u8, ..Ndtmsg::default() };
    let interval_ms = ARP_INTERVAL.as_millis() as u64;
    let probes = (ARP_TIMEOUT.as_millis() as u64 / interval_ms) as u32;
    let mut request = rt_neigh::Request::new().set_replace().op_setneightbl_do(&header);
    request
        .encode()
        .push_name(c"arp_cache")
        .nested_parms()
        .push_ifindex(index)
        .push_retrans_time(interval_ms)
        .push_ucast_probes(probes)
        .push_mcast_probes(probes)
        .end_nested();
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Adds a veth. One end gets the name, and the other end gets the alias. Returns the other end's index.
pub(super) fn add_veth(netlink: &mut NetlinkSocket, name: &str, alias: &str) -> io::Result<u32> {
    let alias = CString::new(alias)?;
    let veth = |link: LinkAttributes<'_>| drop(link.nested_linkinfo().push_kind(c"veth"));
    add(netlink, &Ifinfomsg::new(), name, veth)?;
    let peer = query(netlink, name, |_, link| link.get_link().map_err(io::Error::other))?;
    change(netlink, &header(peer)?, |link| drop(link.push_ifalias(&alias)))?;
    Ok(peer)
}

pub(super) fn rename(netlink: &mut NetlinkSocket, index: u32, name: &str) -> io::Result<()> {
    let name = CString::new(name)?;
    change(netlink, &header(index)?, |link| drop(link.push_ifname(&name)))
}

/// Moves the link to the network namespace of that fd, where its name must not be in use.
pub(super) fn move_to(netlink: &mut NetlinkSocket, index: u32, namespace: RawFd) -> io::Result<()> {
    let namespace = u32::try_from(namespace).map_err(io::Error::other)?;
    change(netlink, &header(index)?, |link| drop(link.push_net_ns_fd(namespace)))
}

/// The names of the links whose alias begins with `alias`.
pub(super) fn names_by_alias_prefix(
    netlink: &mut NetlinkSocket,
    alias: &[u8],
) -> io::Result<Vec<String>> {
    let request = rt_link::Request::new().op_getlink_dump(&Ifinfomsg::new());
    let mut replies = netlink.request(&request)?;
    let mut names = Vec::new();
    while let Some(reply) = replies.recv() {
        let (_, attributes) = reply?;
        if attributes.get_ifalias().is_ok_and(|found| found.to_bytes().starts_with(alias))
            && let Ok(name) = attributes.get_ifname()
        {
            names.push(name.to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// Every IPv4 network with an address or a route, without default routes.
pub(super) fn networks(netlink: &mut NetlinkSocket) -> io::Result<Vec<(Ipv4Addr, u8)>> {
    let mut networks = Vec::new();
    let header = Ifaddrmsg { ifa_family: libc::AF_INET as u8, ..Ifaddrmsg::default() };
    let request = rt_addr::Request::new().op_getaddr_dump(&header);
    let mut replies = netlink.request(&request)?;
    while let Some(reply) = replies.recv() {
        let (header, attributes) = reply?;
        if let Ok(IpAddr::V4(address)) = attributes.get_address() {
            networks.push((address, header.ifa_prefixlen));
        }
    }
    let header = Rtmsg { rtm_family: libc::AF_INET as u8, ..Rtmsg::default() };
    let request = rt_route::Request::new().op_getroute_dump(&header);
    let mut replies = netlink.request(&request)?;
    while let Some(reply) = replies.recv() {
        let (header, attributes) = reply?;
        if let Ok(IpAddr::V4(network)) = attributes.get_dst()
            && header.rtm_dst_len > 0
        {
            networks.push((network, header.rtm_dst_len));
        }
    }
    Ok(networks)
}

/// The kind of a route.
#[derive(Debug, Clone, Copy)]
pub(super) enum Route {
    /// A route to this one address.
    To(Ipv4Addr),
    /// A route that makes this /24 local to the namespace.
    Local(Ipv4Addr),
}

pub(super) fn add_route(netlink: &mut NetlinkSocket, route: Route, link: u32) -> io::Result<()> {
    let (to, length, table, scope, kind) = match route {
        Route::To(to) => (to, 32, libc::RT_TABLE_MAIN, libc::RT_SCOPE_LINK, RtmType::Unicast),
        Route::Local(to) => (to, 24, libc::RT_TABLE_LOCAL, libc::RT_SCOPE_HOST, RtmType::Local),
    };
    let header = Rtmsg {
        rtm_family: libc::AF_INET as u8,
        rtm_dst_len: length,
        rtm_table: table,
        rtm_protocol: libc::RTPROT_STATIC,
        rtm_scope: scope,
        rtm_type: kind as u8,
        ..Rtmsg::default()
    };
    let mut request = rt_route::Request::new().set_create().set_excl().op_newroute_do(&header);
    request.encode().push_dst(IpAddr::V4(to)).push_oif(link);
    Ok(netlink.request(&request)?.recv_ack()?)
}

fn header(index: u32) -> io::Result<Ifinfomsg> {
    let ifi_index = i32::try_from(index).map_err(io::Error::other)?;
    Ok(Ifinfomsg { ifi_index, ..Ifinfomsg::default() })
}

fn up_header(index: u32) -> io::Result<Ifinfomsg> {
    let up = IfinfoFlags::Up as u32;
    Ok(Ifinfomsg { ifi_flags: up, ifi_change: up, ..header(index)? })
}
