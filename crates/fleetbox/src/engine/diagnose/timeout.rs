//! Decides when a boot has taken too long.
//!
//! A timeout that the user has set is exact. The default is only a guess, and an overloaded host can exceed it, so it
//! is extended for as long as the console shows progress. The caller decides whether the boot has succeeded.

use std::path::Path;
use std::time::Duration;

use super::follow::Follower;

/// A default timeout is divided into this many intervals. After those, each interval with progress earns one more.
const INTERVALS: u32 = 3;
/// The limit for a guest that never stops writing to its console.
const INTERVALS_MAX: u32 = 4 * INTERVALS;

/// How long a boot may take.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BootTimeout {
    /// The user's limit, which is never extended.
    Set(Duration),
    /// fleetbox's default, which is extended while the boot makes progress.
    Default(Duration),
}

impl BootTimeout {
    /// The timeout without any extension.
    pub(crate) fn least(self) -> Duration {
        let (Self::Set(time) | Self::Default(time)) = self;
        time
    }

    /// Waits until the boot on this console has timed out, and returns how long it was given.
    pub(crate) async fn passed(self, console: &Path) -> Duration {
        let interval = match self {
            Self::Default(time) => time / INTERVALS,
            Self::Set(time) => {
                tokio::time::sleep(time).await;
                return time;
            }
        };

        let mut follower = Follower::new(console.to_owned());
        for count in 1..=INTERVALS_MAX {
            tokio::time::sleep(interval).await;
            let lines_before = follower.progress_lines();
            if let Err(e) = follower.advance() {
                log::debug!("the console cannot be read: {e}");
            }
            // The boot always gets the whole default, even in silence. From then on, one interval without progress ends
            // it.
            if count >= INTERVALS && follower.progress_lines() == lines_before {
                return interval * count;
            }
        }
        interval * INTERVALS_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const TIME: Duration = Duration::from_millis(90);

    /// The time that a boot gets whose console has the line again and again.
    async fn time_for(timeout: BootTimeout, line: &str) -> Duration {
        let (mut console, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        let mut passed = std::pin::pin!(timeout.passed(&path));
        // The line is written before each look, however slow this host is.
        std::future::poll_fn(|context| {
            console.write_all(line.as_bytes()).unwrap();
            passed.as_mut().poll(context)
        })
        .await
    }

    #[tokio::test]
    async fn progress_extends_only_a_default_timeout_and_not_for_ever() {
        let line = "[  OK  ] Started systemd-journald.service - Journal Service.\r\n";
        assert_eq!(time_for(BootTimeout::Default(TIME), line).await, 4 * TIME);
        assert_eq!(time_for(BootTimeout::Set(TIME), line).await, TIME);
    }

    #[tokio::test]
    async fn silence_and_a_job_that_hangs_are_no_progress() {
        for line in [
            "",
            "[  *** ] A start job is running for Wait for Network to be Configured (9s / no limit)\r\n",
            "[ ***  ] Job systemd-networkd-wait-online.service/start running (9s / no limit)\r\n",
        ] {
            assert_eq!(time_for(BootTimeout::Default(TIME), line).await, TIME, "{line}");
        }
    }
}
