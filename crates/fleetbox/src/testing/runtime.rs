//! The tokio runtime on which a test's synchronous lifecycle code waits for its VMs.

use tokio::runtime::{Handle, Runtime};

use super::time_limit::BodyLimit;

/// The runtime that drives a test's VMs.
pub(super) enum TestRuntime {
    /// A runtime on the test's own thread, which makes progress only while the thread waits for it.
    Own(Runtime),
    /// The runtime behind blocking calls, which has a thread of its own.
    Shared(&'static Handle),
}

impl TestRuntime {
    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        match self {
            Self::Own(runtime) => runtime.block_on(future),
            Self::Shared(handle) => handle.block_on(future),
        }
    }

    pub(super) fn handle(&self) -> &Handle {
        match self {
            Self::Own(runtime) => runtime.handle(),
            Self::Shared(handle) => handle,
        }
    }

    /// Runs the future until the deadline. On a timeout, drops it and returns `None`.
    pub(super) fn within<F: Future>(&self, limit: &BodyLimit, future: F) -> Option<F::Output> {
        self.block_on(async {
            tokio::select! {
                // If both are ready, the result wins over the timeout.
                biased;
                outcome = future => Some(outcome),
                () = limit.expired() => None,
            }
        })
    }
}
