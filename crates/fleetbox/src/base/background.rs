//! Provides a process-wide tokio runtime, on a thread of its own, for the library's background work.
//!
//! A tokio socket or task stops working when the runtime that created it shuts down. The caller's runtime may shut down
//! while a VM is still in use, so long-lived things, such as connections to guests, are created here instead.

use std::future::Future;
use std::sync::OnceLock;

use tokio::runtime::Handle;

use crate::base::erased::task::TaskSet;

/// The runtime of all background work. The first call starts its thread, which lives as long as the process.
///
/// # Panics
/// If no thread can be started.
pub(crate) fn runtime() -> &'static Handle {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    RUNTIME.get_or_init(|| start("fleetbox"))
}

/// Runs `work` on the background runtime, so that its sockets outlive the caller's runtime. Dropping the returned
/// future cancels the work.
///
/// # Panics
/// If `work` panics, or if [`runtime`] cannot start its thread.
pub(crate) async fn run<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    // Unlike a plain `JoinHandle`, a set aborts its task when it is dropped.
    let mut task = TaskSet::new();
    task.spawn_on(runtime(), work);
    match task.join_next().await {
        Some(Ok(output)) => output,
        Some(Err(e)) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
        _ => unreachable!("nobody else ends the task"),
    }
}

/// Starts a single-threaded runtime on a new thread called `name`. It runs until the process exits.
pub(crate) fn start(name: &str) -> Handle {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap_or_else(|e| panic!("failed to start the runtime for background work: {e}"));
    let handle = runtime.handle().clone();

    // A single-threaded runtime only runs its tasks while a thread is inside `block_on`.
    let drive = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(drive)
        .unwrap_or_else(|e| panic!("failed to start the thread for background work: {e}"));
    handle
}
