//! Runs callbacks when the process exits normally (atexit(3)).

use std::sync::Mutex;

use crate::base::mutex::unpoisoned;

static CALLBACKS: Mutex<Vec<fn()>> = Mutex::new(Vec::new());

/// Registers `callback` to run when `main` returns or `exit` is called. The callback must not panic.
pub(crate) fn call(callback: fn()) {
    let mut callbacks = unpoisoned(&CALLBACKS);
    // One C handler runs all callbacks, so only the first callback registers it.
    if callbacks.is_empty() {
        // SAFETY: the function stays valid for the life of the process. If the C library has no room for another
        // handler, the callbacks are simply never run.
        unsafe { libc::atexit(run_callbacks) };
    }
    callbacks.push(callback);
}

extern "C" fn run_callbacks() {
    let callbacks = std::mem::take(&mut *unpoisoned(&CALLBACKS));
    for callback in callbacks {
        callback();
    }
}
