//! The host's end of a VM's *control NIC*: a hidden NIC that leads to the guest agent, which runs commands without SSH.
//!
//! A link is a network of its own with just that VM on it. No other VM, host program or fault can therefore touch it.
//! It is of the same kind as the cluster's network, because a VMM takes only one kind of descriptor.
//!
//! The channel is a NIC because every VMM can save and restore one, and every guest has its driver. virtio-serial is a
//! single byte stream that would need multiplexing, and QEMU's vsock addresses are host-wide, so VMs restored from one
//! snapshot would collide.

use std::io;
use std::os::fd::OwnedFd;

use tokio::net::TcpStream;

use super::identity_channel::IdentitySocket;
use super::linux::PrivateTap;
use super::network::{Network, switch_identity_socket};
use super::port::{Port, PortChange};
use super::switch::Switch;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::plan::BootPlan;
use crate::model::{address, agent};

/// The number of the only port of a link's switch.
const PORT: u32 = 1;

/// A handle to a link, which exists until its last handle and socket are dropped.
#[derive(Debug, Clone)]
pub(crate) enum AgentLink {
    Tap(PrivateTap),
    Switch(Switch),
}

/// A new link, and the descriptor that the VMM gets for it.
pub(crate) struct ControlNic {
    pub link: AgentLink,
    pub guest_end: OwnedFd,
}

impl Network {
    /// Creates a link if the plan has a control NIC.
    pub(crate) async fn control_nic_for(&self, plan: &BootPlan) -> Result<Option<ControlNic>> {
        if !plan.control_nic {
            return Ok(None);
        }
        let created = match self.kernel() {
            Some(kernel) => kernel
                .private_tap()
                .await
                .map(|(tap, guest_end)| ControlNic { link: AgentLink::Tap(tap), guest_end }),
            None => private_switch().await,
        };
        created.map(Some).map_err(|e| {
            Error::new(ErrorKind::HostUnsupported, "cannot create the guest agent's network")
                .hint("run `fleetbox doctor` to see what this host lacks, or use `--no-agent`")
                .source(e)
        })
    }
}

async fn private_switch() -> io::Result<ControlNic> {
    // Nobody serves this gateway's requests, so the guest cannot reach anything through it. `None` means that the guest
    // attaches to the switch itself, and not through a kernel bridge.
    let (switch, _requests) = Switch::start(None)?;
    let mac = address::mac(agent::MAC).ok_or(io::ErrorKind::InvalidData)?;
    // With `open: false`, the guest may only send from these two addresses.
    let port = Port { tap: PORT, mac, address: *agent::ADDRESS.ip(), open: false };
    switch.change_port(PortChange::Add, port).await?;
    // The port is not detached, so it carries frames at once.
    let guest_end = switch.port(PORT, false)?;
    Ok(ControlNic { link: AgentLink::Switch(switch), guest_end })
}

impl AgentLink {
    pub(crate) async fn connect(&self) -> io::Result<TcpStream> {
        match self {
            Self::Tap(tap) => tap.connect(agent::ADDRESS.into()).await,
            Self::Switch(switch) => switch.connect(agent::ADDRESS.into()).await,
        }
    }

    /// Opens the raw socket over which a VM that was restored from a snapshot gets its own name and addresses.
    pub(super) async fn identity_socket(&self) -> io::Result<IdentitySocket> {
        match self {
            Self::Tap(tap) => tap.identity_socket().await,
            Self::Switch(switch) => switch_identity_socket(switch, PORT),
        }
    }
}
