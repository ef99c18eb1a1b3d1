//! The retry loop that conditions share, and the last observation that it keeps.
//!
//! An *observation* is what a check saw instead of the wanted state, such as "status 503" or the output of a command
//! that failed. If the wait times out, its error shows the last one.

use std::sync::{Arc, Mutex};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::timeouts;
use crate::base::untrusted::console::harmless;

/// How much of the end of an observation is kept.
pub(super) const LAST_SEEN_CHARS_MAX: usize = 2000;

/// The result of checking a condition once.
pub(super) enum ConditionCheck {
    Met,
    /// Contains the observation.
    NotYet(String),
}

/// The last observation. Clones share it.
///
/// It lives outside the waiting future because a timeout drops that future, and only then needs the observation.
#[derive(Debug, Clone, Default)]
pub(super) struct LastSeen(Arc<Mutex<Option<String>>>);

impl LastSeen {
    /// Stores the end of `text`. The text comes from the guest, so its control characters are made visible.
    pub(super) fn set(&self, text: &str) {
        let text = harmless(text.trim().as_bytes());
        let first_kept_char = text.char_indices().rev().nth(LAST_SEEN_CHARS_MAX);
        let start = first_kept_char.map_or(0, |(index, _)| index);
        *unpoisoned(&self.0) = Some(text[start..].to_owned());
    }

    /// Returns the observation, unless it is empty.
    pub(super) fn last(&self) -> Option<String> {
        unpoisoned(&self.0).clone().filter(|text| !text.is_empty())
    }
}

/// Calls `check` with growing pauses until the condition is met, or until an error that is not transient.
pub(super) async fn poll_until<F>(seen: &LastSeen, mut check: impl FnMut() -> F) -> Result<()>
where
    F: Future<Output = Result<ConditionCheck>>,
{
    let mut backoff = timeouts::CONDITION_POLL;
    loop {
        match check().await {
            Ok(ConditionCheck::Met) => return Ok(()),
            Ok(ConditionCheck::NotYet(observation)) => seen.set(&observation),
            Err(e) => tolerate_transient(e, seen)?,
        }
        backoff.pause().await;
    }
}

/// Stores an error that may go away by itself, as during a reboot, as an observation. Returns any other error.
pub(super) fn tolerate_transient(error: Error, seen: &LastSeen) -> Result<()> {
    match error.kind() {
        ErrorKind::Connect | ErrorKind::ConnectionLost | ErrorKind::TimedOut => {
            seen.set(&error.report());
            Ok(())
        }
        _ => Err(error),
    }
}

/// The error for a condition that can no longer be met. It ends the wait before the timeout.
pub(super) fn wait_failed(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::WaitFailed, reason)
}
