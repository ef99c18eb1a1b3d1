//! Owns `rm`: deletes VMs after asking the user.

use std::io::{BufRead, IsTerminal, Write};

use super::{Selection, report_errors};
use crate::args::existing::Rm;
use crate::harness::nested;
use crate::harness::protocol::PowerChange;
use crate::{Outcome, report};

pub(super) async fn run(args: Rm) -> Outcome {
    let names = if args.all { super::all_names().await? } else { args.names };
    let chosen = Selection::resolve(&names, args.force || args.all)?;
    let names = chosen.names().join(", ");
    if names.is_empty() {
        return Ok(0);
    }
    if !args.force && !args.yes {
        match confirm(&names) {
            Some(true) => {}
            Some(false) => return Ok(1),
            None => {
                let message = format!("cannot confirm deleting {names} without a terminal");
                report::failed_with_hint(&message, "add --yes to delete without asking");
                return Ok(2);
            }
        }
    }
    let mut worst = 0;
    for vm in &chosen.vms {
        worst = worst.max(report_errors(
            &nested::change_power(vm.clone(), PowerChange::Destroy).await.err(),
        ));
    }
    for vm in &chosen.unusable {
        worst = worst.max(report_errors(&vm.remove().await.err()));
    }
    Ok(worst)
}

/// The user's answer, or `None` if standard input is not a terminal.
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
