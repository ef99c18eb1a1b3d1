//! Enforces the timeout of a test's *body*, the user's function that receives the VMs.
//!
//! An async body is cancelled when its [`BodyLimit`] expires. That is impossible while a body blocks its thread, so a
//! watchdog thread destroys the VMs a little later, which makes the body's calls to them fail.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::breakpoint::time_paused;
use super::machines::{Fleet, destroy};
use crate::api::health::hang::blocked_tasks;
use crate::api::vm::Vm;
use crate::base::background;
use crate::model::spec::Name;

/// How long after its deadline a body may take to yield before the watchdog destroys its VMs.
const WATCHDOG_GRACE: Duration = Duration::from_secs(10);

/// The deadline of a body. Time spent paused at breakpoints does not count. Pauses are tracked for each cluster, hence
/// `cluster`.
#[derive(Clone)]
pub(super) struct BodyLimit {
    cluster: Name,
    began: Instant,
    /// How long the test had been paused before the body began. This does not extend the deadline.
    paused_before: Duration,
    limit: Duration,
}

impl BodyLimit {
    pub(super) fn from_now(vm: &Vm, limit: Duration) -> Self {
        let cluster = vm.record().cluster.clone();
        Self { paused_before: time_paused(&cluster), cluster, began: Instant::now(), limit }
    }

    /// The remaining time, or `None` after the deadline.
    pub(super) fn left(&self) -> Option<Duration> {
        // `time_paused` is a total that includes the pauses before the body. Adding those to `elapsed` cancels them
        // out.
        let elapsed = self.began.elapsed() + self.paused_before;
        // A body without a timeout has a limit of `Duration::MAX`.
        self.limit.saturating_add(time_paused(&self.cluster)).checked_sub(elapsed)
    }

    pub(super) async fn expired(&self) {
        // A breakpoint may move the deadline during the sleep.
        while let Some(left) = self.left() {
            tokio::time::sleep(left).await;
        }
    }
}

/// A thread that destroys the VMs if the body is still running after its deadline and the grace period.
pub(super) struct TimeoutWatchdog {
    /// Dropping the sender stops the thread.
    _cancel: mpsc::Sender<()>,
}

impl TimeoutWatchdog {
    pub(super) fn start(fleet: Fleet, mut limit: BodyLimit) -> Self {
        let (cancel, cancelled) = mpsc::channel();
        limit.limit = limit.limit.saturating_add(WATCHDOG_GRACE);
        std::thread::spawn(move || {
            // A breakpoint may move the deadline during the wait, so it is checked again after each timeout.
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

#[expect(clippy::print_stderr, reason = "a hung test cannot return an error")]
fn destroy_hung_vms(fleet: &Fleet) {
    eprintln!("the test exceeded its timeout and is blocking its thread; destroying its VMs");
    // The stacks of blocked guest tasks may explain the hang, and are lost with the VMs. This uses the background
    // runtime, because the test's own may be stuck with its thread.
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
