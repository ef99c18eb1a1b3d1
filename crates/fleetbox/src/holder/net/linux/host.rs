//! Makes a cluster's members routable from the host network, which requires root.
//!
//! All clusters use the same subnet, so the host cannot route to it directly. Instead, the cluster gets a veth pair and
//! a subnet that is unused on this host, and its namespace translates between the two subnets. The host's forwarding
//! settings and firewall are never changed.
//!
//! ```text
//! host ── fbhostN 198.19.N.1/24 ═══ fbhost │ 198.19.N.H → 10.213.77.H │ br0 ── members
//! ```
//!
//! The translation is stateful NAT. Members see the host at its usual address, so link faults recognize its frames and
//! leave them alone. Connections that members open are not routed ([`forward`](super::forward)), so outbound traffic
//! still goes through the gateway and its policy.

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

/// The end of the veth pair that stays in the cluster's namespace.
pub(super) const INNER: &str = "fbhost";
const HINT: &str = "use `fleetbox port` or `Vm::publish` instead, or run as root on a kernel with \
                    veth and nftables";

impl KernelNetwork {
    /// Creates the route, using the first free subnet from number `first` on. `label` becomes the alias of the host's
    /// interface, which [`remove_host_links`] matches by prefix. The lock at `lock_path` keeps other clusters from
    /// choosing a subnet at the same time, and is only held during this call.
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
                    log::warn!("cannot remove {INNER}: {e}");
                }
                Err(failed(e))
            }
        }
    }

    /// Removes both ends of the veth.
    pub(crate) async fn leave_host(&self) -> io::Result<()> {
        self.run(|netlink| link::remove(netlink, INNER)).await
    }

    /// Claims a subnet, moves the veth end with index `peer` to the host network, and configures both ends.
    async fn connect_veth(&self, peer: u32, first: u8) -> io::Result<HostSubnet> {
        // This does not run on the network thread, so the current namespace is the host's.
        let host_namespace = File::open("/proc/thread-self/ns/net")?;
        let used_networks = self.run_in_host_namespace(&host_namespace, link::networks).await?;
        // `first` is a hash of the cluster's directory, so a cluster usually gets the same subnet at every start.
        for subnet in address::host_subnets(first) {
            if used_networks.iter().any(|(address, length)| subnet.overlaps(*address, *length)) {
                continue;
            }
            let name = subnet.link_name();
            let host = host_namespace.try_clone()?;
            // The interface name contains the subnet's number, and the kernel refuses duplicate names. The move
            // therefore claims the subnet, even against processes that do not share our lock.
            let moved = move |netlink: &mut NetlinkSocket| {
                link::rename(netlink, peer, &name)?;
                link::move_to(netlink, peer, host.as_raw_fd())
            };
            match self.run(moved).await {
                // The name is taken by a cluster in another state directory, or by a killed cluster whose namespace is
                // kept alive by an open socket.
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

    /// Runs `job` on a temporary thread in the host's network namespace.
    ///
    /// This process's other threads are already in that namespace, but only the network thread keeps `CAP_NET_ADMIN`.
    /// It therefore spawns the temporary thread, which inherits the capability.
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

/// Sets up the routes, NAT and forwarding inside the cluster's namespace.
fn configure_cluster_side(netlink: &mut NetlinkSocket, subnet: HostSubnet) -> io::Result<()> {
    let inner = link::index(netlink, INNER)?;
    let loopback = link::index(netlink, super::LOOPBACK)?;
    link::up(netlink, inner)?;
    link::add_route(netlink, link::Route::To(subnet.host()), inner)?;
    // With a local route for the whole subnet, the namespace answers the host's ARP requests for every member.
    link::add_route(netlink, link::Route::Local(subnet.network()), loopback)?;
    translate::create(netlink, INNER, BRIDGE, subnet)?;
    forward::allow(netlink, INNER)
}

/// Removes the interfaces whose alias starts with `label` from the calling thread's namespace. The kernel would remove
/// them along with the cluster's namespace, but an open socket in any process keeps that namespace alive.
pub(crate) fn remove_host_links(label: &str) -> io::Result<()> {
    let netlink = &mut NetlinkSocket::new();
    for name in link::names_by_alias_prefix(netlink, label.as_bytes())? {
        match link::remove(netlink, &name) {
            // The interface has disappeared since it was listed.
            Err(e) if e.raw_os_error() == Some(libc::ENODEV) => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// Fails unless this process is privileged enough for [`KernelNetwork::route_to_host`].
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
