//! Copies most of a guest's memory while the guest is still being *prepared* for its snapshot, which means that the
//! snapshot helper, the program that gives a restored guest its new identity, is starting in it. Under emulation that
//! takes longer than the copy, so overlapping the two saves time.
//!
//! The snapshot must show the guest after its preparation. But QEMU finishes a migration as soon as little memory is
//! left, and has no way to keep one open. So the bandwidth is cut to almost nothing shortly before the end, and
//! restored when the guest is ready. If the migration finishes first anyway, it has saved a guest without a working
//! helper, and the caller discards it.

use std::io;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::migration::{Migration, MigrationEnds, Pace};
use crate::holder::backend::contract::SaveBarrier;

/// How long to wait for the preparation. The wait is bounded because nobody can pause or reset the VM meanwhile. A
/// slower guest gets an ordinary save afterwards.
const PREPARATION_MAX: Duration = Duration::from_secs(30);
const PROGRESS_POLL: Duration = Duration::from_millis(20);
/// The migration is held back once the remaining memory is less than the total divided by this.
const REMAINING_DIVISOR: u64 = 16;

/// Starts a migration, and keeps it open until the guests are prepared. Returns it at full speed, ready to finish.
///
/// Returns `None` if the copy is unusable. The migration is then cancelled, and the guest is running.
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
            // The guests are not prepared yet, so go on and check the migration.
            Err(_) if began.elapsed() < PREPARATION_MAX => {}
            // The caller has given up, or the preparation is taking too long.
            _ => return discard(migration).await,
        }

        let progress = source.ask("query-migrate", &json!({})).await?;
        let is_in_progress = matches!(progress["status"].as_str(), Some("setup" | "active"));
        if !is_in_progress {
            return discard(migration).await;
        }
        // Holding back any earlier would only leave more memory to copy after the preparation.
        if !is_held && is_nearly_done(&progress) {
            migration.set_pace(Pace::Held).await?;
            is_held = true;
        }
    }

    // The snapshot shows the instant at which QEMU stops the guest, and that may have happened since the last poll.
    // Only if the guest is still running now is that instant certain to come after the preparation.
    let status = source.ask("query-status", &json!({})).await?;
    if status["running"] != true {
        return discard(migration).await;
    }
    migration.set_pace(Pace::Finish).await?;
    Ok(Some(migration))
}

async fn discard(migration: Migration<'_>) -> io::Result<Option<Migration<'_>>> {
    migration.cancel().await?;
    Ok(None)
}

/// Whether this reply to `query-migrate` shows that little memory is left to copy.
fn is_nearly_done(progress: &Value) -> bool {
    let ram = &progress["ram"];
    let Some(remaining_bytes) = ram["remaining"].as_u64() else { return false };
    let Some(total_bytes) = ram["total"].as_u64() else { return false };
    remaining_bytes < total_bytes / REMAINING_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::super::migration::tests::recorded;
    use super::*;
    use crate::model::machine::Accel;

    /// Whether the migration is kept, and the last command, if the guest is in this state once it is prepared.
    async fn outcome(status: Value) -> (bool, String) {
        let (source, commands) = recorded(status).await;
        let (receiver, _) = recorded(json!({})).await;
        let barrier = SaveBarrier::new(1);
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
