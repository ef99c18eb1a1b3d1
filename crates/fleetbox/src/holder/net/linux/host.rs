//! Owns the route from the host's own network to a cluster's members, which root can ask for: a veth, a subnet that
//! nothing else on this host uses, and its address translation inside the cluster's namespace. It must not change the
//! host's forwarding or firewall.
//!
//! ```text
//! host ── fbhostN 198.19.N.1/24 ═══ fbhost │ 198.19.N.H → 10.213.77.H │ br0 ── members
//! ```
//!
//! The translation is stateful NAT in the namespace. Members see the host at its usual address, so faults of links
//! recognize its frames and do not touch them. Connections that members open are not routed
//! ([`forward`](super::forward)): outgoing connections still pass the gateway and its policy.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use netlink_socket2::NetlinkSocket;

use super::{BRIDGE, KernelNetwork, forward, link, translate};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::address::{self, HostSubnet};
use crate::store::lock;
use crate::sys;

/// The veth's end in the namespace.
pub(super) const INNER: &str = "fbhost";
const HINT: &str = "use `fleetbox port` or `Vm::publish` instead, or run as root on a kernel with \
                    veth and nftables";

impl KernelNetwork {
    /// Makes the route, with the first subnet from `first` on that nothing on the host uses. `label` becomes the link's
    /// alias, by whose beginning [`remove_host_links`] finds the link. The lock is held only during this call.
    pub(crate) async fn route_to_host(
        &self,
        label: String,
        first: u8,
        lock_path: PathBuf,
    ) -> Result<HostSubnet> {
        let failed = |e: io::Error| {
            Error::new(ErrorKind::HostUnsupported, "cannot make members routable from the host")
                .hint(HINT)
                .source(e)
        };
        let _claim = lock::lock(&lock_path, || ()).await?;
        let peer = self.run(move |netlink| link::add_veth(netlink, INNER, &label)).await;
        let peer = peer.map_err(failed)?;
        match self.connect_veth(peer, first).await {
            Ok(subnet) => Ok(subnet),
            Err(e) => {
                // This removes the other end of the veth, too.
                if let Err(e) = self.run(|netlink| link::remove(netlink, INNER)).await {
                    log::warn!("remove {INNER}: {e}");
                }
                Err(failed(e))
            }
        }
    }

    /// Removes both ends of the veth.
    pub(crate) async fn leave_host(&self) -> io::Result<()> {
        self.run(|netlink| link::remove(netlink, INNER)).await
    }

    async fn connect_veth(&self, peer: u32, first: u8) -> io::Result<HostSubnet> {
        // All threads but the network's are in the host's network namespace.
        let host_namespace = File::open("/proc/thread-self/ns/net")?;
        let used_networks = self.run_in_host_namespace(&host_namespace, link::networks).await?;
        for subnet in address::host_subnets(first) {
            if used_networks.iter().any(|(address, length)| subnet.overlaps(*address, *length)) {
                continue;
            }
            let (name, host) = (subnet.link_name(), host_namespace.try_clone()?);
            let moved = move |netlink: &mut NetlinkSocket| {
                link::rename(netlink, peer, &name)?;
                link::move_to(netlink, peer, host.as_raw_fd())
            };
            match self.run(moved).await {
                // The link belongs to another state directory, or to a killed holder whose network a socket keeps alive.
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => continue,
                moved => moved?,
            }
            let up = move |netlink: &mut NetlinkSocket| {
                let index = link::index(netlink, &subnet.link_name())?;
                link::add_address(netlink, index, subnet.host().into(), address::PREFIX_LENGTH)?;
                link::up(netlink, index)
            };
            self.run_in_host_namespace(&host_namespace, up).await?;
            self.run(move |netlink| configure_cluster_side(netlink, subnet)).await?;
            return Ok(subnet);
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "every subnet of 198.19.0.0/16 is in use"))
    }

    /// Runs `act` in the host's network, on a thread that the network's thread starts: only the network's thread has
    /// the right to change networks.
    async fn run_in_host_namespace<T: Send + 'static>(
        &self,
        host_namespace: &File,
        job: impl FnOnce(&mut NetlinkSocket) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let host_namespace = host_namespace.try_clone()?;
        self.run(move |_| {
            let enter_and_run = move || {
                sys::linux::namespace::join_network(&host_namespace)?;
                job(&mut NetlinkSocket::new())
            };
            let thread =
                std::thread::Builder::new().name("host-network".into()).spawn(enter_and_run)?;
            thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread died")))
        })
        .await
    }
}

/// Sets up the side of the cluster's namespace.
fn configure_cluster_side(netlink: &mut NetlinkSocket, subnet: HostSubnet) -> io::Result<()> {
    let (inner, loopback) = (link::index(netlink, INNER)?, link::index(netlink, super::LOOPBACK)?);
    link::up(netlink, inner)?;
    link::add_route(netlink, link::Route::To(subnet.host()), inner)?;
    // The host's kernel answers ARP for each member's address there, as for its own.
    link::add_route(netlink, link::Route::Local(subnet.network()), loopback)?;
    translate::create(netlink, INNER, BRIDGE, subnet)?;
    forward::allow(netlink, INNER)
}

/// Removes the links whose label begins with `label` from the calling thread's network. The kernel removes them with
/// the namespace, but a socket that a process still has open keeps the namespace alive.
pub(crate) fn remove_host_links(label: &str) -> io::Result<()> {
    let netlink = &mut NetlinkSocket::new();
    for name in link::names_by_alias_prefix(netlink, label.as_bytes())? {
        match link::remove(netlink, &name) {
            // The link was removed at this moment.
            Err(e) if e.raw_os_error() == Some(libc::ENODEV) => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// Whether this process may ask for such a route at all.
pub(crate) fn check_host_routable() -> Result<()> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::HostUnsupported,
        "only root can make members routable from the host",
    )
    .hint("run it with `sudo`; without root, use `fleetbox port` or `Vm::publish` to forward individual ports"))
}
