//! Owns the analysis of a boot: [`BootReport`], the stages with their times, and the likely cause of a failure. It must
//! not boot: `launch` does.

mod cause;
mod follow;
mod marks;
mod timeout;

pub(crate) use self::follow::Follower;
pub(crate) use self::timeout::BootTimeout;
use crate::api::vm::boot_units as guest;
pub(crate) use crate::api::vm::boot_units::Units;
use crate::base::outcome::boot::BootReport;
use crate::base::progress::Stage;
use crate::ssh::Session;

/// Reports the last boot from the console, and from the guest itself if it answers. `from_snapshot` says that the
/// machine may have been restored.
pub(crate) async fn report(
    console: &[u8],
    session: &Session,
    units: Units,
    from_snapshot: bool,
) -> BootReport {
    let (mut stages, shown) = follow::read(this_boot(console));
    let (asked, units) = match guest::ask(session, units).await {
        Ok(asked) => asked,
        Err(e) => {
            log::debug!("cannot ask the guest about its boot: {}", e.report());
            let (cause, line) = shown.map(|shown| (shown.cause, shown.line)).unzip();
            return BootReport::failed(stages, cause, line.as_deref());
        }
    };
    // systemd knows the times of stages for which the console shows none.
    for known in asked {
        match stages.iter_mut().find(|stage| stage.stage == known.stage) {
            Some(stage) => stage.guest_clock = known.guest_clock,
            None => stages.push(known),
        }
    }
    stages.sort_by_key(|stage| stage.stage);
    // The console of a restored machine lacks the beginning of the boot.
    let begins_here = stages.iter().any(|stage| stage.stage == Stage::Kernel);
    let restored = from_snapshot && !begins_here;
    BootReport { stages, units, cause: None, evidence: None, restored }
}

/// The part of the console that belongs to the last boot: a guest that rebooted has several boots on one console.
fn this_boot(console: &[u8]) -> &[u8] {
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
    let tail = crate::store::logs::tail(crate::sys::memory_file::named(data).path());
    assert!(tail.lines().count() <= crate::store::logs::TAIL_LINES);
    assert!(tail.chars().all(|c| c == '\n' || c == '\t' || !c.is_control()));
    follow::fuzz(data);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::base::outcome::boot::{BootCause, BootStage};

    #[test]
    fn of_several_boots_on_a_console_the_last_counts() {
        let console = b"[ 0.0] Linux version 6\n[ 1.0] systemd[1]: x\n[ 0.0] Linux version 6\nrest";
        assert_eq!(this_boot(console), b"[ 0.0] Linux version 6\nrest");
        assert_eq!(this_boot(b"no boot"), b"no boot");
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
        assert!(text.contains("shown by: Kernel ^[[2J panic"), "{text}");
    }
}
