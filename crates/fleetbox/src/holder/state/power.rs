//! Stops, kills, resets, pauses and resumes *members*, the VMs of a cluster, and sets their memory balloons.
//!
//! The backend performs each operation. This file orders them, tracks whether a VM is paused, and records the events.
//! Throughout, `vm` is a member's name, and `machine` is the handle to the VMM process that currently runs it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::OwnedMutexGuard;

use super::resets::ResetButton;
use super::{HolderState, Phase};
use crate::base::erased::task::TaskSet;
use crate::base::error::{ErrorKind, Result};
use crate::holder::backend::contract::BackendVm;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;

/// The interval between presses of the power button. A guest misses a press that comes early in its boot.
const POWER_BUTTON_INTERVAL: Duration = Duration::from_secs(3);

/// Exclusive access to one VM, for pausing, resuming, resetting, saving, copying or changing its devices.
type VmOperationGuard = OwnedMutexGuard<()>;

impl HolderState {
    /// Requests a shutdown, and cuts the power if the VM is still running after `grace`. A zero `grace` cuts it at
    /// once.
    pub(in crate::holder) async fn stop(&self, vm: &Name, grace: Duration) -> Result<()> {
        // Each start of a member creates a new operation lock, so the lock identifies the run to stop.
        let Some(run) = self.lock().members.get(vm).map(|it| it.operation_lock.clone()) else {
            return Ok(());
        };
        // If the member is still booting, this waits for its VMM.
        let Some(mut machine) = self.next_vmm(vm, &run, None).await else { return Ok(()) };
        let event = if grace.is_zero() {
            TimelineEvent::PowerCut
        } else {
            TimelineEvent::StopAsked { grace }
        };
        self.note(Some(vm), event);
        let began = Instant::now();
        // The guest may be rebooting into another kernel, and `replace_vmm` then starts a VMM that must be stopped too.
        loop {
            let time_left = grace.saturating_sub(began.elapsed());
            if !time_left.is_zero() {
                let shutdown = self.press_until_ended(vm, &*machine);
                if tokio::time::timeout(time_left, shutdown).await.is_err() {
                    log::warn!("{vm} did not stop within {grace:?}");
                }
            }
            // This does nothing if the VM has ended. It does not take the operation lock, so a slow save or copy cannot
            // delay a power cut.
            machine.kill().await?;
            match self.next_vmm(vm, &run, Some(&machine)).await {
                Some(replacement) => machine = replacement,
                None => return Ok(()),
            }
        }
    }

    /// Waits until the member runs on a VMM other than `stopped`, or returns `None` once its end is recorded.
    ///
    /// `run` is the member's operation lock, which only serves as an identity here. A reboot keeps that lock. If the VM
    /// ends and another caller boots it again, it gets a new lock, and this stop must leave it running.
    async fn next_vmm(
        &self,
        vm: &Name,
        run: &Arc<tokio::sync::Mutex<()>>,
        stopped: Option<&Arc<dyn BackendVm>>,
    ) -> Option<Arc<dyn BackendVm>> {
        // This channel carries the counts that keep this process alive. It also wakes its receivers whenever a boot
        // finishes or a member ends, which is all that matters here.
        let mut phase_changes = self.keep_alive.subscribe();
        loop {
            match self.lock().members.get(vm) {
                Some(member) if Arc::ptr_eq(&member.operation_lock, run) => match &member.phase {
                    Phase::Running(machine)
                        if stopped.is_none_or(|it| !Arc::ptr_eq(it, machine)) =>
                    {
                        return Some(machine.clone());
                    }
                    Phase::Running(_) | Phase::Booting => {}
                    Phase::Ended(_) => return None,
                },
                _ => return None,
            }
            phase_changes.changed().await.ok()?;
        }
    }

    /// Presses the power button until the VM ends. Each press first resumes the VM, because a paused guest cannot
    /// react.
    async fn press_until_ended(&self, vm: &Name, machine: &dyn BackendVm) {
        let mut ended = machine.ended();
        let mut has_warned = false;
        loop {
            let pressed = async {
                self.resume_if_paused(vm).await?;
                machine.power_button().await
            };
            // Keep waiting after a failure. An earlier press may have worked: a VMM refuses the button while it is
            // exiting after a shutdown.
            if let Err(e) = pressed.await
                && !has_warned
            {
                has_warned = true;
                log::warn!("cannot request a shutdown of {vm}: {}", e.report());
            }
            let ended = ended.wait_for(Option::is_some);
            if tokio::time::timeout(POWER_BUTTON_INTERVAL, ended).await.is_ok() {
                return;
            }
        }
    }

    /// Presses the reset button. This also resumes a paused VM.
    pub(in crate::holder) async fn reset(&self, vm: &Name) -> Result<()> {
        let (machine, guard) = self.lock_machine(vm).await?;
        // The VMM may report the reset before it answers.
        self.set_reset_button(vm, ResetButton::Pressed);
        if let Err(e) = machine.reset().await {
            self.set_reset_button(vm, ResetButton::Released);
            return Err(e);
        }
        self.note(Some(vm), TimelineEvent::Reset);
        self.record_paused(vm, &guard, false)
    }

    /// Returns the previous state.
    pub(super) fn set_reset_button(&self, vm: &Name, button: ResetButton) -> ResetButton {
        match self.lock().members.get_mut(vm) {
            Some(member) => std::mem::replace(&mut member.reset_button, button),
            None => ResetButton::Released,
        }
    }

    pub(in crate::holder) async fn set_balloon(&self, vm: &Name, mib: u32) -> Result<()> {
        self.machine(vm)?.set_balloon(mib).await?;
        self.note(Some(vm), TimelineEvent::Balloon { mib });
        Ok(())
    }

    /// Pauses or resumes the VM. If it is already in that state, no request is sent, because some VMMs would refuse it.
    pub(in crate::holder) async fn set_paused(&self, vm: &Name, paused: bool) -> Result<()> {
        let (machine, guard) = self.lock_machine(vm).await?;
        match (self.is_paused(vm), paused) {
            (false, true) => {
                machine.pause().await?;
                self.note(Some(vm), TimelineEvent::Pause);
            }
            (true, false) => {
                machine.resume().await?;
                self.note(Some(vm), TimelineEvent::Resume);
            }
            (true, true) | (false, false) => {}
        }
        self.record_paused(vm, &guard, paused)
    }

    pub(super) fn is_paused(&self, vm: &Name) -> bool {
        self.lock().members.get(vm).is_some_and(|member| member.paused)
    }

    /// Waits for exclusive access to a running VM. The VM may have ended by the time this returns.
    pub(super) async fn lock_machine(
        &self,
        vm: &Name,
    ) -> Result<(Arc<dyn BackendVm>, VmOperationGuard)> {
        let machine = self.machine(vm)?;
        let lock = self.read_running(vm, |member| member.operation_lock.clone())?;
        let guard = lock.lock_owned().await;
        Ok((machine, guard))
    }

    /// Records the pause state that was set under `guard`. Returns an error if the member is no longer running.
    fn record_paused(&self, vm: &Name, guard: &VmOperationGuard, paused: bool) -> Result<()> {
        if let Some(member) = self.lock().members.get_mut(vm)
            // A member that was booted again meanwhile has another lock, and is left alone.
            && Arc::ptr_eq(&member.operation_lock, OwnedMutexGuard::mutex(guard))
        {
            member.paused = paused;
        }
        // The lookup fails unless the member is still running.
        self.machine(vm).map(drop)
    }

    /// Resumes the VM if it is paused. Does nothing if it has ended.
    pub(super) async fn resume_if_paused(&self, vm: &Name) -> Result<()> {
        match self.set_paused(vm, false).await {
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(()),
            resumed => resumed,
        }
    }

    /// Kills all VMs at the same time.
    pub(in crate::holder) async fn kill_all(&self) {
        let mut kills = TaskSet::new();
        for (_, machine) in self.running_machines() {
            kills.spawn(async move { machine.kill().await });
        }
        while kills.join_next().await.is_some() {}
    }
}
