//! Owns measuring crash tests through the command, in the small image of `./check`.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::context::{self, BenchContext};
use super::report::{Bound, Row};
use crate::failure::{Failure, Outcome};
use crate::process;

const IMAGE: &str = "debian-12-small";
const SETUP: &str = "sqlite3 /data/db 'create table t(x)'";
const ROWS: &str = "sqlite3 /data/db 'select count(*) from t'";
const EXTRA: &str = "pragma synchronous=EXTRA;";

fn workload(pragma: &str, commits: u32) -> String {
    format!(
        "for n in $(seq {commits}); do sqlite3 /data/db '{pragma} insert into t values(1)'; mark $n; done"
    )
}

fn check() -> String {
    format!("[ $({ROWS}) -ge $(wc -l) ]")
}

/// A test that ends with an error has no report, and fails the measurement.
fn run_for_report(command: &mut Command) -> Outcome<Value> {
    let output = command
        .args(["--image", IMAGE, "-q", "-ojson"])
        .output()
        .map_err(Failure::context("cannot run a crash test"))?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        Failure::new(format!(
            "a crash test has failed: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    })
}

pub(super) fn speed(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let ours = context::build(&stage.root, context::Profile::Debug)?.join("fleetbox");
    let sqlite_test = |cli: &Path, workload: &str| {
        let mut command = process::command(cli);
        command.args([
            "crash",
            "test",
            "--setup",
            SETUP,
            "--workload",
            workload,
            "--check",
            &check(),
        ]);
        command
    };
    let states_per_minute = |cli: &Path| {
        stage.check_interrupted()?;
        let report =
            run_for_report(sqlite_test(cli, &workload(EXTRA, 20)).arg("--max-states=150"))?;
        let checking_ms = report["checking_ms"].as_f64().filter(|_| report["checked"] == 150);
        checking_ms
            .map(|ms| 150.0 * 60_000.0 / ms)
            .ok_or_else(|| Failure::new(format!("too few states: {report}")))
    };
    let rate = states_per_minute(&ours)?;
    Ok(vec![Row::new(
        "crash-states",
        (rate, None),
        "/min",
        Bound::Stated,
        1,
        "150 states and the controls",
    )])
}
