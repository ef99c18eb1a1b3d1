//! `fleetbox health` lists the problems in the logs of running guests, such as kernel errors and failed units.
//!
//! A *problem* is what would fail a test, and makes this command exit with 4. A *warning*, such as an unknown kernel
//! report or an unexpected reset outside strict mode, goes to standard error and does not affect the exit code.

use std::io::Write;

use fleetbox::__private::AllowedHealth;

use super::{finish_output, report_errors, resolve_all};
use crate::args::Format;
use crate::args::test::HealthArgs;
use crate::harness::nested;
use crate::harness::protocol::{HealthProblem, NestedAction};
use crate::{Outcome, exit_code, render, report};

pub(super) async fn run(args: HealthArgs) -> Outcome {
    // Each VM's check compiles the patterns again. Doing it here first reports an invalid one once, not for every VM.
    AllowedHealth::new(&args.allow_health)?;
    let mut problems: Vec<HealthProblem> = Vec::new();
    let mut has_warned = false;
    // Every failure has a nonzero code, and only one can be returned. As in other commands, the highest wins, so that
    // no later success hides a failure and the order of the VMs does not matter.
    let mut code = 0;
    for vm in resolve_all(&args.machines.names)? {
        // If this command runs inside `fleetbox test`, that process has watched its VMs since the test began, and has
        // saved the problems of their earlier boots. So `nested::ask` sends it the question over a socket.
        let found = if nested::is_test_vm(vm.name()) {
            nested::ask(&vm, NestedAction::Health { allowed: args.allow_health.clone() }).await
        } else {
            HealthProblem::find_all(&vm, &args.allow_health).await
        };
        match found {
            Ok(found) => {
                for warning in &found.warnings {
                    report::warning(warning);
                    has_warned = true;
                }
                problems.extend(found.problems);
            }
            // `report_errors` prints the error and returns its exit code. The other VMs are still checked.
            Err(error) => code = code.max(report_errors([&error])),
        }
    }
    if !problems.is_empty() {
        code = code.max(exit_code::GUEST_FAILED);
    } else if code == 0 && !has_warned && args.output.output == Format::Text {
        // After an error, some VM is unchecked, and after a warning, something may be wrong. This would then mislead.
        report::note("no health problems");
    }
    // `finish_output` flushes, and returns 0, or 1 if the output could not be written.
    Ok(code.max(finish_output(match args.output.output {
        Format::Text => problems.iter().try_for_each(print),
        Format::Json => render::json(&problems),
    })))
}

/// The line comes from the guest's log, so its control characters are escaped.
fn print(HealthProblem { vm, problem, line, .. }: &HealthProblem) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{vm}: {problem}: {}", fleetbox::harmless(line.as_bytes()))
}
