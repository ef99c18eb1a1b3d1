//! Owns the QEMU backend: its command line, its QMP connection, and the commands sent over it. The oldest supported
//! version is QEMU 7.2, which Debian 12 has. It must not see the store.

mod args;
mod clock;
mod disk_faults;
mod early_copy;
mod extra_disks;
mod debug_access;
mod migration;
mod qmp;
mod relay;
mod save;
mod hot_plug;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::watch;

use self::args::MemoryBacking;
use self::qmp::Qmp;
use super::block::DurableDisk;
use super::vmm::{self, Vmm};
use super::{BackendVm, BootPlan};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::timeouts;
use crate::holder::backend::contract::{EndWatch, SaveBarrier, SaveOutcome, VmFuture};
use crate::model::disk::{Bus, DiskPlan, ROOT};
use crate::model::impairment::DiskImpairment;
use crate::model::saved::SavePlan;

#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::{qmp::fuzz as fuzz_qmp, relay::fuzz as fuzz_migration};

/// How long QEMU may take to send its greeting: under emulation on a busy host it has much to map.
const GREETING_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct QemuVm {
    qmp: Qmp,
    vmm: Vmm,
    plan: BootPlan,
    root_faults: tokio::sync::Mutex<disk_faults::DiskFaultFilters>,
    nic_slots: tokio::sync::Mutex<hot_plug::NicSlots>,
    extra_disks: tokio::sync::Mutex<extra_disks::ExtraDisks>,
    debug_access: debug_access::DebugAccess,
    durable: std::sync::Mutex<BTreeMap<String, Arc<DurableDisk>>>,
}

/// The arguments that describe the VM.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    args::description(plan)
}

/// Starts QEMU and waits for its greeting. A restored VM runs when this returns.
pub(crate) async fn boot(plan: &BootPlan, ports: Vec<OwnedFd>) -> Result<QemuVm> {
    let Some(restore) = &plan.restore else {
        return start(plan, MemoryBacking::Anonymous, ports).await;
    };
    let machine = start(plan, MemoryBacking::Restored(&restore.memory), ports).await?;
    let restored = async {
        migration::restore(&machine.qmp, &restore.device).await?;
        // A cable that was pulled when the VM was saved is pulled in the saved state, too.
        for nic in 0..=plan.nics.len() {
            let link = json!({ "name": args::nic_id(nic), "up": true });
            machine.qmp.execute_with("set_link", &link).await?;
        }
        machine.qmp.execute("cont").await
    };
    let restored = tokio::select! {
        restored = restored => restored,
        () = machine.vmm.wait() => Err(io::Error::other("QEMU exited")),
    };
    match restored {
        Ok(()) => Ok(machine),
        Err(e) => Err(machine.vmm.abort_start(plan, "restore a VM with", e).await),
    }
}

/// Starts QEMU with that memory.
async fn start(plan: &BootPlan, memory: MemoryBacking<'_>, ports: Vec<OwnedFd>) -> Result<QemuVm> {
    let (ours, theirs) = UnixStream::pair().map_err(|e| vmm::start_error(plan, "prepare", e))?;
    let mut fds = vec![(theirs.into(), args::QMP_FD)];
    fds.extend(ports.into_iter().zip(std::iter::once(args::TAP_FD).chain(args::NICS_FD..)));
    let mut durable = BTreeMap::new();
    if !plan.durable {
        let free = vmm::wait_for_disk_unlock(&plan.disk).await;
        free.map_err(|e| vmm::start_error(plan, "prepare the disk of", e))?;
    }
    let extra = plan.disks.iter().filter(|disk| disk.placed.disk.durable).map(Some);
    for extra in extra.chain(plan.durable.then_some(None)) {
        let served = DurableDisk::serve(plan, extra).await;
        let (disk, socket) = served.map_err(|e| vmm::start_error(plan, "prepare a disk of", e))?;
        fds.push((
            socket.into(),
            extra.map_or(args::DISK_FD, |it| args::slots::nbd_fd(&it.placed)),
        ));
        durable.insert(extra.map_or(ROOT, |it| it.placed.name.as_str()).to_owned(), disk);
    }
    let debug_access = debug_access::DebugAccess::open(plan, &mut fds)
        .map_err(|e| vmm::start_error(plan, "prepare", e))?;
    let file = match memory {
        MemoryBacking::Anonymous => None,
        MemoryBacking::Received(file) | MemoryBacking::Restored(file) => Some(file),
    };
    let (vmm, events) = Vmm::spawn(plan, &args::arguments(plan, memory), file, fds)
        .map_err(|e| vmm::spawn_error(plan, e))?;
    let greeted = tokio::select! {
        greeted = vmm::with_timeout(GREETING_TIMEOUT, connect_qmp(ours, events)) => greeted,
        () = vmm.wait() => Err(io::Error::other("QEMU exited immediately")),
    };
    match greeted {
        Ok(qmp) => Ok(QemuVm {
            qmp,
            vmm,
            plan: plan.clone(),
            root_faults: disk_faults::DiskFaultFilters::new(
                args::DISK_DEVICE.into(),
                args::DISK_NODE.into(),
                Bus::Virtio,
            )
            .into(),
            nic_slots: tokio::sync::Mutex::default(),
            extra_disks: extra_disks::ExtraDisks::new(plan.disks.clone()).into(),
            debug_access,
            durable: durable.into(),
        }),
        Err(e) => Err(vmm.abort_start(plan, "start", e).await),
    }
}

async fn connect_qmp(socket: UnixStream, events: vmm::VmEvents) -> io::Result<Qmp> {
    socket.set_nonblocking(true)?;
    Qmp::connect(tokio::net::UnixStream::from_std(socket)?, events).await
}

impl BackendVm for QemuVm {
    fn power_button(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("system_powerdown", json!({})))
    }

    fn reset(&self) -> VmFuture<'_, ()> {
        Box::pin(async {
            self.execute("system_reset", json!({})).await?;
            // A reset leaves a stopped VM stopped. `cont` does nothing to a running VM.
            self.execute("cont", json!({})).await
        })
    }

    fn pause(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("stop", json!({})))
    }

    fn resume(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("cont", json!({})))
    }

    fn set_balloon(&self, mib: u32) -> VmFuture<'_, ()> {
        // QEMU expects the amount of memory that is left to the guest.
        let left_kib = args::memory_kib(&self.plan).saturating_sub(u64::from(mib) << 10);
        Box::pin(self.execute("balloon", json!({ "value": left_kib << 10 })))
    }

    fn set_disk(&self, mut disk: DiskImpairment) -> VmFuture<'_, ()> {
        if let Some(root) = self.durable_disks().get(ROOT) {
            root.delay_flushes(disk.flush_delay);
            disk = root.take_single_faults(disk);
        }
        Box::pin(async move { self.root_faults.lock().await.set(self, disk).await })
    }

    fn durable_disks(&self) -> BTreeMap<String, Arc<DurableDisk>> {
        unpoisoned(&self.durable).clone()
    }

    fn set_unplugged<'a>(&'a self, nics: &'a BTreeSet<usize>) -> VmFuture<'a, ()> {
        Box::pin(async move {
            for nic in 0..=self.plan.nics.len() {
                let link = json!({ "name": args::nic_id(nic), "up": !nics.contains(&nic) });
                self.execute("set_link", link).await?;
            }
            Ok(())
        })
    }

    fn attach_nic<'a>(&'a self, mac: &'a str, port: OwnedFd) -> VmFuture<'a, ()> {
        Box::pin(async move { self.nic_slots.lock().await.attach(self, mac, port).await })
    }

    fn detach_nic<'a>(&'a self, mac: &'a str) -> VmFuture<'a, ()> {
        Box::pin(async move { self.nic_slots.lock().await.detach(self, mac).await })
    }

    fn set_slots<'a>(&'a self, slots: &'a BTreeMap<u8, DiskImpairment>) -> VmFuture<'a, ()> {
        Box::pin(async { self.extra_disks.lock().await.impair(self, slots).await })
    }

    fn attach_disk<'a>(&'a self, disk: &'a DiskPlan) -> VmFuture<'a, ()> {
        Box::pin(async { self.extra_disks.lock().await.attach(self, disk).await })
    }

    fn detach_disk<'a>(&'a self, disk: &'a DiskPlan) -> VmFuture<'a, ()> {
        Box::pin(async { self.extra_disks.lock().await.detach(self, disk).await })
    }

    fn grow_disk(&self, bytes: u64) -> VmFuture<'_, ()> {
        Box::pin(
            self.execute("block_resize", json!({ "node-name": args::DISK_NODE, "size": bytes })),
        )
    }

    fn type_in<'a>(&'a self, bytes: &'a [u8]) -> VmFuture<'a, ()> {
        Box::pin(self.debug_access.type_in(bytes))
    }

    fn dump_memory(&self, file: OwnedFd) -> VmFuture<'_, ()> {
        Box::pin(async {
            let dumped = vmm::with_timeout(
                timeouts::HOLDER_SAVE,
                debug_access::dump_memory(&self.qmp, file),
            )
            .await;
            dumped
                .map_err(|e| Error::new(ErrorKind::Io, "cannot dump the guest's memory").source(e))
        })
    }

    fn gdb(&self) -> Option<SocketAddr> {
        self.debug_access.gdb
    }

    fn save<'a>(
        &'a self,
        plan: &'a SavePlan,
        paused: bool,
        ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> VmFuture<'a, SaveOutcome> {
        Box::pin(save::save(self, plan, paused, ports, barrier))
    }

    fn save_early<'a>(
        &'a self,
        plan: &'a SavePlan,
        ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> VmFuture<'a, Option<SaveOutcome>> {
        Box::pin(save::save_early(self, plan, ports, barrier))
    }

    fn copy_disk<'a>(&'a self, target: &'a Path) -> VmFuture<'a, ()> {
        Box::pin(save::copy_disk(self, target))
    }

    fn kill(&self) -> VmFuture<'_, ()> {
        Box::pin(async {
            self.vmm.kill().await;
            self.durable_disks().values().for_each(|disk| disk.switch_off());
            Ok(())
        })
    }

    fn ended(&self) -> EndWatch {
        self.vmm.ended()
    }

    fn resets(&self) -> watch::Receiver<u32> {
        self.vmm.resets()
    }
}

impl QemuVm {
    async fn execute(&self, command: &str, arguments: Value) -> Result<()> {
        let asked = self.qmp.execute_with(command, &arguments).await;
        self.vmm.request_result("QEMU", command, asked)
    }
}
