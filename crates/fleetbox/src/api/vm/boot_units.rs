//! Owns asking a guest's systemd when the stages of the boot began and which units took longest. It must not fail if
//! the guest has no systemd: the answer is then empty.

use std::time::Duration;

use crate::base::erased::sort::Sort;
use crate::base::error::Result;
use crate::base::outcome::boot::{BootStage, BootUnit};
use crate::base::progress::Stage;
use crate::base::untrusted::console::harmless;
use crate::ssh::{Command, Session};

/// How long a guest's systemd may take to tell the times of its boot, emulated on a busy host.
const QUERY_TIMEOUT: Duration = Duration::from_mins(5);
const UNITS_SHOWN: usize = 8;
/// Prints the system's times, a blank line, and then the times of the units in its arguments. These are systemd's D-Bus
/// properties (`org.freedesktop.systemd1(5)`), in microseconds of the guest's monotonic clock.
const SHOW_TIMES: &str =
    "[ ! -d /run/systemd/system ] || { systemctl show -p UserspaceTimestampMonotonic && echo &&
systemctl show -p Id -p InactiveExitTimestampMonotonic -p ActiveEnterTimestampMonotonic";
/// An emulated guest needs seconds for these few hundred answers.
const ALL_UNITS: &str = "'*.service' '*.mount' '*.socket' '*.target'";

/// The units whose start is a stage.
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

/// The shell command that prints the times of the stages only.
pub(crate) fn stages_command() -> String {
    let units: Vec<&str> = STAGE_UNITS.iter().map(|(unit, _)| *unit).collect();
    times_command(&units.join(" "))
}

fn times_command(units: &str) -> String {
    format!("{SHOW_TIMES} {units}; }}")
}

/// Asks for the times of all units.
pub(super) async fn query_times(session: &Session) -> Result<String> {
    let mut ask = Command::shell(session.clone(), times_command(ALL_UNITS));
    ask.for_fleetbox().timeout(QUERY_TIMEOUT).output_limit_bytes(4 << 20);
    Ok(ask.run().await?.stdout_text())
}

/// The slowest units come first.
pub(super) fn parse(text: &str) -> (Vec<BootStage>, Vec<BootUnit>) {
    let (mut stages, mut units) = (Vec::<BootStage>::new(), Vec::new());
    for block in text.split("\n\n") {
        let value =
            |name: &str| block.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        let time = |name: &str| {
            let us = value(name)?.parse().ok().filter(|us: &u64| *us > 0)?;
            Some(Duration::from_micros(us))
        };
        if let Some(userspace) = time("UserspaceTimestampMonotonic") {
            stages.push(stage_at(Stage::Init, userspace));
        }
        let (Some(id), Some(began)) = (value("Id"), time("InactiveExitTimestampMonotonic")) else {
            continue;
        };
        if let Some((_, stage)) = STAGE_UNITS.iter().find(|(unit, _)| *unit == id)
            && stages.iter().all(|known| known.stage != *stage)
        {
            stages.push(stage_at(*stage, began));
        }
        let took = time("ActiveEnterTimestampMonotonic").and_then(|end| end.checked_sub(began));
        if let Some(took) = took.filter(|took| !took.is_zero()) {
            units.push(BootUnit { name: harmless(id.as_bytes()), took });
        }
    }
    units.order_by_key(|unit| std::cmp::Reverse(unit.took));
    units.truncate(UNITS_SHOWN);
    (stages, units)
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
