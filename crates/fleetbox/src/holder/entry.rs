//! The hook that runs before `main` in every executable that links this library.
//!
//! fleetbox starts a holder, the process that runs a cluster's VMs and network, by re-executing the current program,
//! which may be any test binary. If `sys::reexec` finds that this process was started that way, the hook takes over and
//! `main` never runs. Otherwise it returns immediately.
//!
//! Re-executing lets a test binary run VMs without a separately installed program.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::sys::reexec;

/// Set by the hook. It is defined in the same file so that the linker keeps either both or neither.
static HOOKED: AtomicBool = AtomicBool::new(false);

ctor::declarative::ctor! {
    #[ctor(unsafe)]
    fn hook() {
        HOOKED.store(true, Ordering::Relaxed);
        if let Some((role, control)) = reexec::started_as() {
            super::enter(role, control);
        }
    }
}

/// Whether the hook ran in this process. Only then can this executable be re-executed as a holder.
pub(crate) fn hooked() -> bool {
    HOOKED.load(Ordering::Relaxed)
}
