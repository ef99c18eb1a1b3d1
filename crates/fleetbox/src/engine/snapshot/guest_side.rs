//! Owns starting the helper: a program that waits in a guest while the guest is saved, until the holder tells it the
//! guest's identity. The helper must not run any longer than that.
//!
//! The helper stops the guest's timers during a save. It resets the start limit of every unit that it restarts, since systemd
//! fails a unit that starts more than five times in ten seconds.

use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::guest::health::MARK;
use crate::guest::snapshot::HELPER;
use crate::model::machine::{Backend, Capabilities};
use crate::model::upkeep;
use crate::ssh::channel::answer_within;
use crate::ssh::{Command, Session};
use crate::sys::random;

/// How long the helper in a saved guest waits for its holder. After that the guest is the one that was saved, and its
/// holder is gone.
const HOLDER_WAIT_TIMEOUT: Duration = Duration::from_mins(15);
/// How long the helper may take until it waits. That includes stopping the timers, on a host that may be overloaded.
const START_TIMEOUT: Duration = Duration::from_mins(10);
/// How long sshd may take to restart with a new host key.
const SSHD_RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the helper waits for a restored guest to be idle before it tidies up. Some guests are never idle.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the guest's journal daemon may take to answer earlier callers, and then to restart. `journalctl` is held back only
/// until it has done so. If a limit runs out first, it fails, so the limits allow for an overloaded host.
const JOURNAL_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const JOURNAL_RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the helper waits for a moment at which no `journalctl` runs, before it freezes logins instead.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The limits that the helper keeps, by their names in its text.
const LIMITS: [(&str, Duration); 7] = [
    ("PATIENCE_S", HOLDER_WAIT_TIMEOUT),
    ("SSHD_S", SSHD_RESTART_TIMEOUT),
    ("TIDY_S", IDLE_WAIT_TIMEOUT),
    ("JOURNAL_ANSWER_S", JOURNAL_ANSWER_TIMEOUT),
    ("JOURNAL_S", JOURNAL_RESTART_TIMEOUT),
    ("LEASE_S", LEASE_TIMEOUT),
    ("REPORT_S", timeouts::HELPER_REPORT),
];
const MARK_TIMEOUT: Duration = Duration::from_secs(10);
/// The line that the helper prints when it waits.
const READY_LINE: &str = "waits";

/// A new token for the messages that a helper accepts. It is empty for a backend without guests, which has no helper.
pub(super) fn new_token(backend: Backend) -> Result<String> {
    if backend.capabilities().guest { random::hex::<16>() } else { Ok(String::new()) }
}

/// Starts the helper in the guest with that MAC address. If the backend holds back writes, the guest flushes each write
/// while the helper waits.
pub(super) async fn start(
    session: &Session,
    token: &str,
    mac: &str,
    backend: Backend,
) -> Result<()> {
    let Capabilities { guest: true, holds_back_writes, .. } = backend.capabilities() else {
        return Ok(());
    };
    let mac = mac.to_ascii_lowercase();
    let write_through = if holds_back_writes { "True" } else { "False" };
    let own = format!("TOKEN = '{token}'\nMAC = '{mac}'\nWRITE_THROUGH = {write_through}\n");
    let mut helper = Command::python_with(session, &HELPER, &(own + &common_settings()));
    let output = helper.prefer_agent().timeout(START_TIMEOUT).output().await?;
    if output.stdout.trim_ascii() == READY_LINE.as_bytes() {
        save_health_mark(session).await;
        return Ok(());
    }
    Err(Error::new(ErrorKind::Unsupported, "the guest cannot be prepared for a snapshot")
        .hint("the guest needs Python 3 and sudo, which cloud images include")
        .detail(crate::base::untrusted::console::harmless(&output.stderr)))
}

/// Forks that find no saved mark take their own.
async fn save_health_mark(session: &Session) {
    let mut mark = Command::script(session, MARK);
    mark.arg("save").sudo().prefer_agent().for_fleetbox();
    if let Err(e) = answer_within(MARK_TIMEOUT, mark.run()).await {
        log::debug!("no health mark is saved: {}", e.line());
    }
}

/// Differs between helpers that behave differently.
pub(super) fn version() -> String {
    HELPER.digest() + &common_settings()
}

/// The settings that are the same in every guest.
fn common_settings() -> String {
    let limits = LIMITS.map(|(name, limit)| format!("{name} = {}\n", limit.as_secs())).concat();
    upkeep_setting() + &limits
}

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
