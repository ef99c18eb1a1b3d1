//! Owns the analysis of a boot: [`BootReport`], the stages with their times, and the likely cause of a failure. It must
//! not boot: `launch` does.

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

/// What the console shows of the last boot.
pub(super) fn report(console: &Path) -> Result<BootReport> {
    // The messages of a boot are far shorter.
    let bytes = logs::end(console, 4 << 20).map_err(|e| Error::io("read", console, e))?;
    let (stages, shown) = follow::read(last_boot(&bytes));
    let (cause, line) = shown.map(|shown| (shown.cause, shown.line)).unzip();
    Ok(BootReport::failed(stages, cause, line.as_deref()))
}

/// Reports the stages of the boot that has not begun yet, until it has taken too long.
///
/// `boot_timeout` is the user's limit. Like that of a start, it does not count a shutdown: systemd may wait 90 s for one
/// service, which is longer than a whole boot on KVM. After a reset there is no shutdown.
pub(super) async fn follow_reboot(
    console: &Path,
    progress: &ProgressSink,
    boot_timeout: Option<Duration>,
    is_reset: bool,
) {
    let mut follower = Follower::of_next_boot(console.to_owned());
    let mut backoff = timeouts::READY_POLL;
    let booting = Notify::new();
    let shown = async {
        loop {
            if let Ok(Some(stage)) = follower.advance() {
                booting.notify_one();
                progress.begin(stage);
            }
            backoff.pause().await;
        }
    };
    let late = async {
        let Some(limit) = boot_timeout else {
            return BootTimeout::Default(timeouts::REBOOT).passed(console).await;
        };
        if !is_reset {
            tokio::select! {
                () = booting.notified() => {}
                waited = BootTimeout::Default(timeouts::REBOOT.max(limit)).passed(console) => return waited,
            }
        }
        BootTimeout::Set(limit).passed(console).await
    };
    tokio::select! {
        never = shown => never,
        _ = late => {}
    }
}

/// The part of the console that belongs to the last boot: a guest that rebooted has several boots on one console.
fn last_boot(console: &[u8]) -> &[u8] {
    const FIRST: &[u8] = b"Linux version ";
    let begin = console.windows(FIRST.len()).rposition(|window| window == FIRST);
    let line = |at: usize| console[..at].iter().rposition(|b| *b == b'\n').map_or(0, |end| end + 1);
    &console[begin.map_or(0, line)..]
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
