//! Owns the backend for Apple's Virtualization.framework: a VMM process, the disk that the holder serves to it, and its
//! console. It must not call the framework; the VMM does, by `sys`.
//!
//! ```text
//! plan ─► configuration ─► driver ─► line ══ a JSON line for each call ══► process ─► sys ─► the framework
//! ```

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
    /// It gets the reason only when the disk's file is complete.
    ended: EndWatch,
    plan: BootPlan,
}

/// A VMM, and the VM in it.
struct VzVmm {
    process: Vmm,
    driver: VzDriver<VzConnection>,
    resets: watch::Sender<u32>,
}

/// The VM as the VMM gets it.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    vec![serde_json::json!(configuration::from_plan(plan, &plan.scratch)).to_string()]
}

/// Starts a VMM, which boots or restores the VM.
pub(crate) async fn boot(plan: &BootPlan, ports: Vec<OwnedFd>) -> Result<VzVm> {
    let served = async {
        vmm::wait_for_disk_unlock(&plan.disk).await?;
        GuestDisk::serve(plan).await
    };
    let disk = served.await.map_err(|e| vmm::start_error(plan, "prepare the disk of", e))?;
    let machine = spawn(plan, Arc::new(disk), ports).map_err(|e| vmm::spawn_error(plan, e))?;
    let started = match &plan.restore {
        Some(restore) => save::restore(&machine, restore).await,
        None => machine.running.driver.boot().await,
    };
    if let Err(e) = started {
        let killed = super::exit::killed(&plan.vm, machine.ended()).await;
        machine.kill().await?;
        return Err(killed.unwrap_or_else(|| vmm::start_error(plan, "start", e)));
    }
    Ok(machine)
}

fn spawn(plan: &BootPlan, disk: Arc<GuestDisk>, ports: Vec<OwnedFd>) -> io::Result<VzVm> {
    let Invitation { ours, theirs, variable } = Invitation::new(Role::Vmm)?;
    let (console, guest_end) = ConsoleCopy::open(&plan.console)?;
    let mut fds = vec![theirs, (guest_end, configuration::CONSOLE_FD)];
    fds.extend(ports.into_iter().zip(configuration::NICS_FD..));
    let arguments = reexec::ARGUMENTS.map(str::to_owned);
    let state = plan.restore.as_ref().map(|restore| restore.memory.as_path());
    let (process, events) = Vmm::spawn_with_env(plan, &arguments, Some(variable), state, fds)?;
    let exited = process.ended();
    let line = VzConnection::open(ours, events)?;
    let stopped = line.stopped.clone();
    let driver = VzDriver::new(line, configuration::from_plan(plan, disk.socket()));
    let running = Arc::new(VzVmm { process, driver, resets: watch::Sender::new(0) });
    let (end, ended) = watch::channel(None);
    let (watched, closed) = (Arc::downgrade(&running), disk.clone());
    task::spawn(async move {
        let why = supervise(console, exited, stopped, watched).await;
        close_disk(closed).await;
        end.send_replace(Some(why));
    });
    Ok(VzVm { running, disk, ended, plan: plan.clone() })
}

/// Copies the console until the VMM has exited, and returns why it has. Resets a guest that reboots, and ends the VMM
/// of one that stops. Apple does not say whether a reboot stops the VM, so a stop after the mark is a reboot, too.
async fn supervise(
    mut console: ConsoleCopy,
    mut exited: EndWatch,
    mut stopped: watch::Receiver<bool>,
    running: Weak<VzVmm>,
) -> String {
    let mut acting = TaskSet::new();
    loop {
        let is_idle = acting.is_empty() && running.strong_count() > 0;
        let reboots = tokio::select! {
            why = exited.wait_for(Option::is_some) => {
                console.drain();
                return why.ok().and_then(|why| why.clone()).unwrap_or_default();
            }
            () = console.copy_until_reboot() => true,
            Some(_) = acting.join_next() => {
                // A second mark is of the boot before.
                console.drain();
                false
            }
            Ok(_) = stopped.wait_for(|stopped| *stopped), if is_idle => console.drain(),
        };
        if is_idle && let Some(running) = running.upgrade() {
            let stopped = stopped.clone();
            acting.spawn(async move {
                if reboots {
                    // A failure ends the VM.
                    drop(running.reset().await);
                } else {
                    running.exit_if_stopped(&stopped).await;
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
    async fn exit_if_stopped(&self, stopped: &watch::Receiver<bool>) {
        if self.driver.exit_if(|| *stopped.borrow()).await
            && tokio::time::timeout(timeouts::VZ_STOP, self.process.wait()).await.is_err()
        {
            self.process.kill().await;
        }
    }

    /// A VM that does not boot again ends.
    async fn reset(&self) -> Result<()> {
        let outcome =
            self.process.request_result(FRAMEWORK_NAME, "a reset", self.driver.reset().await);
        match &outcome {
            Ok(()) => self.resets.send_modify(|resets| *resets += 1),
            Err(e) => {
                log::warn!("{}", e.report());
                self.process.kill().await;
            }
        }
        outcome
    }
}

impl VzVm {
    fn request<'a>(
        &'a self,
        what: &'a str,
        call: impl Future<Output = io::Result<()>> + Send + 'a,
    ) -> VmFuture<'a, ()> {
        Box::pin(
            async move { self.running.process.request_result(FRAMEWORK_NAME, what, call.await) },
        )
    }

    async fn copy_overlay(&self, target: &Path) -> io::Result<()> {
        let (disk, target) = (self.disk.clone(), target.to_owned());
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
            // The guest runs in a service of macOS, which outlives the VMM by a moment. So the disk goes first.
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
