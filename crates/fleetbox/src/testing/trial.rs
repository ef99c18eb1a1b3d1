//! Owns what crash tests and fault searches share: a snapshot of their own, judging a user's closure, and their progress.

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

/// The least time between two lines of counts.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// A new name for a VM or a snapshot. Its last letter keeps it from being read as a cluster's member.
pub(super) fn unique(prefix: &str) -> Result<String> {
    Ok(format!("{prefix}-{}x", random::hex::<4>()?))
}

/// The name for a snapshot that is swept away after the lease, unless it has a finding.
pub(super) async fn claim(engine: &Engine, prefix: &str) -> Result<(Name, Leased<()>)> {
    let name = Name::new(&unique(prefix)?)?;
    Ok((name.clone(), engine.claim_search(name).await?))
}

/// Removes such a snapshot now. If forks still end, the next sweep does it.
pub(super) fn discard(snapshot: &Snapshot) {
    if let Err(e) = snapshot.remove() {
        log::debug!("{}", e.report());
    }
}

/// Why the work has failed or panicked, if it has. A failure of the host says nothing about the program, and is the error.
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

pub(super) fn overdue(what: &str, timeout: Duration) -> String {
    format!("{what} did not finish within {}", humantime::format_duration(timeout))
}

/// Gets the lines of progress.
pub(super) struct ProgressReporter {
    listener: Box<dyn Fn(&str) + Send + Sync>,
    last_count_at: Mutex<Option<Instant>>,
}

impl ProgressReporter {
    pub(super) fn new(listener: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { listener: Box::new(listener), last_count_at: Mutex::default() }
    }

    /// Speaks as the test of this thread.
    pub(super) fn of_test() -> Self {
        let test = std::thread::current().name().unwrap_or("test").to_owned();
        Self::new(move |line| stderr::say(&format!("{test}: {line}")))
    }

    pub(super) fn say(&self, line: &str) {
        (self.listener)(line);
    }

    /// Says the line, unless another count was said a moment ago.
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
