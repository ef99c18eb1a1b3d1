//! `fleetbox rm` deletes VMs and their disks, including *unusable* VMs, such as those with an unreadable record. It
//! asks the user first, unless told not to.

use std::io::{BufRead, IsTerminal, Write};

use super::{Selection, report_errors};
use crate::args::existing::Rm;
use crate::harness::nested;
use crate::harness::protocol::PowerChange;
use crate::{Outcome, exit_code, report};

pub(super) async fn run(args: Rm) -> Outcome {
    let names = if args.all { super::all_names().await? } else { args.names };
    // With `--all`, a VM may have been deleted since it was listed.
    let ignore_missing = args.force || args.all;
    let selection = Selection::resolve(&names, ignore_missing)?;
    let names = selection.names().join(", ");
    if names.is_empty() {
        return Ok(0);
    }
    if !args.force && !args.yes {
        match confirm(&names) {
            Some(true) => {}
            Some(false) => return Ok(exit_code::FAILED),
            None => {
                let message = format!("cannot confirm deleting {names} without a terminal");
                report::failed_with_hint(&message, "add --yes to delete without asking");
                return Ok(exit_code::INVALID_REQUEST);
            }
        }
    }
    // A failure is reported and does not spare the other VMs. The command exits with the highest code of all failures.
    let mut worst = 0;
    for vm in &selection.vms {
        // This destroys the VM directly or, if it belongs to the enclosing `fleetbox test`, asks that process to do so.
        if let Err(error) = nested::change_power(vm.clone(), PowerChange::Destroy).await {
            worst = worst.max(report_errors([&error]));
        }
    }
    for vm in &selection.unusable {
        if let Err(error) = vm.remove().await {
            worst = worst.max(report_errors([&error]));
        }
    }
    Ok(worst)
}

/// Asks whether to delete the VMs. Returns `None` if there is no terminal to ask on.
fn confirm(names: &str) -> Option<bool> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return None;
    }
    eprint!("delete {names}, including all disks? [y/N] ");
    std::io::stderr().flush().ok()?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).ok()?;
    Some(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
