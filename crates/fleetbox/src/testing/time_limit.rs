//! Owns the time limit of a test's body, and destroying its VMs: after the test, or by a watch if its body blocks its thread for too long.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::breakpoint::time_paused;
use super::machines::{Fleet, destroy};
use crate::api::health::hang::blocked_tasks;
use crate::api::vm::Vm;
use crate::base::background;
use crate::model::spec::Name;

/// How long the body of a test may take to yield after it was cancelled.
const WATCHDOG_GRACE: Duration = Duration::from_secs(10);

/// The time limit of a body. The time at breakpoints does not count.
#[derive(Clone)]
pub(super) struct BodyLimit {
    cluster: Name,
    began: Instant,
    paused_before: Duration,
    limit: Duration,
}

impl BodyLimit {
    pub(super) fn from_now(vm: &Vm, limit: Duration) -> Self {
        let cluster = vm.record().cluster.clone();
        Self { paused_before: time_paused(&cluster), cluster, began: Instant::now(), limit }
    }

    /// The time that the body still has; `None` once it has taken too long.
    pub(super) fn left(&self) -> Option<Duration> {
        let elapsed = self.began.elapsed() + self.paused_before;
        self.limit.saturating_add(time_paused(&self.cluster)).checked_sub(elapsed)
    }

    pub(super) async fn expired(&self) {
        while let Some(left) = self.left() {
            tokio::time::sleep(left).await;
        }
    }
}

/// Destroys the VMs if the body exceeds its timeout and blocks its thread. Calls of the body to them then fail.
pub(super) struct TimeoutWatchdog {
    /// Dropping the sender ends the watch.
    _cancel: mpsc::Sender<()>,
}

impl TimeoutWatchdog {
    pub(super) fn start(fleet: Fleet, mut limit: BodyLimit) -> Self {
        let (cancel, cancelled) = mpsc::channel();
        limit.limit = limit.limit.saturating_add(WATCHDOG_GRACE);
        std::thread::spawn(move || {
            while let Some(left) = limit.left() {
                if cancelled.recv_timeout(left) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
            destroy_hung_vms(&fleet);
        });
        Self { _cancel: cancel }
    }
}

#[expect(clippy::print_stderr, reason = "a test that hangs has no other voice")]
fn destroy_hung_vms(fleet: &Fleet) {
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
