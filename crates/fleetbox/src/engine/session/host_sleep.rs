//! Detects that the host has been suspended, and advances a guest's clock to make up for it.
//!
//! A guest's clock may stand still while its host sleeps. To notice a sleep even between two CLI commands, each VM has
//! a file that stores how long the host had slept in total at the last check.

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

/// Returns how long the host has slept since the previous call with this file, or `None` if it has not slept
/// noticeably. The first call only creates the file.
pub(super) fn seconds_slept_since_last_call(state_file: &Path) -> Option<i64> {
    let total_s = sleep::slept_s();
    let Some(previous_total_s) = optional::read_json::<i64>(state_file) else {
        store_total(state_file, total_s).ok()?;
        return None;
    };

    let slept_s = total_s.saturating_sub(previous_total_s);
    // A short sleep is within the error of setting a clock. It is not stored, so several short ones still add up.
    if slept_s.saturating_abs() < sleep::SUSPEND_MIN_S {
        return None;
    }
    // A sleep is only reported if it could be stored, or the next call would report it again.
    store_total(state_file, total_s).ok()?;
    // The total starts again at zero when the host reboots, which makes the difference negative.
    (slept_s > 0).then_some(slept_s)
}

fn store_total(state_file: &Path, total_s: i64) -> std::io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let mut file = nofollow::open_file(state_file, flags)?;
    file.write_all(total_s.to_string().as_bytes())
}

/// Advances the guest's clock towards the host's time, but by no more than `slept_s`. A test may have set the clock
/// back on purpose, so it is not simply set to the host's time.
pub(super) async fn catch_up(session: Session, slept_s: i64) -> Result<()> {
    // Without the agent, the command needs an SSH login, which can take seconds. Log in before reading the time, so
    // that the time is still current when the guest receives it.
    if session.agent_state() != AgentState::Running {
        session.try_connect(timeouts::CLOCK_ANSWER).await?;
    }
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    Command::script(&session, guest::faults::CATCH_UP)
        .args([now_s.to_string(), slept_s.to_string()])
        .sudo()
        .prefer_agent()
        .timeout(timeouts::CLOCK_ANSWER)
        .run()
        .await
        .map(drop)
}
