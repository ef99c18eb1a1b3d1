//! When a cached thing is removed: a setup, staged modules, an upload, or another release's golden snapshot.

use std::time::{Duration, SystemTime};

pub(crate) const UNUSED_LIMIT: Duration = Duration::from_hours(7 * 24);

pub(crate) fn has_expired(last_used: SystemTime) -> bool {
    last_used.elapsed().is_ok_and(|unused| unused > UNUSED_LIMIT)
}
