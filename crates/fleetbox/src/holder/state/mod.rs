//! The shared state of the holder, the process that runs a cluster's VMs and network: its members, its active faults,
//! and the *holds*, which are open connections that keep the holder alive.
//!
//! `holder/request.rs` turns each control request into calls on [`HolderState`], so nothing here knows how requests
//! arrive. A typical method looks up the member, calls its backend or the network, updates the member, and adds an
//! event to the `timeline`. The methods are grouped by topic:
//!
//! - `holds` counts the callers that need each member. `lifecycle` boots the member and cleans up when it ends.
//! - `reboot` chooses the kernel at each boot and reset, and `log_limits` caps the logs while the member runs.
//! - `power` stops, resets and pauses a member. `outage` builds on it to take a member away temporarily.
//! - `nics` and `disks` hot-plug devices.
//! - `sockets` connects the host to guests, and `lent_ports` tracks the ports that remote callers open to guests.
//! - `faults` stores the active faults. After each change, it applies the result of `combined_faults`.
//! - `save` takes snapshots, and sets up restored guests with the help of `identity` and `clock`.
//!
//! A member goes through these phases:
//!
//! ```text
//! (none) ──boot──► Booting ──► Running ──record_end──► Ended ──boot──► Booting …
//! ```
//!
//! Requests run concurrently, and the member table is never locked across an `await`. After any `await`, a member may
//! therefore have ended, or even have booted again with another VMM.

mod clock;
mod combined_faults;
mod disks;
mod faults;
mod holds;
mod identity;
mod lent_ports;
mod lifecycle;
mod log_limits;
mod nics;
pub(super) mod outage;
mod power;
mod reboot;
mod resets;
mod save;
mod sockets;
#[cfg(test)]
mod tests;
mod timeline;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;

use self::faults::Faults;
pub(super) use self::holds::HoldGuard;
use self::holds::KeepAlive;
use self::nics::AttachedNic;
use self::resets::ResetButton;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::control::message::{HolderStatus, MemberEnded, MemberStatus};
use crate::holder::backend;
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::{AgentLink, Budget, MemberAddresses, Network, Port, leased_address};
use crate::model::address::{self, HostSubnet};
use crate::model::plan::BootPlan;
use crate::model::policy::EgressRules;
use crate::model::spec::Name;
use crate::store::lock::Lock;
use crate::store::paths::ClusterPaths;
use crate::store::timeline::Appender;

/// How many member ends a hold connection can fall behind before it misses some.
const END_EVENTS_BUFFERED: usize = 64;

/// The state of one cluster, shared by all of the holder's tasks.
pub(super) struct HolderState {
    dir: ClusterPaths,
    /// The interface alias of the link to the host, by which cleanup finds that link.
    label: String,
    network: Network,
    /// The members' DNS records, shared with the resolver.
    names: MemberAddresses,
    inner: Mutex<StateInner>,
    /// Announces each member's end to the hold connections.
    pub(super) ends: broadcast::Sender<MemberEnded>,
    faults: tokio::sync::Mutex<Faults>,
    /// The egress rules that the proxy enforces.
    pub(super) rules: watch::Sender<EgressRules>,
    timeline: Mutex<Appender>,
    /// Limits the number of concurrent forwarded connections to members.
    incoming: Budget,
    /// The subnet through which the host reaches members, once a caller asked for it.
    host_subnet: tokio::sync::OnceCell<HostSubnet>,
    /// The counts that decide whether the holder stays alive. Receivers are also woken when a boot finishes or a member
    /// ends, so tasks use this channel to wait for those phase changes.
    pub(super) keep_alive: watch::Sender<KeepAlive>,
}

#[derive(Default)]
struct StateInner {
    members: BTreeMap<Name, Member>,
    /// The number of holds of each member. A member may be held before it is booted.
    holds: BTreeMap<Name, usize>,
    ports_created: u32,
    lent: BTreeMap<Name, lent_ports::LentPorts>,
}

impl StateInner {
    /// Allocates a port number on `network`.
    fn new_port(&mut self, network: u8) -> u32 {
        self.ports_created += 1;
        address::port_number(self.ports_created, network)
    }
}

struct Member {
    plan: BootPlan,
    /// The port of each NIC in the plan. Every boot gets new ones. The host reaches the member through the first.
    ports: Vec<Port>,
    /// The NICs that were hot-plugged since the boot.
    attached: Vec<AttachedNic>,
    /// The link to the guest agent, if the VM has a control NIC. Every VMM gets a new one.
    agent_link: Option<AgentLink>,
    phase: Phase,
    /// Whether the vCPUs are paused.
    paused: bool,
    reset_button: ResetButton,
    /// Serializes operations on the VM (see `lock_machine`). It is held while `paused` changes, so that the flag agrees
    /// with the VMM.
    operation_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether the member keeps running without a hold.
    detached: bool,
    /// Whether the member is powered off for an outage, and expected to return.
    away: bool,
    /// A shared lock on the snapshot memory file that the VM has mapped, which keeps the snapshot from being removed.
    snapshot: Option<Lock>,
    /// The forwarded ports, by the guest's port and whether the forward is *published*, which lets it listen on
    /// addresses other than loopback.
    forwards: BTreeMap<(u16, bool), Forward>,
}

enum Phase {
    Booting,
    Running(Arc<dyn BackendVm>),
    /// Contains the reason why the VM ended.
    Ended(String),
}

/// A host listener that relays connections to a guest port. Dropping it closes the listener.
struct Forward {
    address: SocketAddr,
    task: AbortHandle,
}

impl HolderState {
    pub(super) fn new(
        dir: ClusterPaths,
        label: String,
        network: Network,
        names: MemberAddresses,
        incoming: Budget,
        timeline: Appender,
    ) -> Arc<Self> {
        Arc::new(Self {
            dir,
            faults: tokio::sync::Mutex::new(Faults::new(network.clone())),
            rules: watch::Sender::default(),
            timeline: Mutex::new(timeline),
            host_subnet: tokio::sync::OnceCell::new(),
            label,
            network,
            names,
            incoming,
            inner: Mutex::default(),
            ends: broadcast::channel(END_EVENTS_BUFFERED).0,
            keep_alive: watch::channel(KeepAlive::default()).0,
        })
    }

    fn lock(&self) -> MutexGuard<'_, StateInner> {
        unpoisoned(&self.inner)
    }

    pub(super) fn status(&self) -> HolderStatus {
        let subnet = self.host_subnet.get().copied();
        let (unconfined, landlock) = backend::confinement_limits();
        let members = self.lock().members.values().map(|member| member.status(subnet)).collect();
        HolderStatus {
            // The caller fills this in, because a holder in a PID namespace only knows itself as 1.
            pid: None,
            members,
            network: self.network.kind(),
            filters: self.network.filters(),
            unconfined,
            landlock,
            // Holders of earlier releases cannot give a VM the guest agent's NIC, and omit this flag.
            control_nics: true,
        }
    }

    /// Gives the members addresses that are routable from the host. The route lasts until the holder exits.
    pub(super) async fn route_to_host(&self) -> Result<()> {
        let route = || async {
            // The search for a free subnet starts here. The hash usually gives a cluster the same subnet at every
            // start, and different clusters different subnets.
            let preferred_subnet = Sha256::digest(self.dir.link_label().as_bytes())[0];
            self.network
                .route_to_host(self.label.clone(), preferred_subnet, self.dir.subnets_lock())
                .await
        };
        self.host_subnet.get_or_try_init(route).await.map(drop)
    }

    /// Removes the link that [`HolderState::route_to_host`] created. Otherwise a lingering socket to a stopped guest
    /// could keep the network namespace alive for minutes, and the link with it.
    pub(super) async fn leave_host(&self) {
        if self.host_subnet.initialized()
            && let Err(e) = self.network.leave_host().await
        {
            log::warn!("cannot remove the link to the host: {e}");
        }
    }

    /// Calls `read` on a running member. The member table is locked meanwhile, so `read` must not lock it.
    fn read_running<T>(&self, vm: &Name, read: impl FnOnce(&Member) -> T) -> Result<T> {
        self.machine(vm)?;
        self.lock().members.get(vm).map(read).ok_or_else(|| Error::not_running(vm.as_str()))
    }

    /// Returns the member's running VM, or an error that says why there is none.
    pub(super) fn machine(&self, vm: &Name) -> Result<Arc<dyn BackendVm>> {
        match self.lock().members.get(vm).map(|m| &m.phase) {
            Some(Phase::Running(machine)) => Ok(machine.clone()),
            Some(Phase::Booting) => Err(Error::new(ErrorKind::Conflict, "the VM is still booting")
                .vm(vm.as_str())
                .hint("wait for the VM to finish starting")),
            Some(Phase::Ended(why)) => {
                Err(Error::not_running(vm.as_str()).because(why).about_stopped_vm())
            }
            None => Err(Error::not_running(vm.as_str())),
        }
    }
}

impl Member {
    fn booting(plan: BootPlan, new_port: impl FnMut(u8) -> u32) -> Result<Self> {
        Ok(Self {
            ports: faults::ports(&plan, new_port)?,
            plan,
            attached: Vec::new(),
            agent_link: None,
            phase: Phase::Booting,
            paused: false,
            reset_button: ResetButton::Released,
            operation_lock: Arc::default(),
            detached: false,
            away: false,
            snapshot: None,
            forwards: BTreeMap::new(),
        })
    }

    /// The number of the port through which the host reaches the member.
    fn main_port(&self) -> u32 {
        self.ports.first().map_or_default(|port| port.tap)
    }

    fn status(&self, subnet: Option<HostSubnet>) -> MemberStatus {
        MemberStatus {
            vm: self.plan.vm.clone(),
            away: self.away,
            running: !matches!(self.phase, Phase::Ended(_)),
            paused: self.paused && matches!(self.phase, Phase::Running(_)),
            gdb: if let Phase::Running(machine) = &self.phase { machine.gdb() } else { None },
            // On a Mac, the host reaches the guest through a NIC of its own, whose address comes from DHCP.
            host_address: match &self.plan.host_mac {
                Some(mac) => leased_address(&self.plan.vm, mac),
                None => subnet.map(|subnet| subnet.of(self.plan.address)),
            },
        }
    }
}
