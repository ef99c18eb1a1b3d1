//! Records whether a start created or booted its VM, so that a failed or cancelled start can be rolled back.
//!
//! In case the process dies, a new VM can also be marked as unfinished with a locked file in its directory.
//! `holder::cleanup` removes a stopped VM whose marker is no longer locked.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::store::lock::{self, Lock};
use crate::store::optional;
use crate::store::paths::MemberPaths;

/// What a start has done so far. Clones share their state, so the caller can read it after the start was dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct UndoLog(Arc<UndoState>);

#[derive(Debug, Default)]
struct UndoState {
    created: AtomicBool,
    booted: AtomicBool,
    /// Whether this start repeats a failed first boot.
    retried: AtomicBool,
    /// Whether the VM belongs to a group that is rolled back if any member fails to start.
    is_all_or_none: bool,
    /// The lock on the unfinished marker, which shows that the start is still in progress.
    unfinished: Mutex<Option<Lock>>,
}

impl UndoLog {
    /// Creates the log for a member of an all-or-none cluster start.
    pub(crate) fn all_or_none() -> Self {
        Self(Arc::new(UndoState { is_all_or_none: true, ..UndoState::default() }))
    }

    /// Marks a new VM as unfinished if it starts in a group, or if its first boot runs user data. cloud-init tries each
    /// step once, so a second start would succeed without the step that was interrupted.
    pub(super) fn mark_unfinished(&self, member: &MemberPaths, runs_user_data: bool) -> Result<()> {
        if self.0.is_all_or_none || runs_user_data {
            *unpoisoned(&self.0.unfinished) = lock::try_lock(&member.unfinished())?;
        }
        Ok(())
    }

    /// Removes the marker after a start that was not interrupted. A VM in a group keeps it until all members are up.
    ///
    /// The VM's creator removes it even after a failure, because it has cleaned up by itself. A start that only joined
    /// the VM removes it on success alone: after a failure, the VM may be just as unfinished as its creator left it.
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

    /// Cancels the rollback of a failed start, so that the user can inspect the VM.
    pub(super) fn keep_failed_vm(&self, member: &MemberPaths) {
        self.0.created.store(false, Ordering::Relaxed);
        self.0.booted.store(false, Ordering::Relaxed);
        if let Err(e) = optional::remove_file(&member.unfinished()) {
            log::warn!("the VM will be removed when it stops: {}", e.report());
        }
    }

    /// Whether the start created the VM.
    pub(crate) fn created(&self) -> bool {
        self.0.created.load(Ordering::Relaxed)
    }

    /// Whether the start booted the VM, or was about to.
    pub(crate) fn booted(&self) -> bool {
        self.0.booted.load(Ordering::Relaxed)
    }
}
