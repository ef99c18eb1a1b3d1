//! Measures two whole crash tests against a release. Both sides are debug builds.

use std::path::Path;
use std::time::Instant;

use super::{SETUP, check, report_of, workload};
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{seconds, side_by_side};
use crate::bench::stage::Stage;
use crate::failure::{Failure, Outcome};
use crate::{process, releases};

const RELEASE: &str = "3873237e";
const APPEND: &str =
    r#"for n in 1 2; do printf "record $n" >>log; echo " end" >>log; sync log; mark $n; done"#;
/// Cuts off a torn last record. A whole one has 13 bytes.
const RECOVER: &str = r#"whole=$(grep -ac "^record . end$" log || :)
truncate -s $((whole * 13)) log; sync log; [ $whole -ge $(wc -l) ]"#;

struct TimedTest<'a> {
    name: &'a str,
    description: &'a str,
    arguments: &'a [&'a str],
    outcome: &'a str,
    runs: usize,
}

impl TimedTest<'_> {
    fn seconds(&self, cli: &Path) -> Outcome<f64> {
        let began = Instant::now();
        let report = report_of(process::command(cli).args(["crash", "test"]).args(self.arguments))?;
        if report["outcome"] != self.outcome {
            return Err(Failure::new(format!("{} has the wrong outcome: {report}", self.name)));
        }
        Ok(seconds(began.elapsed()))
    }
}

pub(in crate::bench) fn waits(stage: &Stage) -> Outcome<Vec<Row>> {
    let ours = stage.debug_build()?.join("fleetbox");
    let released = releases::command_of(&stage.root, RELEASE)?;
    let example = TimedTest {
        name: "crash-waits-example",
        description: "the README's example",
        arguments: &["--setup", SETUP, "--workload", &workload("", 3), "--check", &check()],
        outcome: "failed",
        runs: stage.runs_or(3),
    };
    let recovery = TimedTest {
        name: "crash-waits-recovery",
        description: "--recovery on a correct log of two records",
        arguments: &[
            "--recovery",
            "--strict",
            "--setup",
            "touch log",
            "--workload",
            APPEND,
            "--check",
            RECOVER,
        ],
        outcome: "passed",
        runs: stage.runs_or(1),
    };
    // These may have to make the golden snapshots.
    example.seconds(&ours)?;
    example.seconds(&released)?;

    let mut rows = Vec::new();
    for test in [example, recovery] {
        let (ours_s, released_s) =
            side_by_side(test.runs, |_| test.seconds(&ours), |_| test.seconds(&released))?;
        let note = format!("{}, against {RELEASE}", test.description);
        rows.push(Row::new(
            test.name,
            (ours_s, Some(released_s)),
            "s",
            Bound::TimesAsLong(1.15),
            test.runs,
            note,
        ));
    }
    Ok(rows)
}
