//! Owns calling functions at the normal end of the process. It must not end the process.

use std::sync::Mutex;

use crate::base::mutex::unpoisoned;

static CALLBACKS: Mutex<Vec<fn()>> = Mutex::new(Vec::new());

/// Calls `call` when the process ends by a return from `main` or by `exit`. It must not panic.
pub(crate) fn call(call: fn()) {
    let mut calls = unpoisoned(&CALLBACKS);
    if calls.is_empty() {
        // SAFETY: the function is valid as long as the process. If the C library has no room for it, nothing is called.
        unsafe { libc::atexit(run_callbacks) };
    }
    calls.push(call);
}

extern "C" fn run_callbacks() {
    let calls = std::mem::take(&mut *unpoisoned(&CALLBACKS));
    for call in calls {
        call();
    }
}
