//! Counts the *holds*: open connections with which callers keep a member alive, or just the holder, the process that
//! runs a cluster's VMs and network.
//!
//! The connection that started the holder has a hold until it closes, as does any that requests one. A member is killed
//! when its last hold is released, unless it is *detached*, which lets it run without one. The holder exits once there
//! are neither holds nor detached members.
//!
//! Holds are connections because the kernel closes those of a dead process. Nothing else has to track the callers, and
//! several processes can hold the same member.

use std::sync::Arc;

use super::{HolderState, Member, Phase};
use crate::base::erased::task;
use crate::base::error::{Error, Result};
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;

/// The counts that decide whether the holder stays alive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::holder) struct KeepAlive {
    /// All holds, whether or not they name a member. `StateInner::holds` counts those of each member separately.
    pub holds: usize,
    /// The number of members that run and need no hold.
    pub detached: usize,
    /// Set when the holder begins to exit. New holds are then refused.
    pub closing: bool,
}

impl KeepAlive {
    pub(in crate::holder) fn is_over(self) -> bool {
        self.closing || (self.holds == 0 && self.detached == 0)
    }
}

/// Keeps the holder alive until it is dropped, and the member if it names one.
pub(in crate::holder) struct HoldGuard {
    state: Arc<HolderState>,
    vm: Option<Name>,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        if let Some(vm) = &self.vm {
            self.state.release_hold(vm);
        }
        self.state.keep_alive.send_modify(|keep_alive| keep_alive.holds -= 1);
    }
}

impl HolderState {
    /// Keeps the holder alive, and the member if one is named. `None` if the holder is exiting already.
    pub(in crate::holder) fn hold(self: &Arc<Self>, vm: Option<Name>) -> Option<HoldGuard> {
        // Check and count in one step, so that no hold is granted after the holder has begun to exit.
        let held = self.keep_alive.send_if_modified(|keep_alive| {
            if !keep_alive.closing {
                keep_alive.holds += 1;
            }
            !keep_alive.closing
        });
        if !held {
            return None;
        }
        if let Some(vm) = &vm {
            *self.lock().holds.entry(vm.clone()).or_default() += 1;
        }
        Some(HoldGuard { state: self.clone(), vm })
    }

    /// Releases one hold on a member. Releasing the last one kills the member, unless it is detached.
    fn release_hold(self: &Arc<Self>, vm: &Name) {
        if let Some(holds) = self.lock().holds.get_mut(vm) {
            *holds = holds.saturating_sub(1);
        }
        self.kill_if_unheld(vm);
        // If the member ended while it was held, its files were kept, and its supervising task will not check again.
        if matches!(self.lock().members.get(vm), Some(Member { phase: Phase::Ended(_), .. })) {
            let state = self.clone();
            let vm = vm.clone();
            task::spawn(async move { state.remove_if_done(&vm).await });
        }
    }

    pub(super) fn is_held(&self, vm: &Name) -> bool {
        self.lock().holds.get(vm).is_some_and(|holds| *holds > 0)
    }

    /// Kills a running member in the background if it is neither held nor detached.
    pub(super) fn kill_if_unheld(self: &Arc<Self>, vm: &Name) {
        let is_held = self.is_held(vm);
        let machine = {
            match self.lock().members.get(vm) {
                Some(Member { phase: Phase::Running(machine), detached: false, .. })
                    if !is_held =>
                {
                    machine.clone()
                }
                _ => return,
            }
        };
        log::info!("{vm} is no longer in use");
        self.note(Some(vm), TimelineEvent::LetGo);
        task::spawn(async move {
            if let Err(e) = machine.kill().await {
                log::warn!("cannot kill an unused VM: {}", e.report());
            }
        });
    }

    /// Lets a running member keep running without a hold.
    pub(in crate::holder) fn detach(&self, vm: &Name) -> Result<()> {
        match self.lock().members.get_mut(vm) {
            Some(Member { phase: Phase::Running(_), detached, .. }) => {
                if !*detached {
                    *detached = true;
                    self.keep_alive.send_modify(|keep_alive| keep_alive.detached += 1);
                }
                Ok(())
            }
            _ => Err(Error::not_running(vm.as_str())),
        }
    }

    pub(in crate::holder) fn close(&self) {
        self.keep_alive.send_modify(|keep_alive| keep_alive.closing = true);
    }
}
