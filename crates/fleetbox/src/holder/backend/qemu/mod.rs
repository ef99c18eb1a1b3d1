//! The QEMU backend. It starts QEMU, and implements each `BackendVm` method with commands of the QEMU Machine Protocol
//! (QMP). The oldest supported version is QEMU 7.2, as in Debian 12.
//!
//! - **Start.** `args` builds the command line. QEMU inherits its sockets as descriptors, including the one for `qmp`
//!   and those from `debug_access`. To restore a snapshot, QEMU maps the memory file and `migration` loads the rest.
//! - **Changes to a running VM.** `hot_plug` adds and removes NICs, and `extra_disks` does the same for disks.
//!   `disk_faults` makes a disk slow or failing.
//! - **Save.** `save` runs a live `migration` to a second QEMU, which `early_copy` can start ahead of time. On the way,
//!   `relay` writes the guest's memory to a file. `clock` then corrects one byte of the saved state.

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
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::watch;

use self::args::MemoryBacking;
use self::debug_access::DebugAccess;
use self::disk_faults::DiskFaultFilters;
use self::extra_disks::ExtraDisks;
use self::hot_plug::NicSlots;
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

/// How long QEMU may take to send its QMP greeting. Mapping its memory can be slow under emulation on a busy host.
const GREETING_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct QemuVm {
    qmp: Qmp,
    vmm: Vmm,
    plan: BootPlan,
    root_faults: tokio::sync::Mutex<DiskFaultFilters>,
    nic_slots: tokio::sync::Mutex<NicSlots>,
    extra_disks: tokio::sync::Mutex<ExtraDisks>,
    debug_access: DebugAccess,
    /// The *durable* disks, by name. They lose unflushed writes in a power cut, for which this process serves them to
    /// QEMU over NBD.
    durable: std::sync::Mutex<BTreeMap<String, Arc<DurableDisk>>>,
}

/// Describes the VM's hardware. A snapshot stores the hash of this text, to tell which VMs it fits.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    args::description(plan)
}

/// Starts QEMU, and restores the plan's snapshot if there is one. `ports` contains a descriptor for each NIC.
pub(crate) async fn boot(plan: &BootPlan, ports: Vec<OwnedFd>) -> Result<QemuVm> {
    let Some(restore) = &plan.restore else {
        return start(plan, MemoryBacking::Anonymous, ports).await;
    };

    let vm = start(plan, MemoryBacking::Restored(&restore.memory), ports).await?;
    let load_and_resume = async {
        migration::restore(&vm.qmp, &restore.device).await?;
        // The saved state includes any cable that a fault had unplugged, so plug them all in again. NIC 0 is the main
        // one, and `plan.nics` lists only the extra ones.
        for nic in 0..=plan.nics.len() {
            let link = json!({ "name": args::nic_id(nic), "up": true });
            vm.qmp.execute_with("set_link", &link).await?;
        }
        vm.qmp.execute("cont").await
    };
    // QEMU exits if it rejects the saved state, and then no reply will come.
    let restored = tokio::select! {
        restored = load_and_resume => restored,
        () = vm.vmm.wait() => Err(io::Error::other("QEMU exited")),
    };
    match restored {
        Ok(()) => Ok(vm),
        Err(e) => Err(vm.vmm.abort_start(plan, "restore a VM with", e).await),
    }
}

/// Spawns QEMU and connects to it. Unless its `memory` is anonymous, QEMU then waits for an incoming migration.
async fn start(plan: &BootPlan, memory: MemoryBacking<'_>, ports: Vec<OwnedFd>) -> Result<QemuVm> {
    // Collect the descriptors that QEMU inherits, each with the number that its command line refers to.
    let (qmp_socket, qemu_end) =
        UnixStream::pair().map_err(|e| vmm::start_error(plan, "prepare", e))?;
    let mut fds = vec![(qemu_end.into(), args::QMP_FD)];
    let nic_fd_numbers = std::iter::once(args::TAP_FD).chain(args::NICS_FD..);
    fds.extend(ports.into_iter().zip(nic_fd_numbers));

    // An earlier VMM may still have the disk locked. A durable disk needs no wait here, because its server waits for
    // the lock itself.
    if !plan.durable {
        let unlocked = vmm::wait_for_disk_unlock(&plan.disk).await;
        unlocked.map_err(|e| vmm::start_error(plan, "prepare the disk of", e))?;
    }
    let durable = serve_durable_disks(plan, &mut fds).await;
    let durable = durable.map_err(|e| vmm::start_error(plan, "prepare a disk of", e))?;
    let debug_access =
        DebugAccess::open(plan, &mut fds).map_err(|e| vmm::start_error(plan, "prepare", e))?;

    let memory_file = match memory {
        MemoryBacking::Anonymous => None,
        MemoryBacking::Received(file) | MemoryBacking::Restored(file) => Some(file),
    };
    let (vmm, events) = Vmm::spawn(plan, &args::arguments(plan, memory), memory_file, fds)
        .map_err(|e| vmm::spawn_error(plan, e))?;
    let connected = tokio::select! {
        connected = vmm::with_timeout(GREETING_TIMEOUT, connect_qmp(qmp_socket, events)) => connected,
        () = vmm.wait() => Err(io::Error::other("QEMU exited immediately")),
    };
    let qmp = match connected {
        Ok(qmp) => qmp,
        Err(e) => return Err(vmm.abort_start(plan, "start", e).await),
    };

    let root_faults =
        DiskFaultFilters::new(args::DISK_DEVICE.into(), args::DISK_NODE.into(), Bus::Virtio);
    Ok(QemuVm {
        qmp,
        vmm,
        plan: plan.clone(),
        root_faults: root_faults.into(),
        nic_slots: tokio::sync::Mutex::default(),
        extra_disks: ExtraDisks::new(plan.disks.clone()).into(),
        debug_access,
        durable: durable.into(),
    })
}

/// Starts an NBD server for each durable disk, and adds QEMU's end of each connection to `fds`.
async fn serve_durable_disks(
    plan: &BootPlan,
    fds: &mut Vec<(OwnedFd, RawFd)>,
) -> io::Result<BTreeMap<String, Arc<DurableDisk>>> {
    let mut disks = BTreeMap::new();
    for extra in &plan.disks {
        if extra.placed.disk.durable {
            let (disk, socket) = DurableDisk::serve(plan, Some(extra)).await?;
            fds.push((socket.into(), args::slots::nbd_fd(&extra.placed)));
            disks.insert(extra.placed.name.as_str().to_owned(), disk);
        }
    }
    if plan.durable {
        let (disk, socket) = DurableDisk::serve(plan, None).await?;
        fds.push((socket.into(), args::DISK_FD));
        disks.insert(ROOT.to_owned(), disk);
    }
    Ok(disks)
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
        // QEMU takes the number of bytes that the guest keeps, not the size of the balloon.
        let left_kib = args::memory_kib(&self.plan).saturating_sub(u64::from(mib) << 10);
        Box::pin(self.execute("balloon", json!({ "value": left_kib << 10 })))
    }

    fn set_disk(&self, mut impairment: DiskImpairment) -> VmFuture<'_, ()> {
        // The server of a durable disk delays flushes and fails single requests itself. QEMU does the rest.
        if let Some(root) = self.durable_disks().get(ROOT) {
            root.delay_flushes(impairment.flush_delay);
            impairment = root.take_single_faults(impairment);
        }
        Box::pin(async move { self.root_faults.lock().await.set(self, impairment).await })
    }

    fn durable_disks(&self) -> BTreeMap<String, Arc<DurableDisk>> {
        unpoisoned(&self.durable).clone()
    }

    fn set_unplugged<'a>(&'a self, nics: &'a BTreeSet<usize>) -> VmFuture<'a, ()> {
        Box::pin(async move {
            // NIC 0 is the main one. `nics` is the complete set of unplugged NICs, so all others are plugged in.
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

    fn set_extra_disk_faults<'a>(
        &'a self,
        slots: &'a BTreeMap<u8, DiskImpairment>,
    ) -> VmFuture<'a, ()> {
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
            let dump = debug_access::dump_memory(&self.qmp, file);
            vmm::with_timeout(timeouts::HOLDER_SAVE, dump)
                .await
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
            // A flush that a fault is holding back must not reach the disk after this power cut.
            for disk in self.durable_disks().values() {
                disk.switch_off();
            }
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
    /// Runs a QMP command. Unlike [`Qmp::execute_with`], this succeeds if the VM has ended.
    async fn execute(&self, command: &str, arguments: Value) -> Result<()> {
        let result = self.qmp.execute_with(command, &arguments).await;
        self.vmm.request_result("QEMU", command, result)
    }
}
