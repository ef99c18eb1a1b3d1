//! Decides when an unused cache entry may be removed. This applies to the cached results of test setups, copies of
//! kernel modules, files that remote callers have uploaded, and the golden snapshots (cached first boots) of other
//! releases.

use std::time::{Duration, SystemTime};

pub(crate) const UNUSED_LIMIT: Duration = Duration::from_hours(7 * 24);

/// Whether an entry has been unused for longer than [`UNUSED_LIMIT`]. A time in the future has not expired.
pub(crate) fn has_expired(last_used: SystemTime) -> bool {
    last_used.elapsed().is_ok_and(|unused| unused > UNUSED_LIMIT)
}
