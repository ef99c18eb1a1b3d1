//! `fleetbox fault scenario` prints the plan of one of `fault test`'s built-in scenarios, without starting a VM.
//!
//! A *plan* is a schedule of faults, and a *scenario* is a situation that is worth testing, such as an isolated leader.
//! Some scenarios have several plans.

use std::io::Write;

use fleetbox::__private::new_error;
use fleetbox::ErrorKind;
use fleetbox::testing::FaultTest;
use serde_json::json;

use crate::args::Format;
use crate::args::fault_test::ScenarioArgs;
use crate::commands::finish_output;
use crate::{Outcome, render};

const NO_OP: &str = ":";

pub(super) fn run(args: &ScenarioArgs) -> Outcome {
    // A scenario's plans depend on which commands the test has, but not on what they do. So describe a test that never
    // runs, with the shell's no-op for each command. A test with a long-lived client does not pause between operations
    // by default, which is what `--unthrottled` stands for.
    let mut test =
        if args.unthrottled { FaultTest::with_client(NO_OP) } else { FaultTest::new(NO_OP, NO_OP) };
    if !args.no_leader {
        test = test.leader(NO_OP);
    }
    for step in &args.step {
        // `fault test` takes a step as NAME=COMMAND, so accept that form here too.
        let name = step.split('=').next().unwrap_or_default();
        test = test.step(name, NO_OP);
    }
    for pattern in &args.damage {
        test = test.damage(pattern);
    }
    let plans = test.plans_of(args.scenario, &args.vms.0, args.fault_length)?;

    let ScenarioArgs { scenario, number, .. } = args;
    let count = plans.len();
    let Some(plan) = plans.get(number.get() - 1) else {
        let message = format!("scenario {scenario} has no plan {number}");
        let hint = format!("use a --number of at most {count}");
        return Err(new_error(ErrorKind::InvalidSpec, message, Some(&hint)));
    };
    Ok(finish_output(match args.output.output {
        Format::Text => {
            writeln!(std::io::stdout(), "{plan}# scenario {scenario}, plan {number} of {count}")
        }
        Format::Json => render::json(&json!({
            "scenario": scenario.as_str(),
            "number": number,
            "plans": count,
            "plan": plan.to_string(),
        })),
    }))
}
