//! Measures how long fault tests take.

use std::process::Stdio;

use serde_json::Value;

use super::KvProject;
use crate::bench::context::BenchContext;
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{in_rotation, ms, printed_number, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::process;

fn passing_report(project: &KvProject, scenarios: &str) -> Outcome<Value> {
    let report = project.report(&format!("--strict --max-plans 0 --scenarios {scenarios}"))?;
    if report["outcome"] == "passed" {
        Ok(report)
    } else {
        Err(Failure::new("the correct program did not pass"))
    }
}

pub(in crate::bench) fn long_lived(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let ours = KvProject::build(stage)?;
    process::run(ours.command("test").args(["--", "true"]))?;
    let rate = |project| {
        Ok(passing_report(project, "kill-leader")?["operations_per_s"].as_f64().unwrap_or_default())
    };
    let mut in_guest = |_| {
        printed_number(ours.command("test").args([
            "--",
            "bash",
            "-ec",
            include_str!("client_loop.sh"),
        ]))
    };
    let runs = stage.runs_or(3);
    let [client, guest_loop] = in_rotation(runs, [&mut |_| rate(&ours), &mut in_guest])?;
    let note = "operations of a long-lived client, against that client fed by `seq` in each guest";
    let rates = (client, Some(guest_loop));
    Ok(vec![Row::new("fault-long-lived", rates, "1/s", Bound::ShareOf(0.5), runs, note)])
}

/// This needs root.
pub(in crate::bench) fn hosts(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let cli = stage.debug_cli()?;
    let time = |hosts: &str| {
        let mut lab = process::command(stage.root.join("scripts/ssh-host"));
        lab.arg(cli).args(["bash", "-ec", include_str!("twenty_scenarios.sh"), hosts]);
        printed_number(lab.env("FLEETBOX_HOME", stage.file("hosts")).stderr(Stdio::inherit()))
    };
    let runs = stage.runs_or(1);
    let (four, one) = side_by_side(
        runs,
        |_| time("ssh://lab,ssh://lab2,ssh://busy,ssh://mixed@lab"),
        |_| time("ssh://lab"),
    )?;
    let note = "twenty scenarios with fake guests on four SSH hosts, against one host";
    Ok(vec![Row::new("fault-hosts", (four, Some(one)), "s", Bound::TimesAsFast(3.5), runs, note)])
}

/// Prints by how many MiB such a history and its check raise the peak memory of this process.
pub(in crate::bench) fn print_history_memory(writes: u32) -> Outcome<()> {
    let peak_kib = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let number = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        number
            .unwrap_or_default()
            .parse::<f64>()
            .map_err(Failure::context("cannot read the peak memory"))
    };
    let before = peak_kib()?;
    _ = fleetbox::__private::time_set_check(writes);
    process::print_line(&((peak_kib()? - before) / 1024.0).to_string())
}

pub(in crate::bench) fn checker(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let time = |writes| Ok(ms(fleetbox::__private::time_set_check(writes)));
    let (large, small) = side_by_side(stage.runs(), |_| time(1_000_000), |_| time(100_000))?;
    let xtask = std::env::current_exe().map_err(Failure::context("cannot find xtask"))?;
    let memory =
        |writes| printed_number(process::command(&xtask).args(["bench", "--history", writes]));
    let memory = (memory("1000000")?, Some(memory("100000")?));
    let note = "checking a set with a million writes and ten complete reads, against a tenth of the writes";
    let bound = Bound::TimesAsLong(12.0);
    Ok(vec![
        Row::new("fault-checker", (large, Some(small)), "ms", bound, stage.runs(), note),
        Row::new(
            "fault-checker-memory",
            memory,
            "MiB",
            bound,
            1,
            "the peak memory of that history and its check",
        ),
    ])
}
