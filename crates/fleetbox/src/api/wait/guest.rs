//! Waits for the conditions that must be checked inside the guest: units, files, commands, the journal, the container's
//! health and the end of the boot. fleetbox's own checks change nothing in the guest.
//!
//! Units, files and the journal use a *check script* (`guest/wait/`), which repeats its check in the guest, so that one
//! SSH channel serves many checks. The script exits as soon as it has an answer. Otherwise it gives up after a few
//! seconds and prints what it saw last, and the host runs it again. The other conditions run one command per check.
//! What a check saw instead of the wanted state is its *observation*. It is stored in `seen`, for the error after a
//! timeout.
//!
//! The journal is polled too, instead of streamed with `journalctl -f`. A stream would need an SSH connection of its
//! own, and a login to an emulated guest costs more than the pauses.

use std::time::Duration;

use regex_lite::Regex;

use super::poll::{ConditionCheck, LastSeen, poll_until, tolerate_transient, wait_failed};
use super::sudo_lines::SudoLines;
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::Output;
use crate::base::timeouts;
use crate::base::untrusted::console::harmless;
use crate::guest::Script;
use crate::guest::wait::{BOOT, JOURNAL, PATH, UNIT};
use crate::model::agent::{AgentState, Via};
use crate::ssh::Command;

/// The pauses between the checks of a script's first run, as arguments for sleep(1). The first run is short, so that
/// even a short wait has an observation to report.
const FIRST_PAUSES_S: &str = "0.02 0.05 0.1 0.2";
/// The pauses of every later run, about five seconds in total.
const LATER_PAUSES_S: &str = "0.2 0.2 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3";
/// How long the journal is followed before it is first read again from the beginning. See [`journal`].
const JOURNAL_REREAD_INTERVAL: Duration = Duration::from_secs(3);
/// The time limit of one run. It is far longer than the pauses, because the guest may be slow.
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(3);
/// The exit code for "the condition is met".
const EXIT_MET: Option<i32> = Some(0);
/// The exit code for "the condition can no longer be met". Any other code means "not yet".
const EXIT_FAILED: Option<i32> = Some(1);
const OUTPUT_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// `unit.sh` prints this for a unit that is only inactive because it has never existed.
const UNKNOWN_UNIT: &str = "unknown unit";

/// Runs a check script again and again, and returns the output of the run that finds the condition met.
async fn run_check_script(
    vm: &Vm,
    script: Script,
    args: &[&str],
    seen: &LastSeen,
) -> Result<Output> {
    // The script prefers to run through the guest agent, which needs no SSH and starts long before sshd. If the
    // caller's commands use SSH, a wait could then end during a boot, and the next command would be refused. The
    // argument "ssh" makes the script wait for sshd too.
    let has_agent = vm.record().agent == AgentState::Running;
    let next_via = if has_agent && vm.session().via() == Via::Ssh { "ssh" } else { "" };

    let mut backoff = timeouts::CONDITION_POLL;
    let mut pauses = FIRST_PAUSES_S;
    loop {
        // The script and its arguments are hidden from sudo's log and the process list. Other conditions search those,
        // and could be met by this command's text.
        let all_args = [&[pauses, next_via], args].concat();
        let mut command = Command::hidden_script(vm.session(), script, &all_args);
        command.sudo().prefer_agent().for_fleetbox();
        command.timeout(SCRIPT_TIMEOUT).output_limit_bytes(OUTPUT_BYTES_MAX);

        match command.output().await {
            Ok(output) if output.status.code() == EXIT_MET => return Ok(output),
            Ok(output) if output.status.code() == EXIT_FAILED => return Err(unit_failed(&output)),
            Ok(output) => {
                // Not met yet. The script has already paused between its checks, so the next run starts at once. A run
                // that prints nothing keeps the previous observation.
                let text = combined_output(&output);
                if !text.is_empty() {
                    seen.set(&text);
                }
                pauses = LATER_PAUSES_S;
            }
            Err(e) => {
                // The guest may be rebooting.
                tolerate_transient(e, seen)?;
                backoff.pause().await;
            }
        }
    }
}

fn combined_output(output: &Output) -> String {
    [output.stdout_text(), output.stderr_text()].concat()
}

/// Of the check scripts, only `unit.sh` exits with [`EXIT_FAILED`]. Its output is the unit's status and log.
fn unit_failed(output: &Output) -> Error {
    wait_failed("the unit failed").detail(harmless(combined_output(output).as_bytes()))
}

/// Waits until the unit is in `state`. A unit that is only inactive because it has never existed causes an error if
/// `is_strict`, and otherwise a note.
pub(super) async fn unit(
    vm: &Vm,
    name: &str,
    state: &str,
    is_strict: bool,
    seen: &LastSeen,
) -> Result<()> {
    let output = match run_check_script(vm, UNIT, &[name, state], seen).await {
        Ok(output) => output,
        Err(e) if e.kind() == ErrorKind::WaitFailed => {
            let hint = format!("see `fleetbox ssh {} -- journalctl -u {name}`", vm.name());
            return Err(e.hint(hint));
        }
        Err(e) => return Err(e),
    };

    // systemd calls any unknown unit inactive, so a wait with a misspelled name would succeed unnoticed.
    if output.stdout_text().starts_with(UNKNOWN_UNIT) {
        let message = format!(
            "the unit {} is only inactive because it has never existed",
            name.escape_debug()
        );
        if is_strict {
            return Err(wait_failed(message).hint("check the unit's name"));
        }
        vm.progress().note(message);
    }
    Ok(())
}

/// Waits until `test(1)` accepts the path with the operator `test`.
pub(super) async fn path(vm: &Vm, test: &str, path: &str, seen: &LastSeen) -> Result<()> {
    run_check_script(vm, PATH, &[test, path], seen).await.map(drop)
}

/// Waits for a matching line in the current boot's journal.
///
/// Following the journal with a cursor is not enough. journalctl silently leaves out a file that journald is renaming
/// at that moment, as it does when it rotates or restarts, and the cursor would then skip those lines for ever. So the
/// search regularly starts over, at intervals that double.
pub(super) async fn journal(vm: &Vm, pattern: &Regex, seen: &LastSeen) -> Result<()> {
    let mut follow_time = JOURNAL_REREAD_INTERVAL;
    loop {
        // An empty cursor reads the journal from its beginning. That read is outside the timeout below, so it completes
        // however long the journal is.
        let mut cursor = String::new();
        let mut sudo_lines = SudoLines::new(&vm.record().user, pattern.as_str());
        if journal_matches(vm, pattern, &mut cursor, &mut sudo_lines, seen).await? {
            return Ok(());
        }

        let follow = async {
            // The script only pauses while there are no new lines. Over SSH, sudo logs each run of the script, so there
            // always are some, and the host has to pause instead.
            let mut backoff = timeouts::CONDITION_POLL;
            while !journal_matches(vm, pattern, &mut cursor, &mut sudo_lines, seen).await? {
                backoff.pause().await;
            }
            Ok(())
        };
        if let Ok(outcome) = tokio::time::timeout(follow_time, follow).await {
            return outcome;
        }
        follow_time *= 2;
    }
}

/// Waits for journal lines after the cursor, and returns whether one of them matches. If none does, the cursor has
/// moved past them.
async fn journal_matches(
    vm: &Vm,
    pattern: &Regex,
    cursor: &mut String,
    sudo_lines: &mut SudoLines,
    seen: &LastSeen,
) -> Result<bool> {
    let output = run_check_script(vm, JOURNAL, &[cursor], seen).await?;
    for line in output.stdout_text().lines() {
        if let Some(new_cursor) = line.strip_prefix("-- cursor: ") {
            new_cursor.clone_into(cursor);
            continue;
        }
        if sudo_lines.is_own(line) {
            continue;
        }
        if pattern.is_match(line) {
            return Ok(true);
        }
        seen.set(line);
    }
    Ok(false)
}

/// Waits until the user's shell command succeeds.
pub(super) async fn command(vm: &Vm, line: &str, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        // The line is passed in a variable. As the shell's argument it would appear in the process list, and
        // `pgrep -f server >/dev/null` would always find that shell.
        let mut command = vm.shell("eval \"$fleetbox_condition\"");
        command.env("fleetbox_condition", line);
        let output =
            command.skip_transcript().output_limit_bytes(OUTPUT_BYTES_MAX).output().await?;
        if output.status.success() {
            return Ok(ConditionCheck::Met);
        }

        let text = [output.stdout_text(), output.stderr_text()].join("\n");
        Ok(ConditionCheck::NotYet(format!("{}\n{}", output.status, text.trim())))
    })
    .await
}

/// Waits until the container's control script reports that the container is healthy.
pub(super) async fn healthy(vm: &Vm, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        let output = vm.container().ask(&["healthy"]).await?;
        match output.status.code() {
            EXIT_MET => Ok(ConditionCheck::Met),
            EXIT_FAILED => {
                let reason = harmless(combined_output(&output).as_bytes());
                Err(wait_failed(format!("{reason:.200}")))
            }
            _ => Ok(ConditionCheck::NotYet(combined_output(&output))),
        }
    })
    .await
}

/// Waits for systemd and cloud-init. The script blocks until both have finished, so it is only repeated after a
/// transient error.
pub(super) async fn boot_finished(vm: &Vm, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        vm.script(BOOT).prefer_agent().for_fleetbox().run().await.map(|_| ConditionCheck::Met)
    })
    .await
}
