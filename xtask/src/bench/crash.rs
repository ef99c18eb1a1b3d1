//! Measures how many crash states a crash test of SQLite checks per minute. It uses a debug build of the CLI, and the
//! small image that `./check --part journeys` builds.

use std::process::Command;

use serde_json::Value;

use super::context::{self, BenchContext, Profile};
use super::report::{Bound, Row};
use super::sample::Figures;
use crate::failure::{Failure, Outcome};
use crate::process;

const IMAGE: &str = "debian-12-small";
const STATES: u32 = 150;
const MS_PER_MINUTE: f64 = 60_000.0;

const SETUP: &str = "sqlite3 /data/db 'create table t(x)'";
/// Makes twenty durable commits, and marks each as acknowledged.
const WORKLOAD: &str = "for n in $(seq 20); do \
    sqlite3 /data/db 'pragma synchronous=EXTRA; insert into t values(1)'; mark $n; done";
/// Requires a row for each mark. The marks are on standard input.
const CHECK: &str = "[ $(sqlite3 /data/db 'select count(*) from t') -ge $(wc -l) ]";

pub(super) fn speed(context: &BenchContext) -> Outcome<Vec<Row>> {
    let cli = context::build(&context.root, Profile::Debug)?.join("fleetbox");
    context.check_interrupted()?;

    let mut test = process::command(cli);
    test.args(["crash", "test", "--setup", SETUP, "--workload", WORKLOAD, "--check", CHECK]);
    test.arg(format!("--max-states={STATES}")).args(["--image", IMAGE, "-q", "-ojson"]);
    let report = run_for_report(&mut test)?;

    let checking_ms = match report["checking_ms"].as_f64() {
        Some(checking_ms) if report["checked"] == STATES => checking_ms,
        _ => return Err(Failure::new(format!("too few states: {report}"))),
    };
    let rate = Figures::without_peer(f64::from(STATES) * MS_PER_MINUTE / checking_ms);
    let note = format!("{STATES} states and the controls");
    Ok(vec![Row::new("crash-states", rate, "/min", Bound::None, 1, note)])
}

/// Returns the JSON report, whatever the verdict. A test that ends with an error prints none.
fn run_for_report(test: &mut Command) -> Outcome<Value> {
    let output = test.output().map_err(Failure::context("cannot run a crash test"))?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        Failure::new(format!("a crash test has failed: {stderr}"))
    })
}
