//! The cloud-hypervisor backend, written for version 53.
//!
//! - **Start.** `args` builds the command line, from which the VM boots by itself. The VMM reports events on a pipe,
//!   and `boot` waits there for the one that says that the guest is running.
//! - **Requests.** Each later request, such as a pause or a reset, goes through the REST client in `api`.
//! - **Snapshots.** `save` has the VMM write its state, and collects the files with the help of `sparse`. `saved` edits
//!   that state so that another VM can be restored from it.
//!
//! The VMM's own seccomp filter always stays on, and so do its Landlock rules if the kernel supports them.

mod api;
mod args;
mod save;
mod saved;
mod sparse;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::unix::pipe;
use tokio::sync::watch;

use self::api::Api;
use super::vmm::{self, VmEvent, VmEvents, Vmm};
use super::{BackendVm, BootPlan};
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::holder::backend::contract::{EndWatch, SaveBarrier, SaveOutcome, VmFuture};
use crate::holder::net::Network;
use crate::model::impairment::DiskImpairment;
use crate::model::saved::SavePlan;

#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::saved::fuzz;

/// How long cloud-hypervisor may take to map the guest's memory and start it.
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request may take. The reply comes at once unless the VMM hangs, but a pause waits for pending disk
/// requests.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// The version of Landlock that cloud-hypervisor needs in order to restrict its own file access (its `landlock.rs`).
const LANDLOCK_VERSION: u32 = 3;
/// More than any event needs. If this many bytes do not parse, the stream is broken.
const EVENT_BYTES_MAX: usize = 64 << 10;

pub(crate) struct CloudHypervisor {
    api: Api,
    vmm: Vmm,
    plan: BootPlan,
}

/// Describes the VM's hardware. A snapshot stores the hash of this text, to tell which VMs it fits.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    args::description(plan)
}

/// Starts cloud-hypervisor, and waits until its guest is running.
///
/// `main_port` is the number of the main NIC's network port, and `ports` contains a descriptor for each NIC.
pub(crate) async fn boot(
    plan: &BootPlan,
    network: &Network,
    main_port: u32,
    ports: Vec<OwnedFd>,
) -> Result<CloudHypervisor> {
    let failed = |action| move |e: io::Error| vmm::start_error(plan, action, e);
    // The VM's previous VMM may still be exiting, and have the disk locked.
    vmm::wait_for_disk_unlock(&plan.disk).await.map_err(failed("prepare the disk of"))?;

    // The API listens on an abstract socket in the cluster's network namespace. So nobody outside can connect, and
    // there is no path that could be too long or be left behind.
    let socket_name = format!("vmm-{main_port}");
    let listener = network.listen_local(&socket_name).await.map_err(failed("prepare"))?;
    let (event_writer, event_reader) = pipe::pipe().map_err(failed("prepare"))?;
    let event_writer = event_writer.into_blocking_fd().map_err(failed("prepare"))?;
    let console = vmm::console_as_stdout(plan).map_err(failed("prepare"))?;
    let mut fds = vec![(listener, args::API_FD), (event_writer, args::EVENTS_FD), console];
    fds.extend(ports.into_iter().zip(args::nic_fds()));

    let arguments = prepare_arguments(plan).map_err(failed("prepare"))?;
    let memory_file = plan.restore.as_deref().map(|restore| restore.memory.as_path());
    let (vmm, vm_events) =
        Vmm::spawn(plan, &arguments, memory_file, fds).map_err(|e| vmm::spawn_error(plan, e))?;

    let (running_sender, mut is_running) = watch::channel(false);
    task::spawn(read_events(event_reader, running_sender, vm_events));
    let guest_runs = async { is_running.wait_for(|is_running| *is_running).await.is_ok() };
    let started = match tokio::time::timeout(BOOT_TIMEOUT, guest_runs).await {
        Ok(true) => Ok(()),
        // The event pipe has closed, which happens when the VMM exits. Wait for that exit, so that its real reason is
        // recorded before `abort_start` kills the VMM.
        Ok(false) => {
            vmm.wait().await;
            Err(io::Error::other("cloud-hypervisor exited immediately"))
        }
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    if let Err(e) = started {
        let action = if plan.restore.is_some() { "restore a VM with" } else { "start" };
        return Err(vmm.abort_start(plan, action, e).await);
    }

    // After a restore, the VMM no longer needs the files that it was restored from.
    save::clear_scratch(&plan.scratch).map_err(failed("clean up after"))?;
    let api = Api::new(network.clone(), socket_name, REPLY_TIMEOUT);
    Ok(CloudHypervisor { api, vmm, plan: plan.clone() })
}

/// Prepares the scratch directory, and returns the arguments that boot or restore the VM.
fn prepare_arguments(plan: &BootPlan) -> io::Result<Vec<String>> {
    let landlock = crate::sys::linux::landlock::version() >= LANDLOCK_VERSION;
    if let Some(restore) = &plan.restore {
        let source = save::write_restore_files(plan, restore, landlock)?;
        return Ok(args::restore_arguments(&source, args::macs(plan).count()));
    }
    save::clear_scratch(&plan.scratch)?;
    Ok(args::arguments(plan, landlock))
}

/// One of the JSON values on the event pipe (`event_monitor` in cloud-hypervisor's source).
#[derive(Debug, Deserialize)]
struct VmmEvent {
    source: String,
    event: String,
}

/// Reads the event pipe until it closes. Sets `is_running` once the guest runs, and forwards shutdowns and resets.
async fn read_events(
    mut pipe: impl AsyncRead + Unpin,
    is_running: watch::Sender<bool>,
    vm_events: VmEvents,
) {
    let mut unparsed = Vec::new();
    loop {
        match pipe.read_buf(&mut unparsed).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }

        // A read can end in the middle of an event. Parse the complete ones, and keep the rest for the next round.
        let mut values = serde_json::Deserializer::from_slice(&unparsed).into_iter::<VmmEvent>();
        let mut parsed_bytes = 0;
        while let Some(Ok(VmmEvent { source, event })) = values.next() {
            parsed_bytes = values.byte_offset();
            log::debug!("cloud-hypervisor's event {source} {event}");
            match (source.as_str(), event.as_str()) {
                ("vm", "booted" | "resumed") => drop(is_running.send_replace(true)),
                // These sends fail once the VM is gone.
                ("vm", "shutdown") => drop(vm_events.send(VmEvent::GuestShutdown)),
                ("vm", "rebooted") => drop(vm_events.send(VmEvent::Reset)),
                _ => {}
            }
        }
        unparsed.drain(..parsed_bytes);

        if unparsed.len() > EVENT_BYTES_MAX {
            log::warn!("cloud-hypervisor's events cannot be read");
            return;
        }
    }
}

impl BackendVm for CloudHypervisor {
    fn power_button(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("vm.power-button", None))
    }

    fn reset(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("vm.reboot", None))
    }

    fn pause(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("vm.pause", None))
    }

    fn resume(&self) -> VmFuture<'_, ()> {
        Box::pin(self.execute("vm.resume", None))
    }

    fn set_balloon(&self, mib: u32) -> VmFuture<'_, ()> {
        let balloon_bytes = u64::from(mib) << 20;
        Box::pin(self.execute("vm.resize", Some(json!({ "desired_balloon": balloon_bytes }))))
    }

    fn set_disk(&self, disk: DiskImpairment) -> VmFuture<'_, ()> {
        Box::pin(async move {
            // The default asks for no faults, which is always the case here.
            if disk == DiskImpairment::default() {
                return Ok(());
            }
            Err(Error::new(
                ErrorKind::Unsupported,
                "cloud-hypervisor does not support disk impairments",
            ))
        })
    }

    fn save<'a>(
        &'a self,
        plan: &'a SavePlan,
        paused: bool,
        _ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> VmFuture<'a, SaveOutcome> {
        Box::pin(save::save(self, plan, paused, barrier))
    }

    fn copy_disk<'a>(&'a self, _target: &'a Path) -> VmFuture<'a, ()> {
        Box::pin(async {
            let message = "cannot copy the disk of a running VM: cloud-hypervisor buffers writes";
            Err(Error::new(ErrorKind::Unsupported, message))
        })
    }

    fn kill(&self) -> VmFuture<'_, ()> {
        self.vmm.kill_boxed()
    }

    fn ended(&self) -> EndWatch {
        self.vmm.ended()
    }

    fn resets(&self) -> watch::Receiver<u32> {
        self.vmm.resets()
    }
}

impl CloudHypervisor {
    /// Sends a request to the VMM. Unlike [`Api::put`], this succeeds if the VM has ended.
    async fn execute(&self, action: &str, body: Option<serde_json::Value>) -> Result<()> {
        let result = self.api.put(action, body).await;
        self.vmm.request_result("cloud-hypervisor", action, result)
    }
}

#[cfg(test)]
mod tests;
