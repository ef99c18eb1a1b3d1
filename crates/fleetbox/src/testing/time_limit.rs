//! Owns the time limit of a test's body, and destroying its VMs: after the test, or by a watch if its body blocks its thread for too long.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::breakpoint::stood_still;
use super::machines::Fleet;
use crate::api::health::hang::blocked_tasks;
use crate::api::vm::Vm;
use crate::base::background;
use crate::base::erased::task::TaskSet;
use crate::base::error::Result;
use crate::model::spec::Name;

/// How long the body of a test may take to yield after it was cancelled.
const TEST_BODY_YIELD: Duration = Duration::from_secs(10);

/// Destroys the VMs concurrently.
pub(super) async fn destroy(vms: Vec<Vm>) -> Result<()> {
    let ends = vms.into_iter().map(|vm| async move { vm.destroy().await });
    ends.collect::<TaskSet<_>>().join_all().await.into_iter().collect()
}

/// The time limit of a body. The time at breakpoints does not count.
#[derive(Clone)]
pub(super) struct BodyLimit {
    cluster: Name,
    began: Instant,
    stood_before: Duration,
    limit: Duration,
}

impl BodyLimit {
    pub(super) fn from_now(vm: &Vm, limit: Duration) -> Self {
        let cluster = vm.record().cluster.clone();
        Self { stood_before: stood_still(&cluster), cluster, began: Instant::now(), limit }
    }

    /// The time that the body still has; `None` once it has taken too long.
    pub(super) fn left(&self) -> Option<Duration> {
        let elapsed = self.began.elapsed() + self.stood_before;
        self.limit.saturating_add(stood_still(&self.cluster)).checked_sub(elapsed)
    }

    pub(super) async fn passed(&self) {
        while let Some(left) = self.left() {
            tokio::time::sleep(left).await;
        }
    }
}

/// Destroys the VMs if the body exceeds its timeout and blocks its thread. Calls of the body to them then fail.
pub(super) struct TimeoutWatch {
    /// Dropping the sender ends the watch.
    _over: mpsc::Sender<()>,
}

impl TimeoutWatch {
    pub(super) fn over(fleet: Fleet, mut limit: BodyLimit) -> Self {
        let (over, ended) = mpsc::channel();
        limit.limit = limit.limit.saturating_add(TEST_BODY_YIELD);
        std::thread::spawn(move || {
            while let Some(left) = limit.left() {
                if ended.recv_timeout(left) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
            end(&fleet);
        });
        Self { _over: over }
    }
}

#[expect(clippy::print_stderr, reason = "a test that hangs has no other voice")]
fn end(fleet: &Fleet) {
    eprintln!("the test exceeded its timeout and is blocking its thread; destroying its VMs");
    for vm in fleet.vms() {
        let stacks = background::runtime().block_on(blocked_tasks(&vm)).unwrap_or_default();
        if !stacks.is_empty() {
            eprintln!("kernel stacks in {}:\n{stacks:.20000}", vm.label());
        }
    }
    if let Err(e) = background::runtime().block_on(destroy(fleet.vms())) {
        eprintln!("failed to destroy the VMs: {}", e.report());
    }
}
