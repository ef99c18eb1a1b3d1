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

mod nics;
mod clock;
mod disks;
mod faults;
mod log_limits;
mod holds;
mod identity;
mod lent_ports;
pub(super) mod outage;
mod power;
mod reboot;
mod save;
mod sockets;
mod timeline;
mod combined_faults;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;

use self::faults::Faults;
pub(super) use self::holds::HoldGuard;
use self::holds::KeepAlive;
use self::nics::AttachedNic;
use super::cleanup;
use crate::base::digest::Sha256;
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::control::message::{HolderStatus, MemberEnded, MemberStatus};
use crate::holder::backend;
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::{Budget, MemberAddresses, Network, Port, PortChange, leased_address};
use crate::model::address::{self, HostSubnet};
use crate::model::plan::BootPlan;
use crate::model::policy::RuleSet;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;
use crate::store::lock::{self, Lock};
use crate::store::memory::{self, Reservation};
use crate::store::optional;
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

    /// Waits until the member is not being booted any more.
    async fn wait_while_booting(&self, vm: &Name) {
        let is_booting =
            || matches!(self.lock().members.get(vm), Some(Member { phase: Phase::Booting, .. }));
        let mut life = self.life.subscribe();
        drop(life.wait_for(|_| !is_booting()).await);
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

    /// Boots a member, or does nothing if it runs already.
    pub(super) async fn boot(self: &Arc<Self>, plan: BootPlan) -> Result<()> {
        let vm = plan.vm.clone();
        let (ports, was_away) = {
            let mut inner = self.lock();
            match inner.members.get(&vm).map(|m| &m.phase) {
                Some(Phase::Running(_)) => return Ok(()),
                Some(Phase::Booting) => {
                    return Err(Error::new(ErrorKind::Conflict, "the VM is already booting")
                        .vm(vm.as_str())
                        .hint("wait for the other start to finish"));
                }
                Some(Phase::Ended(_)) | None => {}
            }
            // A snapshot is restored only once: a later boot of this member boots its disk.
            let stored_plan = BootPlan { restore: None, ..plan.clone() };
            let mut member = Member::booting(stored_plan, |network| inner.new_port(network))?;
            if let Some(previous) = inner.members.get_mut(&vm) {
                member.forwards = std::mem::take(&mut previous.forwards);
            }
            let ports = member.ports.clone();
            let previous = inner.members.insert(vm.clone(), member);
            (ports, previous.is_some_and(|member| member.away))
        };
        // A restored VM does not boot.
        let plan =
            if plan.restore.is_some() { plan } else { self.with_kernel_from_disk(plan).await };
        let booted = async {
            log_limits::archive(&plan.console, &self.dir.member(&plan.vm).earlier_consoles())?;
            // A member that is to be cut off is cut off before its first frame.
            self.extend_faults().await?;
            remove_previous_logs(&plan)?;
            let memory = hold_reservation(&plan)?;
            self.add_ports(&ports).await?;
            Ok::<_, Error>((self.start_vmm(&plan, &ports).await?, memory))
        };
        let booted = booted.await;
        match booted {
            Ok((machine, memory)) => {
                let restored = plan.restore.is_some();
                let event = if restored { TimelineEvent::Restore } else { TimelineEvent::Boot };
                self.note(Some(&vm), event);
                self.supervise(&vm, ports, machine.into(), memory);
                // If the starter left during the boot, no VM existed to kill. After an outage, the task that ends it checks this.
                if !was_away {
                    self.kill_if_unheld(&vm);
                }
                self.extend_faults_or_stop(&vm).await
            }
            Err(error) => {
                self.lock().members.remove(&vm);
                self.life.send_modify(|_| ());
                self.remove_ports(&ports).await;
                self.reapply_faults_or_warn().await;
                Err(error.vm(vm.as_str()))
            }
        }
    }

    /// Lets the member's frames into its networks at the ports that it will have.
    async fn add_ports(&self, ports: &[Port]) -> Result<()> {
        let failed = |e| {
            Error::new(
                ErrorKind::HostUnsupported,
                "cannot set up source address filtering in the host kernel",
            )
            .hint("run `fleetbox doctor` to see what this host lacks")
            .source(e)
        };
        if ports.iter().any(|port| port.open) && !self.network.filters() {
            return Err(Error::new(
                ErrorKind::HostUnsupported,
                "cannot allow foreign senders: the host kernel lacks nftables support for bridges, so members are \
                 identified by their addresses",
            )
            .hint("use a kernel with CONFIG_NF_TABLES_BRIDGE, or omit the option"));
        }
        for port in ports {
            self.network.change_port(PortChange::Add, *port).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Removes what [`HolderState::add_ports`] added. A port's number is never used again.
    async fn remove_ports(&self, ports: &[Port]) {
        for port in ports {
            if let Err(e) = self.network.change_port(PortChange::Remove, *port).await {
                log::debug!("forget the port {}: {e}", port.tap);
            }
        }
    }

    /// Forgets the attached NICs of a VM that has ended. Returns their ports.
    fn take_attached_ports(&self, vm: &Name) -> Vec<Port> {
        let mut inner = self.lock();
        let attached = inner.members.get_mut(vm).map(|member| std::mem::take(&mut member.attached));
        attached.into_iter().flatten().map(|nic| nic.port).collect()
    }

    /// Starts the VM. A restored VM has its new identity when this returns.
    async fn start_vmm(
        self: &Arc<Self>,
        plan: &BootPlan,
        ports: &[Port],
    ) -> Result<Box<dyn BackendVm>> {
        if let Some(restore) = &plan.restore {
            let snapshot_lock = lock::try_share(&restore.memory)?;
            if let Some(member) = self.lock().members.get_mut(&plan.vm) {
                member.snapshot = snapshot_lock;
            }
        }
        let numbers: Vec<u32> = ports.iter().map(|port| port.tap).collect();
        let machine = backend::boot(plan, &self.network, &numbers).await?;
        if let Some(restore) = plan.restore.as_ref().filter(|it| !it.identity.token.is_empty()) {
            self.apply_identity_or_kill(&plan.vm, &*machine, &numbers, restore).await?;
        }
        Ok(machine)
    }

    fn supervise(
        self: &Arc<Self>,
        vm: &Name,
        ports: Vec<Port>,
        machine: Arc<dyn BackendVm>,
        memory: Option<Reservation>,
    ) {
        let (mut ended, mut resets) = (machine.ended(), machine.resets());
        if let Some(member) = self.lock().members.get_mut(vm) {
            let files = vec![
                member.plan.console.clone(),
                member.plan.vmm_log.clone(),
                self.dir.holder_log(),
            ];
            task::spawn(log_limits::keep_bounded(files, ended.clone()));
            member.phase = Phase::Running(machine);
        }
        // This wakes those who wait for the end of the boot.
        self.life.send_modify(|_| ());
        self.update_dns_names(vm, true);
        log::info!("{vm} runs");
        let (state, vm) = (self.clone(), vm.clone());
        task::spawn(async move {
            let why = loop {
                let end = async {
                    let why = ended.wait_for(Option::is_some).await;
                    why.map_or_else(|_| Some("its monitor was lost".to_owned()), |why| why.clone())
                };
                tokio::select! {
                    why = end => break why.unwrap_or_default(),
                    Ok(()) = resets.changed() => {
                        if let Some(plan) = state.new_plan_after_reset(&vm).await
                            && let Ok(machine) = state.machine(&vm)
                        {
                            return state.replace_vmm(plan, machine, memory).await;
                        }
                    }
                }
            };
            drop(memory);
            // Once the end is recorded, the member may be booted again.
            let attached = state.take_attached_ports(&vm);
            state.record_end(&vm, why);
            state.remove_ports(&ports).await;
            state.remove_ports(&attached).await;
            state.reapply_faults_or_warn().await;
            state.remove_if_done(&vm).await;
        });
    }

    /// Removes the files of a member that has ended, unless it is to stay or somebody may start it again.
    async fn remove_if_done(&self, vm: &Name) {
        if self.life.borrow().is_over() {
            // The holder removes such members when it ends. A lock would make the directory again that it removes then.
            return;
        }
        let removed = async {
            // The caller that starts the member keeps this lock until it holds the member.
            let _cluster = lock::lock(&self.dir.lock(), || ()).await?;
            let is_needed = {
                let inner = self.lock();
                let has_ended = |member: &Member| matches!(member.phase, Phase::Ended(_));
                let is_over = |member: &Member| has_ended(member) && !member.away;
                inner.holds.get(vm).is_some_and(|holds| *holds > 0)
                    || !inner.members.get(vm).is_some_and(is_over)
            };
            if is_needed { Ok(false) } else { cleanup::remove_if_done(&self.dir.member(vm)) }
        };
        if let Err(e) = removed.await {
            log::warn!("remove {vm}, which has ended: {}", e.report());
        }
    }

    fn record_end(&self, vm: &Name, why: String) {
        log::info!("{vm} ended: {why}");
        self.note(Some(vm), TimelineEvent::End { why: why.clone() });
        let mut was_detached = false;
        if let Some(member) = self.lock().members.get_mut(vm) {
            // A member that is away comes back, as after a revert, and its clients keep their addresses.
            if !member.away {
                member.forwards.clear();
            }
            member.phase = Phase::Ended(why.clone());
            member.snapshot = None;
            was_detached = std::mem::take(&mut member.detached);
        }
        self.update_dns_names(vm, false);
        // There may be no receiver.
        drop(self.ends.send(MemberEnded { vm: vm.clone(), why }));
        // This also wakes the callers that wait until the end is recorded.
        self.life.send_modify(|life| life.detached -= usize::from(was_detached));
    }

    /// Adds or removes all names of a member: its name alone, and for a further network its name with that of the network.
    /// Each also has a form for the IPv6 address.
    fn update_dns_names(&self, vm: &Name, is_running: bool) {
        let mut addresses = Vec::new();
        if let Some(Member { plan, .. }) = self.lock().members.get(vm) {
            for name in std::iter::once(vm).chain(&plan.aliases) {
                addresses.push((name.to_string(), plan.address));
                let extra = plan.nics.iter().filter_map(|nic| {
                    nic.address.map(|address| (format!("{name}.{}", nic.network), address))
                });
                addresses.extend(extra);
            }
        }
        let Ok(mut names) = self.names.write() else { return };
        for (name, address) in addresses {
            let ipv6_name = format!("{name}.{}", address::IPV6);
            if is_running {
                names.insert(name, address.into());
                names.insert(ipv6_name, address::in_ipv6(address).into());
            } else {
                names.remove(&name);
                names.remove(&ipv6_name);
            }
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

/// The holder's own share of the VM's memory reservation: the share of the start ends earlier.
fn hold_reservation(plan: &BootPlan) -> Result<Option<Reservation>> {
    plan.memory.as_deref().map(|path| memory::hold(path, plan.memory_mib, plan.cpus)).transpose()
}

/// Removes the logs of an earlier boot, which would be taken for the logs of this one.
fn remove_previous_logs(plan: &BootPlan) -> Result<()> {
    [&plan.console, &plan.vmm_log].iter().try_for_each(|path| optional::remove_file(path))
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
