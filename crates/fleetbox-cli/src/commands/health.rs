//! `fleetbox health` lists the problems in the logs of running guests, such as kernel errors and failed units.

use std::io::Write;

use fleetbox::__private::AllowedHealth;

use super::{finish_output, report_errors, resolve_all};
use crate::args::Format;
use crate::args::test::HealthArgs;
use crate::harness::nested;
use crate::harness::protocol::{HealthProblem, NestedAction};
use crate::{Outcome, exit_code, render, report};

pub(super) async fn run(args: HealthArgs) -> Outcome {
    // Reject an invalid pattern before asking any VM.
    AllowedHealth::new(&args.allow_health)?;
    let mut problems: Vec<HealthProblem> = Vec::new();
    let mut has_warned = false;
    let mut code = 0;
    for vm in resolve_all(&args.machines.names)? {
        // For a test's VM, ask the test's process, which reports the problems since the test began.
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
            Err(error) => code = code.max(report_errors([&error])),
        }
    }
    if !problems.is_empty() {
        code = code.max(exit_code::GUEST_FAILED);
    } else if code == 0 && !has_warned && args.output.output == Format::Text {
        report::note("no health problems");
    }
    Ok(code.max(finish_output(match args.output.output {
        Format::Text => problems.iter().try_for_each(print),
        Format::Json => render::json(&problems),
    })))
}

fn print(HealthProblem { vm, problem, line, .. }: &HealthProblem) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{vm}: {problem}: {}", fleetbox::harmless(line.as_bytes()))
}
