//! Manages interfaces (links), addresses, routes and neighbour tables through rtnetlink(7), much like the `ip` command.
//! Each function blocks until the kernel replies, and acts on the calling thread's network namespace.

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

/// How long the kernel keeps sending ARP requests for a guest.
const ARP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between ARP requests. The host starts connecting while a guest is still booting, and only gets through at
/// the first request after the guest is up. The kernel's default interval would add up to a second.
const ARP_INTERVAL: Duration = Duration::from_millis(100);
/// `IN6_ADDR_GEN_MODE_NONE`.
const ADDRESS_GENERATION_NONE: u8 = 1;

/// The largest MTU of a tap: 65,535 minus the Ethernet header (`tun_net_initialize` in the kernel's drivers/net/tun.c).
const TAP_MTU_MAX: u32 = 65_521;

type LinkAttributes<'a> = PushLinkAttrs<&'a mut Vec<u8>>;

pub(super) fn index(netlink: &mut NetlinkSocket, name: &str) -> io::Result<u32> {
    query(netlink, name, |header, _| u32::try_from(header.ifi_index).map_err(io::Error::other))
}

/// Returns a tap's frame counters from the guest's point of view: what the kernel received, the guest sent.
pub(super) fn counts(netlink: &mut NetlinkSocket, name: &str) -> io::Result<PortCounts> {
    query(netlink, name, |_, link| {
        let stats = link.get_stats64().map_err(io::Error::other)?;
        Ok(PortCounts {
            sent: stats.rx_packets,
            received: stats.tx_packets,
            lost: stats.tx_dropped,
            // Only the gateway knows how many packets it dropped, and the caller fills that in.
            dropped: 0,
        })
    })
}

/// Looks up a link by name, and passes the kernel's reply to `read`.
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

/// Creates a link with the attributes that `describe` adds. Fails if the name is taken.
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

/// Sets the attributes that `describe` adds on the link that `header` identifies.
fn change(
    netlink: &mut NetlinkSocket,
    header: &Ifinfomsg,
    describe: impl FnOnce(LinkAttributes<'_>),
) -> io::Result<()> {
    let mut request = rt_link::Request::new().op_setlink_do(header);
    describe(request.encode());
    Ok(netlink.request(&request)?.recv_ack()?)
}

/// Describes a bridge without multicast snooping, which relies on a querier that these networks do not have.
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
        // Addresses are unique by construction, so skip duplicate address detection.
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

/// Attaches a link to `bridge` and brings it up. The port gets the maximum MTU, so that each guest can choose its own.
pub(super) fn enslave_up(netlink: &mut NetlinkSocket, index: u32, bridge: u32) -> io::Result<()> {
    let join = |link: LinkAttributes<'_>| drop(link.push_mtu(TAP_MTU_MAX).push_master(bridge));
    change(netlink, &up_header(index)?, join)
}

/// Creates a bridge that only forwards frames: it has no addresses, and neither sends nor answers ARP requests. Returns
/// its index.
pub(super) fn add_silent_bridge(netlink: &mut NetlinkSocket, name: &str) -> io::Result<u32> {
    let no_arp = IfinfoFlags::NoArp as u32;
    let header = Ifinfomsg { ifi_flags: no_arp, ifi_change: no_arp, ..Ifinfomsg::default() };
    add(netlink, &header, name, bridge)?;
    let bridge = index(netlink, name)?;
    silence_ipv6(netlink, bridge);
    up(netlink, bridge)?;
    Ok(bridge)
}

/// Disables IPv6 address generation on an interface, so that the kernel announces nothing on it.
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

/// Adds a static entry to the bridge's forwarding database, which sends frames for `mac` to `port`.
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

/// Makes the interface retry ARP requests quickly (`retrans_time_ms` and the probe counts in arp(7)).
pub(super) fn shorten_arp_interval(netlink: &mut NetlinkSocket, index: u32) -> io::Result<()> {
    let header = Ndtmsg { family: libc::AF_INET as u8, ..Ndtmsg::default() };
    let interval_ms = ARP_INTERVAL.as_millis() as u64;
    // The kernel gives up after a number of probes, so a shorter interval needs more of them.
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

/// Adds a veth, and returns the index of its peer end. The first end gets the name. The peer gets the alias, by which
/// [`names_by_alias_prefix`] finds it after it has been renamed and moved to another namespace.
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

/// Moves a link to another network namespace. Fails if its name is already in use there.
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

/// Lists the IPv4 networks that have an address or a non-default route here, as `(address, prefix length)`. The caller
/// looks for an unused subnet, and a default route would overlap them all.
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
    let common = Rtmsg {
        rtm_family: libc::AF_INET as u8,
        rtm_protocol: libc::RTPROT_STATIC,
        ..Rtmsg::default()
    };
    let header = match route {
        Route::To(_) => Rtmsg {
            rtm_dst_len: 32,
            rtm_table: libc::RT_TABLE_MAIN,
            rtm_scope: libc::RT_SCOPE_LINK,
            rtm_type: RtmType::Unicast as u8,
            ..common
        },
        Route::Local(_) => Rtmsg {
            rtm_dst_len: 24,
            rtm_table: libc::RT_TABLE_LOCAL,
            rtm_scope: libc::RT_SCOPE_HOST,
            rtm_type: RtmType::Local as u8,
            ..common
        },
    };
    let (Route::To(to) | Route::Local(to)) = route;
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
