//! Finds the source location and message of a body's panic.
//!
//! `catch_unwind` returns only the payload. The location is passed only to the panic hook, so a hook saves it for each
//! thread.

use std::any::Any;
use std::cell::Cell;
use std::sync::Once;

thread_local! {
    static LAST: Cell<Option<String>> = const { Cell::new(None) };
}

/// Starts recording panic locations, and forgets this thread's last one. The existing hook still prints each panic.
pub(super) fn watch() {
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // The thread-local may already be destroyed if the thread is exiting.
            let _ = LAST.try_with(|last| last.set(panic.location().map(ToString::to_string)));
            previous_hook(panic);
        }));
    });
    LAST.set(None);
}

/// The file, line and column of this thread's last panic.
pub(super) fn take() -> Option<String> {
    LAST.take()
}

/// The message of a panic.
pub(super) fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "the test panicked".to_owned())
}
