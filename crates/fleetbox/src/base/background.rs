//! Owns the one thread on which the library's background work runs, such as connections to guests: a caller's own
//! runtime may end before them. It must not know what the work is.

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

/// Runs work on the background runtime, so that its sockets outlive the caller's runtime. Dropping the future ends the
/// work.
///
/// # Panics
/// As the work does, and for [`runtime`].
pub(crate) async fn run<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let mut task = TaskSet::new();
    task.spawn_on(runtime(), work);
    match task.join_next().await {
        Some(Ok(done)) => done,
        Some(Err(e)) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
        _ => unreachable!("nobody else ends the task"),
    }
}

/// Starts a runtime on a thread of that name.
pub(crate) fn start(name: &str) -> Handle {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap_or_else(|e| panic!("failed to start the runtime for background work: {e}"));
    let handle = runtime.handle().clone();
    let drive = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(drive)
        .unwrap_or_else(|e| panic!("failed to start the thread for background work: {e}"));
    handle
}
