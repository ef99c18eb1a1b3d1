//! Copies most of a guest's memory while the guest is still being prepared for its snapshot.
//!
//! QEMU finishes a migration as soon as little is left, and has no way to keep one open. So the bandwidth is cut to
//! almost nothing shortly before the end, and restored when the guest is ready. If the migration finishes first anyway,
//! it has saved a guest that could not be forked, and the caller discards it.

use std::io;
use std::time::{Duration, Instant};

use serde_json::json;

use super::migration::{Migration, MigrationEnds, Pace};
use crate::holder::backend::contract::SaveBarrier;

/// A guest that takes longer is saved afterwards. Until then, nobody can pause or reset it.
const PREPARATION_MAX: Duration = Duration::from_secs(30);
const PROGRESS_POLL: Duration = Duration::from_millis(20);
/// The migration is slowed down when less than the inverse of this is left of the memory.
const REMAINING_DIVISOR: u64 = 16;

/// Migrates until the guests are prepared. Returns `None` if the migration must be discarded.
pub(super) async fn begin<'a>(
    ends: MigrationEnds<'a>,
    barrier: &SaveBarrier,
) -> io::Result<Option<Migration<'a>>> {
    let source = ends.source;
    let mut migration = Migration::begin(ends, Pace::Early).await?;
    let began = Instant::now();
    let mut is_held = false;
    loop {
        match tokio::time::timeout(PROGRESS_POLL, barrier.prepared()).await {
            Ok(true) => break,
            Err(_) if began.elapsed() < PREPARATION_MAX => {}
            _ => return migration.cancel().await.map(|()| None),
        }
        let progress = source.ask("query-migrate", &json!({})).await?;
        if !matches!(progress["status"].as_str(), Some("setup" | "active")) {
            return migration.cancel().await.map(|()| None);
        }
        let memory = &progress["ram"];
        if let (Some(left), Some(total)) = (memory["remaining"].as_u64(), memory["total"].as_u64())
            && left < total / REMAINING_DIVISOR
            && !is_held
        {
            migration.set_pace(Pace::Held).await?;
            is_held = true;
        }
    }
    // The snapshot shows the instant at which the guest stops. If it still runs now, that is after its preparation.
    if source.ask("query-status", &json!({})).await?["running"] != true {
        return migration.cancel().await.map(|()| None);
    }
    migration.set_pace(Pace::Finish).await?;
    Ok(Some(migration))
}

#[cfg(test)]
mod tests {
    use super::super::migration::tests::recorded;
    use super::*;
    use crate::model::machine::Accel;

    /// Whether the migration is kept, and the last command, if the guest is in this state once it is prepared.
    async fn outcome(status: serde_json::Value) -> (bool, String) {
        let (source, commands) = recorded(status).await;
        let (receiver, _) = recorded(json!({})).await;
        let barrier = SaveBarrier::of(1);
        barrier.set_prepared(true);
        let ends =
            MigrationEnds { source: &source, accel: Accel::Tcg, receiver: &receiver, memory: None };
        let is_kept = begin(ends, &barrier).await.unwrap().is_some();
        (is_kept, commands.try_iter().last().unwrap())
    }

    #[tokio::test]
    async fn a_guest_that_stopped_before_it_was_known_to_be_prepared_is_not_saved() {
        let running = outcome(json!({ "running": true, "status": "running" })).await;
        assert_eq!(running, (true, "migrate-set-parameters".to_owned()));
        let stopped = outcome(json!({ "running": false, "status": "postmigrate" })).await;
        assert_eq!(stopped, (false, "cont".to_owned()));
    }
}
