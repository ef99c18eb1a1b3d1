//! Building blocks that crash tests and fault searches share: temporary snapshots, turning the result of a user's
//! closure into a failure message, and progress reporting.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::FutureExt;

use super::{panic_location, stderr};
use crate::api::snapshot::Snapshot;
use crate::base::error::{ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::untrusted::console::harmless;
use crate::engine::Engine;
use crate::engine::answer::Leased;
use crate::model::spec::Name;
use crate::sys::random;

/// The minimum interval between two progress counts.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// Generates a name for a VM or snapshot. It ends in a letter, because a VM named `NAME-<digits>` is taken for a member
/// of the cluster `NAME`.
pub(super) fn unique(prefix: &str) -> Result<String> {
    Ok(format!("{prefix}-{}x", random::hex::<4>()?))
}

/// Reserves a name for a temporary snapshot. Once the lease is dropped, the next cleanup of the state directory removes
/// the snapshot, unless it contains a finding (a failure saved for replay).
pub(super) async fn claim(engine: &Engine, prefix: &str) -> Result<(Name, Leased<()>)> {
    let name = Name::new(&unique(prefix)?)?;
    let lease = engine.claim_search(name.clone()).await?;
    Ok((name, lease))
}

/// Removes a temporary snapshot now. If its forks are still shutting down, the next cleanup removes it instead.
pub(super) fn discard(snapshot: &Snapshot) {
    if let Err(e) = snapshot.remove() {
        log::debug!("{}", e.report());
    }
}

/// Runs the user's code, and returns a message if it fails or panics. A failure of the host, or of the holder process
/// that runs the VMs, says nothing about the program under test, so it is returned as an error instead.
pub(super) async fn failure_of(work: impl Future<Output = Result<()>>) -> Result<Option<String>> {
    use ErrorKind as K;
    match AssertUnwindSafe(work).catch_unwind().await {
        Ok(Err(e))
            if matches!(
                e.kind(),
                K::HolderDied
                    | K::HolderUnavailable
                    | K::HostUnreachable
                    | K::NoSpace
                    | K::Internal
            ) =>
        {
            Err(e)
        }
        Ok(done) => Ok(done.err().map(|e| e.report())),
        Err(panic) => Ok(Some(harmless(panic_location::message(panic.as_ref()).as_bytes()))),
    }
}

/// The failure message for a timeout.
pub(super) fn overdue(what: &str, timeout: Duration) -> String {
    format!("{what} did not finish within {}", humantime::format_duration(timeout))
}

/// Passes progress messages to a listener.
pub(super) struct ProgressReporter {
    listener: Box<dyn Fn(&str) + Send + Sync>,
    last_count_at: Mutex<Option<Instant>>,
}

impl ProgressReporter {
    pub(super) fn new(listener: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { listener: Box::new(listener), last_count_at: Mutex::default() }
    }

    /// Prints to standard error, prefixed with the thread's name, which libtest sets to the test's name.
    pub(super) fn of_test() -> Self {
        let test = std::thread::current().name().unwrap_or("test").to_owned();
        Self::new(move |line| stderr::say(&format!("{test}: {line}")))
    }

    pub(super) fn say(&self, line: &str) {
        (self.listener)(line);
    }

    /// Reports a progress count, at most once per [`COUNT_INTERVAL`].
    pub(super) fn count(&self, line: &str) {
        let mut last_count_at = unpoisoned(&self.last_count_at);
        if last_count_at.is_none_or(|at| at.elapsed() >= COUNT_INTERVAL) {
            *last_count_at = Some(Instant::now());
            self.say(line);
        }
    }
}

impl fmt::Debug for ProgressReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProgressReporter")
    }
}
