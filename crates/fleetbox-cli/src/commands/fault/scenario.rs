//! `fault scenario`: prints a scenario's plan without starting a VM.

use std::io::Write;

use fleetbox::__private::new_error;
use fleetbox::ErrorKind;
use fleetbox::testing::FaultTest;
use serde_json::json;

use crate::args::Format;
use crate::args::fault_test::ScenarioArgs;
use crate::commands::finish_output;
use crate::{Outcome, render};

pub(super) fn run(args: &ScenarioArgs) -> Outcome {
    // The test never runs, so it only matters which commands it has.
    let test =
        if args.unthrottled { FaultTest::with_client(":") } else { FaultTest::new(":", ":") };
    let test = if args.no_leader { test } else { test.leader(":") };
    // `fault test` takes a step as NAME=COMMAND, so that form works here too.
    let step_names = args.step.iter().filter_map(|step| step.split('=').next());
    let test = step_names.fold(test, |test, name| test.step(name, ":"));
    let test = args.damage.iter().fold(test, FaultTest::damage);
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
