//! Owns the trail of a start, which tells its caller what to undo.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::store::lock::{self, Lock};
use crate::store::optional;
use crate::store::paths::MemberPaths;

/// The steps that a start has done so far. The caller can undo them, even if the start was dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct UndoLog(Arc<UndoState>);

#[derive(Debug, Default)]
struct UndoState {
    created: AtomicBool,
    booted: AtomicBool,

    retried: AtomicBool,
    /// Whether the VM is one of several that all start or none.
    is_all_or_none: bool,
    /// Marks the VM as unfinished, until this is dropped.
    unfinished: Mutex<Option<Lock>>,
}

impl UndoLog {
    /// The trail of one of several VMs that all start or none.
    pub(crate) fn all_or_none() -> Self {
        Self(Arc::new(UndoState { is_all_or_none: true, ..UndoState::default() }))
    }

    /// Marks a VM that is being made as unfinished, if others start with it, or if its first boot runs user data: cloud-init
    /// tries each step once, so a second start would succeed without the step that was interrupted.
    pub(super) fn mark_unfinished(&self, member: &MemberPaths, runs_user_data: bool) -> Result<()> {
        if self.0.is_all_or_none || runs_user_data {
            *unpoisoned(&self.0.unfinished) = lock::try_lock(&member.unfinished())?;
        }
        Ok(())
    }

    /// Takes the mark off a VM whose start was not interrupted. A VM in a group keeps its mark until all are up. A start that
    /// succeeds also takes off the mark of another start, whose VM it has joined.
    pub(super) fn clear_unfinished(&self, member: &MemberPaths, is_up: bool) -> Result<()> {
        if self.0.is_all_or_none || !(is_up || self.created()) {
            return Ok(());
        }
        optional::remove_file(&member.unfinished())
    }

    pub(super) fn note_created(&self) {
        self.0.created.store(true, Ordering::Relaxed);
    }

    /// Notes that the VM exists, but has never been up.
    pub(super) fn note_retry(&self) {
        self.0.retried.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_first_boot(&self) -> bool {
        self.created() || self.0.retried.load(Ordering::Relaxed)
    }

    pub(super) fn note_booting(&self) {
        self.0.booted.store(true, Ordering::Relaxed);
    }

    /// Notes that nothing is to be undone, although the start has failed.
    pub(super) fn keep_failed_vm(&self, member: &MemberPaths) {
        self.0.created.store(false, Ordering::Relaxed);
        self.0.booted.store(false, Ordering::Relaxed);
        if let Err(e) = optional::remove_file(&member.unfinished()) {
            log::warn!("the VM will be removed when it stops: {}", e.report());
        }
    }

    /// Whether the start made the VM.
    pub(crate) fn created(&self) -> bool {
        self.0.created.load(Ordering::Relaxed)
    }

    /// Whether the start booted the VM, or was about to.
    pub(crate) fn booted(&self) -> bool {
        self.0.booted.load(Ordering::Relaxed)
    }
}
