//! Owns the holder's members, their boot and their end. The modules below it own the rest: `power` the buttons,
//! `nics` and `disks` NICs and disks that come and go,
//! `sockets` connections to members, `faults` and `combined_faults` what is broken, `outage` members that are away, `log_limits`
//! the size of their logs, `holds` who keeps members alive, `timeline` what was done, `save` and `clock` saving and
//! restoring.
//! It must not know how requests arrive.
//!
//! ```text
//! (none) ──boot──► Booting ──► Running ──ended──► Ended ──boot──► Booting …
//! ```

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
mod save;
mod sockets;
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
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::control::message::{HolderStatus, MemberEnded, MemberStatus};
use crate::holder::backend;
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::{Budget, MemberAddresses, Network, Port, leased_address};
use crate::model::address::{self, HostSubnet};
use crate::model::plan::BootPlan;
use crate::model::policy::RuleSet;
use crate::model::spec::Name;
use crate::store::lock::Lock;
use crate::store::paths::ClusterPaths;
use crate::store::timeline::Appender;

/// One cluster's holder.
pub(super) struct HolderState {
    dir: ClusterPaths,
    /// The label that marks the link to the host.
    label: String,
    network: Network,
    names: MemberAddresses,
    inner: Mutex<StateInner>,
    pub(super) ends: broadcast::Sender<MemberEnded>,
    faults: tokio::sync::Mutex<Faults>,
    /// The rules that the proxy follows.
    pub(super) rules: watch::Sender<RuleSet>,
    timeline: Mutex<Appender>,
    /// Limits how many connections to members are carried at once.
    incoming: Budget,
    /// The subnet through which the host reaches members, once a caller asked for it.
    host_subnet: tokio::sync::OnceCell<HostSubnet>,
    /// The counts that decide whether the holder stays alive.
    pub(super) life: watch::Sender<KeepAlive>,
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
    /// The number of a new port on the network with that number.
    fn new_port(&mut self, network: u8) -> u32 {
        self.ports_created += 1;
        address::port_number(self.ports_created, network)
    }
}

struct Member {
    plan: BootPlan,
    /// The port of each NIC; each boot gets new ones. The first is the one by which the host reaches it.
    ports: Vec<Port>,
    /// The NICs that it got since it was booted.
    attached: Vec<AttachedNic>,
    phase: Phase,
    /// Whether its processors stand still.
    paused: bool,
    /// Locked while `paused` is changed, so that the VM and `paused` agree.
    operation_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether it runs on when nobody holds it any more.
    detached: bool,
    /// Whether it is off only for a while.
    away: bool,
    /// Marks the snapshot that its memory is mapped from as in use.
    snapshot: Option<Lock>,
    /// The forwarded ports, by the guest's port and whether the forward is published.
    forwards: BTreeMap<(u16, bool), Forward>,
}

enum Phase {
    Booting,
    Running(Arc<dyn BackendVm>),
    Ended(String),
}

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
            ends: broadcast::channel(64).0,
            life: watch::channel(KeepAlive::default()).0,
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
            pid: None,
            members,
            network: self.network.kind(),
            filters: self.network.filters(),
            unconfined,
            landlock,
        }
    }

    /// Gives members addresses that the host reaches. The first call does this for the holder's whole life.
    pub(super) async fn route_to_host(&self) -> Result<()> {
        let route = || async {
            // This number is usually the same at every start of a cluster, and usually differs between clusters.
            let preferred_subnet = Sha256::digest(self.dir.link_label().as_bytes())[0];
            self.network
                .route_to_host(self.label.clone(), preferred_subnet, self.dir.subnets_lock())
                .await
        };
        self.host_subnet.get_or_try_init(route).await.map(drop)
    }

    /// Removes what [`HolderState::route_to_host`] made: a socket of a guest that is gone may keep the network alive,
    /// and with it the link, for minutes.
    pub(super) async fn leave_host(&self) {
        if self.host_subnet.initialized()
            && let Err(e) = self.network.leave_host().await
        {
            log::warn!("remove the link to the host: {e}");
        }
    }

    /// Reads something of a member that runs.
    fn read_running<T>(&self, vm: &Name, read: impl FnOnce(&Member) -> T) -> Result<T> {
        self.machine(vm)?;
        self.lock().members.get(vm).map(read).ok_or_else(|| Error::not_running(vm.as_str()))
    }

    pub(super) fn machine(&self, vm: &Name) -> Result<Arc<dyn BackendVm>> {
        match self.lock().members.get(vm).map(|m| &m.phase) {
            Some(Phase::Running(machine)) => Ok(machine.clone()),
            Some(Phase::Booting) => Err(Error::new(ErrorKind::Conflict, "the VM is still booting")
                .vm(vm.as_str())
                .hint("wait for the VM to finish starting")),
            Some(Phase::Ended(why)) => {
                Err(Error::not_running(vm.as_str()).because(why).of_ended_machine())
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
            phase: Phase::Booting,
            paused: false,
            operation_lock: Arc::default(),
            detached: false,
            away: false,
            snapshot: None,
            forwards: BTreeMap::new(),
        })
    }

    /// The number of the port by which the host reaches it.
    fn main_port(&self) -> u32 {
        self.ports.first().map(|port| port.tap).unwrap_or_default()
    }

    fn status(&self, subnet: Option<HostSubnet>) -> MemberStatus {
        MemberStatus {
            vm: self.plan.vm.clone(),
            away: self.away,
            running: !matches!(self.phase, Phase::Ended(_)),
            paused: self.paused && matches!(self.phase, Phase::Running(_)),
            gdb: if let Phase::Running(machine) = &self.phase { machine.gdb() } else { None },
            host_address: match &self.plan.host_mac {
                Some(mac) => leased_address(&self.plan.vm, mac),
                None => subnet.map(|subnet| subnet.of(self.plan.address)),
            },
        }
    }
}
