//! Measures a warm start and a fork's first reboot against a release. Both sides are built with the same profile.

use std::path::Path;

use super::CPUS;
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{in_turns, seconds};
use crate::bench::stage::{IMAGE, MEMORY_MIB, Stage, machine_name};
use crate::failure::Outcome;
use crate::{process, releases};

const RELEASE: &str = "3873237e";

struct TimedStep {
    name: &'static str,
    description: &'static str,
    is_lean: bool,
    times_reboot: bool,
    runs: usize,
}

const STEPS: [TimedStep; 3] = [
    TimedStep {
        name: "fork-release-start",
        description: "`up --warm`",
        is_lean: false,
        times_reboot: false,
        runs: 21,
    },
    TimedStep {
        name: "fork-release-reboot",
        description: "`restart` of a new fork",
        is_lean: false,
        times_reboot: true,
        runs: 3,
    },
    TimedStep {
        name: "fork-release-lean-reboot",
        description: "`restart` of a new lean fork",
        is_lean: true,
        times_reboot: true,
        runs: 7,
    },
];

impl TimedStep {
    fn seconds(&self, cli: &Path, times_reboot: bool) -> Outcome<f64> {
        let vm = machine_name("pairedx");
        let mut up = process::command(cli);
        up.args(["up", &vm, "--warm", "--image", IMAGE]).args(self.is_lean.then_some("--lean"));
        up.arg(format!("--cpus={CPUS}")).arg(format!("--memory={MEMORY_MIB}"));
        let mut took = process::time(&mut up);
        if times_reboot && took.is_ok() {
            took = process::time(process::command(cli).args(["restart", &vm]));
        }
        let removed = process::run(process::command(cli).args(["rm", "-f", &vm]));
        let took = took?;
        removed.map(|_| seconds(took))
    }
}

pub(in crate::bench) fn measure(stage: &Stage) -> Outcome<Vec<Row>> {
    stage.image()?;
    let ours = stage.cli()?;
    let released = if cfg!(debug_assertions) {
        releases::command_of(&stage.root, RELEASE)?
    } else {
        releases::optimized_command_of(&stage.root, RELEASE)?
    };
    let mut rows = Vec::new();
    for step in STEPS {
        // These may have to make the golden snapshots.
        step.seconds(ours, false)?;
        step.seconds(&released, false)?;

        let runs = stage.runs_or(step.runs);
        let time = |cli: &Path| {
            stage.check_interrupted().and_then(|()| step.seconds(cli, step.times_reboot))
        };
        let [ours_s, released_s] = in_turns(runs, [&|_| time(ours), &|_| time(&released)])?;
        let note = format!("{}, against {RELEASE}", step.description);
        rows.push(Row::new(
            step.name,
            (ours_s, Some(released_s)),
            "s",
            Bound::TimesAsLong(1.05),
            runs,
            note,
        ));
    }
    Ok(rows)
}
