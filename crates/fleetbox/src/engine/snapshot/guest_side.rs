//! Starts the *snapshot helper* in a guest that is about to be saved.
//!
//! A fork (a VM restored from the snapshot) wakes up with the saved VM's name, addresses and keys, and needs its own
//! before it joins a network. The helper (`guest/snapshot/helper.py`) is saved along with the guest, while it waits for
//! a message from the holder, the host process that runs the VM. In a fork, that message contains the new identity. In
//! the original VM, it tells the helper to keep the current one. The helper must exit once it has done that work.
//!
//! The message is a raw Ethernet frame, not an SSH command. It therefore arrives before the fork is connected, passes
//! any firewall in the guest, and needs no login, which takes a second under emulation.
//!
//! The helper also stops the guest's systemd timers during a save. It resets the start limit of every unit that it
//! restarts, because systemd fails a unit that starts more than five times in ten seconds.

use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::base::untrusted::console::harmless;
use crate::guest::health::MARK;
use crate::guest::snapshot::HELPER;
use crate::model::machine::Backend;
use crate::model::upkeep;
use crate::ssh::channel::answer_within;
use crate::ssh::{Command, Session};
use crate::sys::random;

/// How long the helper may take to get ready. This includes stopping the timers, possibly on an overloaded host.
const START_TIMEOUT: Duration = Duration::from_mins(10);
const MARK_TIMEOUT: Duration = Duration::from_secs(10);
/// The line that the helper prints when it is ready to be saved.
const READY_LINE: &str = "waits";

/// How long the helper waits for the holder's message. After that, it assumes that it is in the original VM and that
/// the holder is gone.
const HOLDER_WAIT_TIMEOUT: Duration = Duration::from_mins(15);
/// How long sshd may take to restart with a new host key.
const SSHD_RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the helper waits for a fork to become idle before it does its less urgent work. Some guests are never idle.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long journald may take to answer pending requests before the helper restarts it.
const JOURNAL_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long journald may take to restart. The helper holds back `journalctl` until then, and `journalctl` fails if
/// either journald timeout expires first. Both therefore allow for an overloaded host.
const JOURNAL_RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// The helper holds back `journalctl` with a file lease, which it can only get while no `journalctl` is running. After
/// this long, it freezes the users' processes instead.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeouts that are passed to the helper, with the names of their Python variables.
const LIMITS: [(&str, Duration); 7] = [
    ("PATIENCE_S", HOLDER_WAIT_TIMEOUT),
    ("SSHD_S", SSHD_RESTART_TIMEOUT),
    ("TIDY_S", IDLE_WAIT_TIMEOUT),
    ("JOURNAL_ANSWER_S", JOURNAL_ANSWER_TIMEOUT),
    ("JOURNAL_S", JOURNAL_RESTART_TIMEOUT),
    ("LEASE_S", LEASE_TIMEOUT),
    ("REPORT_S", timeouts::HELPER_REPORT),
];

/// Generates the token that a message must contain for the helper to accept it. Messages arrive as raw Ethernet frames,
/// so nothing else identifies their sender. The fake backend runs no guest and no helper, so its token is empty.
pub(super) fn new_token(backend: Backend) -> Result<String> {
    if backend.capabilities().guest { random::hex::<16>() } else { Ok(String::new()) }
}

/// Starts the helper, and returns once the guest is ready to be saved. `mac` is the guest's current MAC address, by
/// which the helper finds its network interface.
pub(super) async fn start(
    session: &Session,
    token: &str,
    mac: &str,
    backend: Backend,
) -> Result<()> {
    if !backend.capabilities().guest {
        return Ok(());
    }

    // The settings are Python assignments. If the VMM holds back disk writes until a flush, the snapshot's copy of the
    // disk would lack them. `WRITE_THROUGH` then makes the guest flush every write while the helper waits.
    let mac = mac.to_ascii_lowercase();
    let write_through = if backend.capabilities().holds_back_writes { "True" } else { "False" };
    let vm_settings =
        format!("TOKEN = '{token}'\nMAC = '{mac}'\nWRITE_THROUGH = {write_through}\n");
    let settings = vm_settings + &common_settings();

    // The command ends once the helper is ready. The helper itself stays in the background, where it is saved.
    let mut helper = Command::python_with(session, &HELPER, &settings);
    let output = helper.prefer_agent().timeout(START_TIMEOUT).output().await?;
    if output.stdout.trim_ascii() != READY_LINE.as_bytes() {
        return Err(Error::new(
            ErrorKind::Unsupported,
            "the guest cannot be prepared for a snapshot",
        )
        .hint("the guest needs Python 3 and sudo, which cloud images include")
        .detail(harmless(&output.stderr)));
    }
    save_health_mark(session).await;
    Ok(())
}

/// Stores a health mark in the guest: the position in its logs from which a fork's health check starts. A failure is
/// harmless, because a fork that finds no stored mark takes its own.
async fn save_health_mark(session: &Session) {
    let mut mark = Command::script(session, MARK);
    mark.arg("save").sudo().prefer_agent().for_fleetbox();
    if let Err(e) = answer_within(MARK_TIMEOUT, mark.run()).await {
        log::debug!("no health mark is saved: {}", e.line());
    }
}

/// A string that changes whenever the helper's code or its common settings do.
pub(super) fn version() -> String {
    HELPER.digest() + &common_settings()
}

/// The helper's settings that are the same in every guest, as Python assignments.
fn common_settings() -> String {
    let limits = LIMITS.map(|(name, limit)| format!("{name} = {}\n", limit.as_secs())).concat();
    upkeep_setting() + &limits
}

/// The pattern for the distribution's maintenance timers, such as apt's. A fork restarts them later than other timers.
fn upkeep_setting() -> String {
    format!("UPKEEP = '{}[.]timer$'\n", upkeep::UNITS)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_helper_gets_each_limit_that_it_uses() {
        let words = HELPER.main.text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
        let mut used: Vec<&str> = words.filter(|word| word.ends_with("_S")).collect();
        used.sort_unstable();
        used.dedup();
        let mut set = LIMITS.map(|(name, _)| name);
        set.sort_unstable();
        assert_eq!(used, set);
    }

    /// The beginning of the part that needs a guest.
    const RUNS: &str = "# From here on the program runs.";

    /// Runs the helper on files of its own in place of a guest's, and kills its working process in a step. Returns what
    /// the helper reports.
    fn killed_in(step: &str, place: &std::path::Path) -> Option<String> {
        let (definitions, _) = HELPER.main.text.split_once(RUNS).unwrap();
        let setting =
            format!("PLACE, STEP = {:?}, {step:?}\n{}", place.to_str().unwrap(), upkeep_setting());
        let script =
            [definitions, &setting, include_str!("../../../guest/snapshot/helper_test.py")]
                .concat();
        let file = place.join("helper.py");
        std::fs::write(&file, script).unwrap();
        let Ok(said) = Command::new("python3").args(["-I", "-S"]).arg(&file).output() else {
            crate::base::skip::missing("python3");
            return None;
        };
        assert!(said.status.success(), "{step}: {said:?}");
        Some(String::from_utf8(said.stdout).unwrap())
    }

    #[test]
    fn a_timer_that_is_disabled_while_the_helper_starts_it_is_stopped_again() {
        let (definitions, _) = HELPER.main.text.split_once(RUNS).unwrap();
        let race = "
enabled = {'a.timer', 'b.timer'}
enabled_timers.extend(enabled)
is_enabled = enabled.__contains__
def quietly(*words):
    print(*words)
    enabled.discard('a.timer')
start_timers(['a.timer', 'b.timer'])";
        let program = [definitions, race].concat();
        let Ok(said) = Command::new("python3").args(["-I", "-S", "-c", &program]).output() else {
            return crate::base::skip::missing("python3");
        };
        let commands = String::from_utf8_lossy(&said.stdout);
        assert_eq!(commands.lines().last(), Some("systemctl stop --no-block a.timer"), "{said:?}");
    }

    #[test]
    fn wherever_the_helper_is_killed_the_guest_is_whole_and_the_holder_hears_of_it() {
        for (step, cause) in [
            ("nowhere", ""),
            ("do", "signal 9"),
            ("rest", "signal 9"),
            // The users are frozen during this step.
            ("settle", "signal 9"),
            ("random_seed", "signal 9"),
            ("reload_network", "signal 9"),
            ("start_timers", "signal 9"),
            ("both", "no report"),
            ("failing process", "journal"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let Some(report) = killed_in(step, dir.path()) else { return };
            assert!(report.contains(cause), "{step}: {report}");
            assert_eq!(report.trim() == "{}", cause.is_empty(), "{step}: {report}");
            let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
            assert_eq!(read("freezer"), "0", "{step}");
            assert_eq!(read("cache_type"), "write back", "{step}");
            let started = read("commands");
            for timer in ["backup.timer", "fstrim.timer"] {
                assert!(started.contains(timer), "{step}: {started}");
            }
        }
    }
}
