//! Owns the conditions that are checked inside the guest: units, files, commands, the journal and the end of the boot.
//! It must not change anything in the guest.
//!
//! A check is a script that repeats itself in the guest. It ends when it has an answer, or after a few seconds with
//! what it saw last. So one SSH channel serves many checks.

use std::time::Duration;

use regex_lite::Regex;

use super::outside::{poll_until, tolerate_transient};
use super::sudo_lines::SudoLines;
use super::{LastSeen, wait_failed};
use crate::api::vm::Vm;
use crate::base::error::{Error, Result};
use crate::base::outcome::output::Output;
use crate::base::timeouts;
use crate::base::untrusted::console::harmless;
use crate::guest::Script;
use crate::guest::wait::{BOOT, JOURNAL, PATH, UNIT};
use crate::model::agent::{AgentState, Via};
use crate::ssh::Command;

/// The pauses between checks inside of the guest, in seconds, as sleep(1) takes them. The first script ends soon, so
/// that something is known soon. All further scripts take about five seconds.
const FIRST_PAUSES_S: &str = "0.02 0.05 0.1 0.2";
const LATER_PAUSES_S: &str = "0.2 0.2 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3";
/// How long only the new lines of a journal are read, before all of it is read again. The time doubles with each round.
const JOURNAL_REREAD_INTERVAL: Duration = Duration::from_secs(3);
/// How long a script may take beyond its own pauses, on a slow guest.
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(3);
const EXIT_MET: Option<i32> = Some(0);
const EXIT_FAILED: Option<i32> = Some(1);
const OUTPUT_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// `unit.sh` prints this for a unit that is only inactive because it has never existed.
const UNKNOWN_UNIT: &str = "unknown unit";

/// Runs the script until the condition holds or can no longer come true. `seen` gets what the script saw last.
async fn run_check_script(
    vm: &Vm,
    script: Script,
    args: &[&str],
    seen: &LastSeen,
) -> Result<Output> {
    let mut backoff = timeouts::CONDITION_POLL;
    let mut pauses = FIRST_PAUSES_S;
    let has_agent = vm.record().agent == AgentState::Running;
    let next_via = if has_agent && vm.session().via() == Via::Ssh { "ssh" } else { "" };
    loop {
        // Other conditions search sudo's log and the process list.
        let mut command =
            Command::hidden_script(vm.session(), script, &[&[pauses, next_via], args].concat());
        command.sudo().prefer_agent().for_fleetbox();
        command.timeout(SCRIPT_TIMEOUT).output_limit_bytes(OUTPUT_BYTES_MAX);
        match command.output().await {
            Ok(output) if output.status.code() == EXIT_MET => return Ok(output),
            Ok(output) if output.status.code() == EXIT_FAILED => return Err(unit_failed(&output)),
            Ok(output) => {
                // A script that has nothing to tell leaves what was seen before.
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

fn unit_failed(output: &Output) -> Error {
    wait_failed("the unit failed").detail(harmless(combined_output(output).as_bytes()))
}

pub(super) async fn unit(
    vm: &Vm,
    name: &str,
    state: &str,
    is_strict: bool,
    seen: &LastSeen,
) -> Result<()> {
    let hint = format!("see `fleetbox ssh {} -- journalctl -u {name}`", vm.name());
    let output = run_check_script(vm, UNIT, &[name, state], seen)
        .await
        .map_err(|e| if e.kind() == crate::ErrorKind::WaitFailed { e.hint(hint) } else { e })?;
    if output.stdout_text().starts_with(UNKNOWN_UNIT) {
        let doubt = format!(
            "the unit {} is only inactive because it has never existed",
            name.escape_debug()
        );
        if is_strict {
            return Err(wait_failed(doubt).hint("check the unit's name"));
        }
        vm.progress().note(doubt);
    }
    Ok(())
}

pub(super) async fn path(vm: &Vm, test: &str, path: &str, seen: &LastSeen) -> Result<()> {
    run_check_script(vm, PATH, &[test, path], seen).await.map(drop)
}

/// journalctl silently leaves out a file that journald renames at that moment, as it does when it rotates or restarts. A
/// cursor would skip those lines for ever, so the whole journal is read again, ever more rarely.
pub(super) async fn journal(vm: &Vm, pattern: &Regex, seen: &LastSeen) -> Result<()> {
    let mut again = JOURNAL_REREAD_INTERVAL;
    loop {
        let mut cursor = String::new();
        let mut sudo_lines = SudoLines::new(&vm.record().user, pattern.as_str());
        if journal_matches(vm, pattern, &mut cursor, &mut sudo_lines, seen).await? {
            return Ok(());
        }
        let follow = async {
            // Over SSH, sudo logs each look, so there are always new lines and the script never pauses by itself.
            let mut backoff = timeouts::CONDITION_POLL;
            while !journal_matches(vm, pattern, &mut cursor, &mut sudo_lines, seen).await? {
                backoff.pause().await;
            }
            Ok(())
        };
        if let Ok(followed) = tokio::time::timeout(again, follow).await {
            return followed;
        }
        again *= 2;
    }
}

/// Waits for lines after the cursor, and moves the cursor behind them. Returns whether one of them matches.
async fn journal_matches(
    vm: &Vm,
    pattern: &Regex,
    cursor: &mut String,
    sudo_lines: &mut SudoLines,
    seen: &LastSeen,
) -> Result<bool> {
    let output = run_check_script(vm, JOURNAL, &[cursor], seen).await?;
    for line in output.stdout_text().lines() {
        match line.strip_prefix("-- cursor: ") {
            Some(place) => place.clone_into(cursor),
            None if sudo_lines.is_own(line) => {}
            None if pattern.is_match(line) => return Ok(true),
            None => seen.set(line),
        }
    }
    Ok(false)
}

pub(super) async fn command(vm: &Vm, line: &str, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        // If the line were the shell's argument, `pgrep -f server >/dev/null` would always find that shell.
        let mut command = vm.shell("eval \"$fleetbox_condition\"");
        command.env("fleetbox_condition", line);
        let output = command.unwritten().output_limit_bytes(OUTPUT_BYTES_MAX).output().await?;
        let text = [output.stdout_text(), output.stderr_text()].join("\n");
        let failed = !output.status.success();
        Ok(failed.then(|| format!("{}\n{}", output.status, text.trim())))
    })
    .await
}

pub(super) async fn healthy(vm: &Vm, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        let output = vm.container().ask(&["healthy"]).await?;
        match output.status.code() {
            EXIT_MET => Ok(None),
            EXIT_FAILED => {
                Err(wait_failed(format!("{:.200}", harmless(combined_output(&output).as_bytes()))))
            }
            _ => Ok(Some(combined_output(&output))),
        }
    })
    .await
}

pub(super) async fn boot_finished(vm: &Vm, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        vm.script(BOOT).prefer_agent().for_fleetbox().run().await.map(|_| None)
    })
    .await
}
