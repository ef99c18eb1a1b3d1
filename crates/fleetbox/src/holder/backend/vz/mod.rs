//! The `vz` backend, which runs a VM with Apple's Virtualization.framework.
//!
//! The framework is a library that only a signed program may use. So the VMM is a signed copy of the current
//! executable, which makes the calls that the holder (the process that runs a cluster's VMs) sends it. The holder never
//! calls the framework itself. It therefore needs no entitlement, an abort in the framework ends only one VM, and a
//! power cut is a kill.
//!
//! ```text
//! plan ─► configuration ─► driver ─► connection ══ a JSON line for each call ══► process ─► sys ─► the framework
//! ```
//!
//! `configuration` describes the VM, `driver` decides which calls to make, and `process` is the VMM's main loop. `save`
//! writes and reads a snapshot's files.
//!
//! The holder makes up for two gaps in the framework. It only reads raw disks, so the holder serves the qcow2 disk over
//! NBD (`block::GuestDisk`). It does not report a reboot, so `console` watches the guest's output for one.

mod configuration;
mod console;
mod driver;
mod connection;
mod process;
mod save;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};

use tokio::sync::watch;

use self::connection::VzConnection;
use self::console::ConsoleCopy;
use self::driver::VzDriver;
pub(crate) use self::process::run as run_vmm;
use super::block::GuestDisk;
use super::contract::{EndWatch, SaveBarrier, SaveOutcome, VmFuture};
use super::vmm::{self, Vmm};
use super::{BackendVm, BootPlan};
use crate::base::erased::task::{self, TaskSet};
use crate::base::error::Result;
use crate::base::timeouts;
use crate::model::impairment::DiskImpairment;
use crate::model::saved::SavePlan;
use crate::sys::reexec::{self, Invitation, Role};

const FRAMEWORK_NAME: &str = "Virtualization.framework";

pub(crate) struct VzVm {
    running: Arc<VzVmm>,
    disk: Arc<GuestDisk>,
    /// Unlike the process's own channel, this one only reports the end once the disk's file is complete.
    ended: EndWatch,
    plan: BootPlan,
}

/// The VMM process and the VM in it. The supervising task shares this through a weak reference, so that dropping the
/// [`VzVm`] still kills the process.
struct VzVmm {
    process: Vmm,
    driver: VzDriver<VzConnection>,
    resets: watch::Sender<u32>,
}

/// Describes the VM's hardware. A snapshot stores the hash of this text, to tell which VMs it fits. The VMM has no
/// meaningful arguments, so this is the VM's configuration as JSON.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    vec![serde_json::json!(configuration::from_plan(plan, &plan.scratch)).to_string()]
}

/// Starts a VMM, and has it boot or restore the VM. `ports` contains a descriptor for each NIC on the switch.
pub(crate) async fn boot(plan: &BootPlan, ports: Vec<OwnedFd>) -> Result<VzVm> {
    let disk_failed = |e| vmm::start_error(plan, "prepare the disk of", e);
    vmm::wait_for_disk_unlock(&plan.disk).await.map_err(disk_failed)?;
    let disk = GuestDisk::serve(plan).await.map_err(disk_failed)?;

    let vm = spawn(plan, Arc::new(disk), ports).map_err(|e| vmm::spawn_error(plan, e))?;
    let started = match &plan.restore {
        Some(restore) => save::restore(&vm, restore).await,
        None => vm.running.driver.boot().await,
    };
    if let Err(e) = started {
        let external_kill = super::exit::killed(&plan.vm, vm.ended()).await;
        vm.kill().await?;
        return Err(external_kill.unwrap_or_else(|| vmm::start_error(plan, "start", e)));
    }
    Ok(vm)
}

/// Spawns the VMM and the task that supervises it. The VM itself is not created yet.
fn spawn(plan: &BootPlan, disk: Arc<GuestDisk>, ports: Vec<OwnedFd>) -> io::Result<VzVm> {
    // The invitation's environment variable makes the executable act as a VMM, with a socket to the holder.
    let Invitation { ours, theirs, variable } = Invitation::new(Role::Vmm)?;
    let (console, console_writer) = ConsoleCopy::open(&plan.console)?;
    let mut fds = vec![theirs, (console_writer, configuration::CONSOLE_FD)];
    fds.extend(ports.into_iter().zip(configuration::NICS_FD..));
    let arguments = reexec::ARGUMENTS.map(str::to_owned);
    let state_file = plan.restore.as_ref().map(|restore| restore.memory.as_path());
    let (process, events) = Vmm::spawn_with_env(plan, &arguments, Some(variable), state_file, fds)?;

    let exited = process.ended();
    let connection = VzConnection::open(ours, events)?;
    let guest_stopped = connection.stopped.clone();
    let driver = VzDriver::new(connection, configuration::from_plan(plan, disk.socket()));
    let running = Arc::new(VzVmm { process, driver, resets: watch::Sender::new(0) });

    let (ended_sender, ended) = watch::channel(None);
    let supervised = Arc::downgrade(&running);
    let disk_to_close = disk.clone();
    task::spawn(async move {
        let reason = supervise(console, exited, guest_stopped, supervised).await;
        close_disk(disk_to_close).await;
        ended_sender.send_replace(Some(reason));
    });
    Ok(VzVm { running, disk, ended, plan: plan.clone() })
}

/// Copies the console until the VMM exits, and returns the reason. Meanwhile, this resets the VM when its guest
/// reboots, and ends the VMM when its guest shuts down.
///
/// Apple does not document whether a reboot stops the VM, so both behaviours must work. The only sign of a reboot is a
/// line on the console. A stop that follows such a line is a reboot, and any other stop is a shutdown. Every reboot is
/// followed by a reset, which starts the VM again whether or not it has stopped.
async fn supervise(
    mut console: ConsoleCopy,
    mut exited: EndWatch,
    mut guest_stopped: watch::Receiver<bool>,
    running: Weak<VzVmm>,
) -> String {
    // The reset or exit that is in progress, if any. It runs as a task, so that the console is still copied meanwhile.
    let mut reaction = TaskSet::new();
    loop {
        let can_react = reaction.is_empty() && running.strong_count() > 0;
        let is_reboot = tokio::select! {
            reason = exited.wait_for(Option::is_some) => {
                // Copy the guest's last output to the console file.
                console.drain();
                return reason.ok().and_then(|reason| reason.clone()).unwrap_or_default();
            }
            () = console.copy_until_reboot() => true,
            Some(_) = reaction.join_next() => {
                // A guest can announce one reboot with two lines. Skip what the previous boot has left in the pipe, so
                // that it causes no second reset. `can_react` is false here, so nothing else happens in this round.
                console.drain();
                false
            }
            // The VM has stopped. This is a reboot only if the line that announces one is still in the pipe, which
            // `drain` reports.
            Ok(_) = guest_stopped.wait_for(|stopped| *stopped), if can_react => console.drain(),
        };

        if can_react && let Some(running) = running.upgrade() {
            let guest_stopped = guest_stopped.clone();
            reaction.spawn(async move {
                if is_reboot {
                    // A failed reset kills the VMM, which ends this loop.
                    drop(running.reset().await);
                } else {
                    running.exit_if_stopped(&guest_stopped).await;
                }
            });
        }
    }
}

async fn close_disk(disk: Arc<GuestDisk>) {
    if let Err(e) = vmm::run_blocking(move || disk.close()).await {
        log::warn!("the last writes to a disk are lost: {e}");
    }
}

impl VzVmm {
    /// Asks the VMM to exit, unless a reset has restarted the VM in the meantime. Kills a VMM that does not comply.
    async fn exit_if_stopped(&self, guest_stopped: &watch::Receiver<bool>) {
        if !self.driver.exit_if(|| *guest_stopped.borrow()).await {
            return;
        }
        if tokio::time::timeout(timeouts::VZ_STOP, self.process.wait()).await.is_err() {
            self.process.kill().await;
        }
    }

    /// Resets the VM. If it does not boot again, the VMM is killed.
    async fn reset(&self) -> Result<()> {
        let result = self.driver.reset().await;
        let result = self.process.request_result(FRAMEWORK_NAME, "a reset", result);
        match &result {
            Ok(()) => self.resets.send_modify(|resets| *resets += 1),
            Err(e) => {
                log::warn!("{}", e.report());
                self.process.kill().await;
            }
        }
        result
    }
}

impl VzVm {
    /// Wraps a call of the driver for `BackendVm`. `description` names the call in errors.
    fn request<'a>(
        &'a self,
        description: &'a str,
        call: impl Future<Output = io::Result<()>> + Send + 'a,
    ) -> VmFuture<'a, ()> {
        Box::pin(async move {
            let result = call.await;
            self.running.process.request_result(FRAMEWORK_NAME, description, result)
        })
    }

    async fn copy_overlay(&self, target: &Path) -> io::Result<()> {
        let disk = self.disk.clone();
        let target = target.to_owned();
        vmm::run_blocking(move || disk.copy_to(&target)).await
    }
}

impl BackendVm for VzVm {
    fn power_button(&self) -> VmFuture<'_, ()> {
        self.request("a stop request", self.running.driver.power_button())
    }

    fn reset(&self) -> VmFuture<'_, ()> {
        Box::pin(self.running.reset())
    }

    fn pause(&self) -> VmFuture<'_, ()> {
        self.request("a pause request", self.running.driver.set_paused(true))
    }

    fn resume(&self) -> VmFuture<'_, ()> {
        self.request("a resume request", self.running.driver.set_paused(false))
    }

    fn set_balloon(&self, mib: u32) -> VmFuture<'_, ()> {
        self.request("a balloon resize", self.running.driver.set_balloon(mib))
    }

    fn set_disk(&self, disk: DiskImpairment) -> VmFuture<'_, ()> {
        self.disk.impair(disk);
        Box::pin(async { Ok(()) })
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

    fn copy_disk<'a>(&'a self, target: &'a Path) -> VmFuture<'a, ()> {
        let failed = |e| vmm::save_error(&self.plan.vm, "disk", target, e);
        Box::pin(async move { self.copy_overlay(target).await.map_err(failed) })
    }

    fn kill(&self) -> VmFuture<'_, ()> {
        Box::pin(async {
            // The guest runs in a macOS service that outlives the VMM by a moment. The disk is closed first, so that
            // the guest cannot write to it after this power cut.

            close_disk(self.disk.clone()).await;
            self.running.process.kill().await;
            drop(self.ended().wait_for(Option::is_some).await);
            Ok(())
        })
    }

    fn ended(&self) -> EndWatch {
        self.ended.clone()
    }

    fn resets(&self) -> watch::Receiver<u32> {
        self.running.resets.subscribe()
    }
}

#[cfg(test)]
mod tests;
