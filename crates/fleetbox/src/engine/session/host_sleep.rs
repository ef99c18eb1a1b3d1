//! Owns setting a guest's clock after its host has slept, during which the clock may have stood still.

use std::io::Write;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::OFlags;

use crate::base::error::Result;
use crate::base::timeouts;
use crate::guest;
use crate::model::agent::AgentState;
use crate::ssh::{Command, Session};
use crate::store::optional;
use crate::sys::{nofollow, sleep};

/// The seconds that the host has slept since the last call with this file, if it has.
pub(super) fn seconds_slept_since_last_call(file: &Path) -> Option<i64> {
    let now = sleep::slept_s();
    let slept = optional::read_json(file).map(|before| now.saturating_sub(before));
    if slept.is_some_and(|slept| slept.saturating_abs() < sleep::NOTICED_S_MIN) {
        return None;
    }
    let mut file =
        nofollow::open_file(file, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC).ok()?;
    file.write_all(now.to_string().as_bytes()).ok()?;
    slept.filter(|slept| *slept > 0)
}

pub(super) async fn catch_up(session: Session, slept_s: i64) -> Result<()> {
    // A login takes seconds, by which the time would be out of date.
    if session.agent_state() != AgentState::Running {
        session.try_connect(timeouts::CLOCK_ANSWER).await?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    Command::script(&session, guest::faults::CATCH_UP)
        .args([now.to_string(), slept_s.to_string()])
        .sudo()
        .prefer_agent()
        .timeout(timeouts::CLOCK_ANSWER)
        .run()
        .await
        .map(drop)
}
