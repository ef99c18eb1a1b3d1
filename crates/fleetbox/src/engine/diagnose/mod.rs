//! Reads a guest's console to find out how far its boot has got, and why it failed.
//!
//! A [`Follower`] (`follow`) reads the console as it grows, and passes each line to two classifiers: `marks` recognizes
//! boot stages, and `cause` recognizes known failures. [`BootTimeout`] (`timeout`) uses a follower to give a slow boot
//! more time while it makes progress. `launch` uses both during a start. This file uses them to build a [`BootReport`]
//! afterwards, and to follow a reboot.

mod cause;
mod follow;
mod marks;
mod timeout;

pub(crate) use self::follow::Follower;
pub(crate) use self::timeout::BootTimeout;
use std::path::Path;
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::error::{Error, Result};
use crate::base::outcome::boot::BootReport;
use crate::base::progress::ProgressSink;
use crate::base::timeouts;
use crate::store::logs;

/// How much of the end of a console a report reads. One boot prints far less.
const REPORT_BYTES_MAX: u64 = 4 << 20;

/// The stages that the last boot reached, and the likely cause of its failure.
pub(super) fn report(console: &Path) -> Result<BootReport> {
    let bytes = logs::end(console, REPORT_BYTES_MAX).map_err(|e| Error::io("read", console, e))?;
    let (stages, evidence) = follow::read(last_boot(&bytes));
    Ok(match evidence {
        Some(evidence) => {
            BootReport::failed(stages, Some(evidence.cause), Some(evidence.line.as_str()))
        }
        None => BootReport::failed(stages, None, None),
    })
}

/// Reports the stages of the guest's next boot as progress, and returns when the reboot has taken too long. The caller
/// cancels this once the guest is back.
///
/// `boot_timeout` is the user's limit, if there is one. `is_reset` means that the guest does not shut down first.
pub(super) async fn follow_reboot(
    console: &Path,
    progress: &ProgressSink,
    boot_timeout: Option<Duration>,
    is_reset: bool,
) {
    let mut follower = Follower::for_next_boot(console.to_owned());
    let mut backoff = timeouts::READY_POLL;
    let boot_began = Notify::new();
    let report_stages = async {
        loop {
            if let Ok(Some(stage)) = follower.advance() {
                boot_began.notify_one();
                progress.begin(stage);
            }
            backoff.pause().await;
        }
    };

    let wait_for_timeout = async {
        let Some(limit) = boot_timeout else {
            // The default is extended while the console shows progress, so one timeout covers shutdown and boot.
            return BootTimeout::Default(timeouts::REBOOT).passed(console).await;
        };
        // The user's limit only covers the boot, as it does for a start. During a shutdown, systemd may wait 90 s for
        // one service, which is longer than a whole boot on KVM. So the shutdown gets a timeout of its own: the
        // default, or the user's limit if that allows more.
        if !is_reset {
            let shutdown_timeout = BootTimeout::Default(timeouts::REBOOT.max(limit));
            tokio::select! {
                () = boot_began.notified() => {}
                waited = shutdown_timeout.passed(console) => return waited,
            }
        }
        BootTimeout::Set(limit).passed(console).await
    };

    tokio::select! {
        // This loop never ends. It only runs for as long as the timeout does.
        never = report_stages => never,
        _ = wait_for_timeout => {}
    }
}

/// The part of the console that belongs to the last boot. A guest that has rebooted has several boots on one console.
fn last_boot(console: &[u8]) -> &[u8] {
    const BANNER: &[u8] = b"Linux version ";
    let Some(banner_start) = console.windows(BANNER.len()).rposition(|window| window == BANNER)
    else {
        return console;
    };
    // Include the start of the banner's line, which contains the timestamp.
    match console[..banner_start].iter().rposition(|byte| *byte == b'\n') {
        Some(newline) => &console[newline + 1..],
        None => console,
    }
}

/// Fuzzes everything that reads a console.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let shown = crate::base::untrusted::console::harmless(data);
    assert!(shown.chars().all(|c| c == '\n' || c == '\t' || !c.is_control()));
    assert_eq!(crate::base::untrusted::console::harmless(shown.as_bytes()), shown);
    crate::base::untrusted::console::uncoloured(&shown);
    let tail = logs::tail(crate::sys::memory_file::named(data).path());
    assert!(tail.lines().count() <= logs::TAIL_LINES);
    assert!(tail.chars().all(|c| c == '\n' || c == '\t' || !c.is_control()));
    follow::fuzz(data);
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::base::outcome::boot::{BootCause, BootStage};
    use crate::base::progress::Stage;

    #[tokio::test]
    async fn the_boot_timeout_of_a_reboot_starts_after_the_shutdown() {
        let console = tempfile::NamedTempFile::new().unwrap();
        let progress = ProgressSink::new(|_| ());
        let limit = Duration::from_millis(10);
        let mut late = Box::pin(follow_reboot(console.path(), &progress, Some(limit), false));
        tokio::time::timeout(20 * limit, &mut late).await.expect_err("the shutdown counts");
        std::fs::write(&console, "[    0.000000] Linux version 6.1.0\n").unwrap();
        tokio::time::timeout(Duration::from_mins(1), late).await.expect("the limit is ignored");
    }

    #[test]
    fn of_several_boots_on_a_console_the_last_counts() {
        let console = b"[ 0.0] Linux version 6\n[ 1.0] systemd[1]: x\n[ 0.0] Linux version 6\nrest";
        assert_eq!(last_boot(console), b"[ 0.0] Linux version 6\nrest");
        assert_eq!(last_boot(b"no boot"), b"no boot");
    }

    #[test]
    fn the_report_is_a_table_with_the_cause_below() {
        let stage = |stage, guest: u64| BootStage {
            stage,
            guest_clock: Some(Duration::from_millis(guest)),
            since_power_on: None,
        };
        let stages = vec![stage(Stage::Kernel, 0), stage(Stage::Root, 3500)];
        let report =
            BootReport::failed(stages, Some(BootCause::Panic), Some("Kernel \x1b[2J panic"));
        let text = report.to_string();
        assert!(text.contains("root                    3.50 s           -"), "{text}");
        assert!(text.contains("likely cause: the kernel panicked"), "{text}");
        assert!(text.contains("evidence: Kernel ^[[2J panic"), "{text}");
    }
}
