//! Measures how much faster a fault test is when its scenarios are spread over four SSH hosts instead of one.
//!
//! `scripts/ssh-host` provides the hosts on this computer, which needs root. The guests use the fake backend.

use std::process::Stdio;

use crate::bench::context::BenchContext;
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{printed_number, side_by_side};
use crate::failure::Outcome;
use crate::process;

const TWENTY_SCENARIOS: &str = include_str!("twenty_scenarios.sh");
const FOUR_HOSTS: &str = "ssh://lab,ssh://lab2,ssh://busy,ssh://mixed@lab";
const ONE_HOST: &str = "ssh://lab";

pub(in crate::bench) fn four_against_one(context: &BenchContext) -> Outcome<Vec<Row>> {
    let cli = context.debug_cli()?;
    let seconds_on = |hosts: &str| {
        let mut script = process::command(context.root.join("scripts/ssh-host"));
        script.arg(cli).args(["bash", "-ec", TWENTY_SCENARIOS, hosts]);
        script.env("FLEETBOX_HOME", context.temp_path("hosts")).stderr(Stdio::inherit());
        printed_number(&mut script)
    };
    let runs = context.runs_or(1);
    let figures = side_by_side(runs, |_| seconds_on(FOUR_HOSTS), |_| seconds_on(ONE_HOST))?;

    let note = "twenty scenarios with fake guests on four SSH hosts, against one host";
    Ok(vec![Row::new("fault-hosts", figures, "s", Bound::TimesAsFast(3.5), runs, note)])
}
