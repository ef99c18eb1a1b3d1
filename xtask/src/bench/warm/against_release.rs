//! Measures a warm start, whole tests and a fork's first reboot against a release. Both sides are built with the same
//! profile.

use std::path::Path;

use super::{time_test, vm_options};
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{in_turns, seconds};
use crate::bench::stage::{Stage, machine_name};
use crate::failure::Outcome;
use crate::{process, releases};

const RELEASE: &str = "3873237e";

struct TimedStep {
    name: &'static str,
    description: &'static str,
    /// Takes the path of the command, and returns seconds.
    measure: fn(&Path) -> Outcome<f64>,
    ratio_max: f64,
    runs: usize,
}

const STARTS: [TimedStep; 2] = [
    TimedStep {
        name: "start-release",
        description: "`run -- true`, which is a warm start and one command over SSH",
        measure: time_run,
        ratio_max: 1.05,
        runs: 21,
    },
    TimedStep {
        name: "start-release-test",
        description: "`test` with one command over SSH and its verdict",
        measure: |cli| time_test(cli, &[]),
        ratio_max: 0.6,
        runs: 21,
    },
];

const CACHED_SETUP: TimedStep = TimedStep {
    name: "setup-release",
    description: "an empty `test` whose cached setup depends on this whole repository",
    measure: time_cached_setup,
    ratio_max: 1.05,
    runs: 21,
};

const REBOOTS: [TimedStep; 2] = [
    TimedStep {
        name: "reboot-release",
        description: "`restart` of a new fork",
        measure: |cli| time_reboot(cli, &[]),
        ratio_max: 1.05,
        runs: 3,
    },
    TimedStep {
        name: "reboot-release-lean",
        description: "`restart` of a new lean fork",
        measure: |cli| time_reboot(cli, &["--lean"]),
        ratio_max: 1.05,
        runs: 7,
    },
];

fn time_run(cli: &Path) -> Outcome<f64> {
    process::time(process::command(cli).arg("run").args(vm_options()).args(["--", "true"]))
        .map(seconds)
}

/// fleetbox cannot see what `ls` reads. The value gives each build a snapshot of its own, which its first run makes.
fn time_cached_setup(cli: &Path) -> Outcome<f64> {
    let mut test = process::command(cli);
    let value = format!("BUILD={}", cli.display());
    test.args(["test", "--setup", "ls", "--setup-value", &value]).args(vm_options());
    process::time(test.args(["--", "true"])).map(seconds)
}

fn time_reboot(cli: &Path, options: &[&str]) -> Outcome<f64> {
    let vm = machine_name("pairedx");
    let mut up = process::command(cli);
    up.args(["up", &vm, "--warm"]).args(vm_options()).args(options);
    // Only some releases log in during a start. This gives each side one login before its reboot.
    let took = process::run(&mut up)
        .and_then(|_| process::run(process::command(cli).args(["exec", &vm, "--", "true"])))
        .and_then(|_| process::time(process::command(cli).args(["restart", &vm])));
    let removed = process::run(process::command(cli).args(["rm", "-f", &vm]));
    let took = took?;
    removed.map(|_| seconds(took))
}

pub(in crate::bench) fn starts(stage: &Stage) -> Outcome<Vec<Row>> {
    measure(stage, &STARTS)
}

pub(in crate::bench) fn cached_setup(stage: &Stage) -> Outcome<Vec<Row>> {
    measure(stage, &[CACHED_SETUP])
}

pub(in crate::bench) fn reboots(stage: &Stage) -> Outcome<Vec<Row>> {
    measure(stage, &REBOOTS)
}

fn measure(stage: &Stage, steps: &[TimedStep]) -> Outcome<Vec<Row>> {
    stage.image()?;
    let ours = stage.cli()?;
    let released = if cfg!(debug_assertions) {
        releases::command_of(&stage.root, RELEASE)?
    } else {
        releases::optimized_command_of(&stage.root, RELEASE)?
    };
    // These may have to make the golden snapshots. Only a start includes that in its time.
    time_run(ours)?;
    time_run(&released)?;

    let mut rows = Vec::new();
    for step in steps {
        let runs = stage.runs_or(step.runs);
        let time = |cli: &Path| stage.check_interrupted().and_then(|()| (step.measure)(cli));
        let [ours_s, released_s] = in_turns(runs, [&|_| time(ours), &|_| time(&released)])?;
        let note = format!("{}, against {RELEASE}", step.description);
        let bound = Bound::TimesAsLong(step.ratio_max);
        rows.push(Row::new(step.name, (ours_s, Some(released_s)), "s", bound, runs, note));
    }
    Ok(rows)
}
