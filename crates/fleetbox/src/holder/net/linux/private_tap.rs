//! A tap that is alone in a network namespace, for one VM's *control NIC*: the hidden NIC that leads to its guest
//! agent.
//!
//! In the cluster's namespace these taps would all have the same addresses, and host programs started there by
//! `fleetbox net run` could reach them. Here nothing listens and nothing can be routed, so the tap needs no firewall.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use netlink_socket2::NetlinkSocket;
use tokio::net::TcpStream;

use super::namespace_thread::NamespaceThread;
use super::{KernelNetwork, link, port};
use crate::holder::net::identity_channel::IdentitySocket;
use crate::model::address;
use crate::sys::linux::tun;

const NAME: &str = "fbcontrol";

#[derive(Debug, Clone)]
pub(crate) struct PrivateTap {
    thread: NamespaceThread,
}

impl KernelNetwork {
    /// Creates the tap with the host's address, and returns the guest's end with it.
    pub(crate) async fn private_tap(&self) -> io::Result<(PrivateTap, OwnedFd)> {
        // Only the network thread has the privileges that the new thread needs.
        let (thread, tap) = self.run(|_| NamespaceThread::start(set_up)).await?;
        Ok((PrivateTap { thread }, tap?))
    }
}

fn set_up(netlink: &mut NetlinkSocket) -> io::Result<OwnedFd> {
    let tap = tun::tap(NAME)?;
    let index = link::index(netlink, NAME)?;
    link::silence_ipv6(netlink, index);
    // Every control NIC's link can use the same addresses, because each is alone in its namespace.
    link::add_address(netlink, index, address::HOST.into(), address::PREFIX_LENGTH)?;
    link::up(netlink, index)?;
    // The kernel reports an unanswered ARP request through the loopback interface.
    let loopback = link::index(netlink, super::LOOPBACK)?;
    link::up(netlink, loopback)?;
    Ok(tap)
}

impl PrivateTap {
    pub(crate) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        self.thread.connect(to).await
    }

    /// Opens the raw socket over which a VM that was restored from a snapshot gets its own name and addresses.
    pub(crate) async fn identity_socket(&self) -> io::Result<IdentitySocket> {
        self.thread.run(|netlink| port::identity_socket(netlink, NAME)).await
    }
}
