//! Asks a guest's systemd when each stage of the boot began and which units took longest, and parses the output.
//!
//! `systemctl show` prints one block of `NAME=VALUE` lines for each unit, with blank lines between the blocks. A guest
//! without systemd prints nothing, which is not an error.

use std::time::Duration;

use crate::base::erased::sort::Sort;
use crate::base::error::Result;
use crate::base::outcome::boot::{BootStage, BootUnit};
use crate::base::progress::Stage;
use crate::base::untrusted::console::harmless;
use crate::ssh::{Command, Session};

/// How long the query for all units may take. This allows for an emulated guest on a busy host.
const QUERY_TIMEOUT: Duration = Duration::from_mins(5);
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
const UNITS_SHOWN: usize = 8;
/// Prints the time at which systemd started, a blank line, and then the times of some units. [`times_command`] appends
/// the units and the closing brace. The times are systemd's D-Bus properties (`org.freedesktop.systemd1(5)`), in
/// microseconds of the guest's monotonic clock.
const SHOW_TIMES: &str =
    "[ ! -d /run/systemd/system ] || { systemctl show -p UserspaceTimestampMonotonic && echo &&
systemctl show -p Id -p InactiveExitTimestampMonotonic -p ActiveEnterTimestampMonotonic";
/// These patterns match a few hundred units, which take an emulated guest seconds to list.
const ALL_UNITS: &str = "'*.service' '*.mount' '*.socket' '*.target'";

/// The units whose start marks the beginning of a boot stage.
const STAGE_UNITS: &[(&str, Stage)] = &[
    ("cloud-init-local.service", Stage::CloudInitLocal),
    ("network.target", Stage::Network),
    ("cloud-init.service", Stage::CloudInit),
    // The name of `cloud-init.service` since cloud-init 24.3.
    ("cloud-init-network.service", Stage::CloudInit),
    ("ssh.service", Stage::Ssh),
    ("sshd.service", Stage::Ssh),
    ("ssh.socket", Stage::Ssh),
];

/// Returns a shell command that prints only the times of [`STAGE_UNITS`], which is faster than [`query_times`].
pub(crate) fn stages_command() -> String {
    let units: Vec<&str> = STAGE_UNITS.iter().map(|(unit, _)| *unit).collect();
    times_command(&units.join(" "))
}

fn times_command(units: &str) -> String {
    format!("{SHOW_TIMES} {units}; }}")
}

/// Queries the times of all units, and returns the text for [`parse`].
pub(super) async fn query_times(session: &Session) -> Result<String> {
    let mut command = Command::shell(session.clone(), times_command(ALL_UNITS));
    command.for_fleetbox().timeout(QUERY_TIMEOUT).output_limit_bytes(OUTPUT_BYTES_MAX);
    Ok(command.run().await?.stdout_text())
}

/// Returns the stages in the output, and its slowest units, slowest first. Anything unexpected is ignored.
pub(super) fn parse(text: &str) -> (Vec<BootStage>, Vec<BootUnit>) {
    let mut stages: Vec<BootStage> = Vec::new();
    let mut units = Vec::new();
    for block in text.split("\n\n") {
        // Only the first block, which describes systemd itself, has this property.
        if let Some(systemd_start) = timestamp(block, "UserspaceTimestampMonotonic") {
            stages.push(stage_at(Stage::Init, systemd_start));
        }

        // A unit begins to start when it leaves the inactive state, and has finished when it becomes active.
        let Some(unit_name) = property(block, "Id") else { continue };
        let Some(began) = timestamp(block, "InactiveExitTimestampMonotonic") else { continue };

        // Several units can mark the same stage. The first one in the output is used.
        if let Some((_, stage)) = STAGE_UNITS.iter().find(|(name, _)| *name == unit_name)
            && stages.iter().all(|known| known.stage != *stage)
        {
            stages.push(stage_at(*stage, began));
        }

        // Both times are the unit's latest. If it has begun to start again since it was last active, it has no
        // duration.
        if let Some(finished) = timestamp(block, "ActiveEnterTimestampMonotonic")
            && let Some(took) = finished.checked_sub(began)
            && !took.is_zero()
        {
            units.push(BootUnit { name: harmless(unit_name.as_bytes()), took });
        }
    }

    units.order_by_key(|unit| std::cmp::Reverse(unit.took));
    units.truncate(UNITS_SHOWN);
    (stages, units)
}

/// Returns the value of the block's `NAME=VALUE` line.
fn property<'a>(block: &'a str, name: &str) -> Option<&'a str> {
    block.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

/// Parses a property as a time. systemd prints 0 for an event that has not happened.
fn timestamp(block: &str, name: &str) -> Option<Duration> {
    let micros: u64 = property(block, name)?.parse().ok()?;
    if micros == 0 {
        return None;
    }
    Some(Duration::from_micros(micros))
}

fn stage_at(stage: Stage, guest_clock: Duration) -> BootStage {
    BootStage { stage, guest_clock: Some(guest_clock), since_power_on: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_become_stages_and_slow_units() {
        let text = "UserspaceTimestampMonotonic=4000000\n\nId=ssh.service\nInactiveExitTimestampMonotonic=9000000\nActiveEnterTimestampMonotonic=9500000\n\nId=cloud-init.service\nActiveEnterTimestampMonotonic=8000000\nInactiveExitTimestampMonotonic=5000000\n\nId=never.service\nInactiveExitTimestampMonotonic=0\nActiveEnterTimestampMonotonic=0\n\nId=basic.target\nInactiveExitTimestampMonotonic=7\nActiveEnterTimestampMonotonic=7";
        let (stages, units) = parse(text);
        let stages: Vec<Stage> = stages.iter().map(|stage| stage.stage).collect();
        assert_eq!(stages, [Stage::Init, Stage::Ssh, Stage::CloudInit]);
        let names: Vec<&str> = units.iter().map(|unit| unit.name.as_str()).collect();
        assert_eq!(names, ["cloud-init.service", "ssh.service"]);
        assert_eq!(units[0].took, Duration::from_secs(3));
        assert_eq!(parse("nonsense"), (Vec::new(), Vec::new()));
    }
}
