//! Stops, kills, resets, pauses and resumes members, and sets their memory balloons.
//!
//! The backend performs each operation. This file orders them, tracks whether a VM is paused, and records the events.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;

use super::HolderState;
use super::resets::ResetButton;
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
        self.wait_while_booting(vm).await;
        let machine = match self.machine(vm) {
            Err(e) if e.kind() == ErrorKind::NotRunning => return Ok(()),
            found => found?,
        };
        if grace.is_zero() {
            self.note(Some(vm), TimelineEvent::PowerCut);
        } else {
            self.note(Some(vm), TimelineEvent::StopAsked { grace });
            if tokio::time::timeout(grace, self.press_until_ended(vm, &*machine)).await.is_err() {
                log::warn!("{vm} did not stop within {grace:?}");
            }
        }
        // This does nothing if the VM has ended.
        machine.kill().await?;
        self.wait_until_end_recorded(vm).await;
        Ok(())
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

    /// Waits until the end is recorded, so that the caller sees it in the next status.
    async fn wait_until_end_recorded(&self, vm: &Name) {
        let mut keep_alive = self.keep_alive.subscribe();
        drop(keep_alive.wait_for(|_| self.machine(vm).is_err()).await);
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
