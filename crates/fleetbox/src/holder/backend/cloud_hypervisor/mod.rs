//! Owns the cloud-hypervisor backend: its command line, its REST interface and its events. It is made for version 53,
//! and must not turn off that version's seccomp filter, nor its landlock if the kernel has it.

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

/// How long cloud-hypervisor may take until the guest's first instruction: it has memory to map.
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long cloud-hypervisor may take to answer: it answers at once unless it hangs, but a pause waits for outstanding
/// disk requests.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// The version of landlock that cloud-hypervisor needs to confine itself to files (its `landlock.rs`).
const LANDLOCK_VERSION: u32 = 3;
/// Longer than any event: more unread bytes than this are not an event.
const EVENT_BYTES_MAX: usize = 64 << 10;

pub(crate) struct CloudHypervisor {
    api: Api,
    vmm: Vmm,
    plan: BootPlan,
}

/// The arguments that describe the VM.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    args::description(plan)
}

/// Starts cloud-hypervisor and waits until its guest runs.
pub(crate) async fn boot(
    plan: &BootPlan,
    network: &Network,
    number: u32,
    ports: Vec<OwnedFd>,
) -> Result<CloudHypervisor> {
    let failed = |what| move |e: io::Error| vmm::start_error(plan, what, e);
    vmm::wait_for_disk_unlock(&plan.disk).await.map_err(failed("prepare the disk of"))?;
    let name = format!("vmm-{number}");
    let listener = network.listen_local(&name).await.map_err(failed("prepare"))?;
    let (event_sender, events) = pipe::pipe().map_err(failed("prepare"))?;
    let event_sender = event_sender.into_blocking_fd().map_err(failed("prepare"))?;
    let console = vmm::console_as_stdout(plan).map_err(failed("prepare"))?;
    let mut fds = vec![(listener, args::API_FD), (event_sender, args::EVENTS_FD), console];
    fds.extend(ports.into_iter().zip(args::nic_fds()));
    let arguments = arguments(plan).map_err(failed("prepare"))?;
    let memory = plan.restore.as_deref().map(|restore| restore.memory.as_path());
    let (vmm, told) =
        Vmm::spawn(plan, &arguments, memory, fds).map_err(|e| vmm::spawn_error(plan, e))?;
    let (runs_sender, mut runs) = watch::channel(false);
    task::spawn(read_events(events, runs_sender, told));
    // The events end when the VMM exits.
    let said = async { runs.wait_for(|it| *it).await.map(|_| ()) };
    let outcome = match tokio::time::timeout(BOOT_TIMEOUT, said).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => {
            vmm.wait().await;
            Err(io::Error::other("cloud-hypervisor exited immediately"))
        }
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    if let Err(e) = outcome {
        let what = if plan.restore.is_some() { "restore a VM with" } else { "start" };
        return Err(vmm.abort_start(plan, what, e).await);
    }
    save::clear_scratch(&plan.scratch).map_err(failed("clean up after"))?;
    let api = Api::new(network.clone(), name, REPLY_TIMEOUT);
    Ok(CloudHypervisor { api, vmm, plan: plan.clone() })
}

fn arguments(plan: &BootPlan) -> io::Result<Vec<String>> {
    let landlock = crate::sys::linux::landlock::version() >= LANDLOCK_VERSION;
    if let Some(restore) = &plan.restore {
        let source = save::write_restore_files(plan, restore, landlock)?;
        return Ok(args::restore_arguments(&source, args::macs(plan).count()));
    }
    save::clear_scratch(&plan.scratch)?;
    Ok(args::arguments(plan, landlock))
}

/// An event of the VMM (`event_monitor` in its source): JSON values one after another.
#[derive(Debug, Deserialize)]
struct VmmEvent {
    source: String,
    event: String,
}

async fn read_events(
    mut events: impl AsyncRead + Unpin,
    runs: watch::Sender<bool>,
    told: VmEvents,
) {
    let mut unread = Vec::new();
    loop {
        match events.read_buf(&mut unread).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        let mut values = serde_json::Deserializer::from_slice(&unread).into_iter::<VmmEvent>();
        let mut read_to = 0;
        while let Some(Ok(VmmEvent { source, event })) = values.next() {
            read_to = values.byte_offset();
            log::debug!("cloud-hypervisor's event {source} {event}");
            match (source.as_str(), event.as_str()) {
                ("vm", "booted" | "resumed") => drop(runs.send_replace(true)),
                // There is no receiver any more once the VM is gone.
                ("vm", "shutdown") => drop(told.send(VmEvent::GuestShutdown)),
                ("vm", "rebooted") => drop(told.send(VmEvent::Reset)),
                _ => {}
            }
        }
        unread.drain(..read_to);
        if unread.len() > EVENT_BYTES_MAX {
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
            let what = "cannot copy the disk of a running VM: cloud-hypervisor buffers writes";
            Err(Error::new(ErrorKind::Unsupported, what))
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
    async fn execute(&self, action: &str, body: Option<serde_json::Value>) -> Result<()> {
        let asked = self.api.put(action, body).await;
        self.vmm.request_result("cloud-hypervisor", action, asked)
    }
}

#[cfg(test)]
mod tests;
