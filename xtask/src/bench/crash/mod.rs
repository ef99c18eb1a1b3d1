//! Owns measuring crash tests through the command, in the small image of `./check`: what they find, and how fast.

mod costs;
pub(super) mod faults;
mod waits;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::Value;

pub(super) use self::costs::costs;
pub(super) use self::waits::waits;
use super::report::{self, Bound, Row};
use super::stage::{self, Stage};
use crate::failure::{Failure, Outcome};
use crate::process;

const IMAGE: &str = "debian-12-small";
const SETUP: &str = "sqlite3 /data/db 'create table t(x)'";
const ROWS: &str = "sqlite3 /data/db 'select count(*) from t'";
const EXTRA: &str = "pragma synchronous=EXTRA;";

const CASES: &str = "crates/fleetbox-cli/tests/crash-cases";
const TEXTBOOK_BUGS: [&str; 13] =
    ["g02", "g03", "g04", "g05", "g06", "g07", "g08", "g11", "g12", "g13", "g14", "g16", "g17"];
/// Five correct protocols in one workload.
const CORRECT_PROTOCOLS: &str = "g19";

fn workload(pragma: &str, commits: u32) -> String {
    format!(
        "for n in $(seq {commits}); do sqlite3 /data/db '{pragma} insert into t values(1)'; mark $n; done"
    )
}

fn check() -> String {
    format!("[ $({ROWS}) -ge $(wc -l) ]")
}

pub(super) fn bugs(stage: &Stage) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    let cli = stage.cli()?;
    let mut false_alarms = 0.0;
    for (option, least) in
        [("--seed=0", 10.0), ("--seed=1", 10.0), ("--seed=2", 10.0), ("--portable", 11.0)]
    {
        stage.check_interrupted()?;
        let outcomes = run_cases(&stage.root, cli, option)?;
        let is = |case: &str, outcome: &str| {
            outcomes.iter().any(|it| it.case == case && it.outcome == outcome)
        };
        false_alarms += f64::from(!is(CORRECT_PROTOCOLS, "passed"));
        let (found, missed): (Vec<_>, Vec<_>) =
            TEXTBOOK_BUGS.into_iter().partition(|case| is(case, "failed"));
        let note = format!("textbook bugs found with {option}; missed: {}", missed.join(" "));
        let name = format!("crash-bugs{}", option[1..].replace('=', "-"));
        rows.push(Row::new(
            &name,
            (f64::from(found.len() as u32), None),
            "of 13",
            Bound::Asked(13.0, 13.0 - least),
            1,
            note,
        ));
    }
    let note = "runs of five correct protocols that did not pass";
    rows.push(Row::new(
        "crash-false-alarms",
        (false_alarms, None),
        "of 4",
        Bound::AtMost(0.0),
        4,
        note,
    ));
    Ok(rows)
}

struct CaseOutcome {
    case: &'static str,
    outcome: Value,
}

/// Runs the correct protocols and the textbook bugs, two at a time.
fn run_cases(root: &Path, cli: &Path, option: &str) -> Outcome<Vec<CaseOutcome>> {
    let cases = [&[CORRECT_PROTOCOLS][..], &TEXTBOOK_BUGS].concat();
    let next = AtomicUsize::new(0);
    let work = || {
        let mut outcomes = Vec::new();
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            let mut command = process::command(script_of(root, case)?);
            command.env("FLEETBOX", cli).args([
                "--lean",
                "--cpus=1",
                "--memory=768",
                "--forks=1",
                option,
            ]);
            let outcome = report_of(&mut command)?["outcome"].take();
            report::progress(&format!("{case} {option}: {outcome}"));
            outcomes.push(CaseOutcome { case, outcome });
        }
        Outcome::Ok(outcomes)
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(work);
        let mut outcomes = work()?;
        outcomes.extend(other.join().map_err(|_| Failure::new("a thread has panicked"))??);
        Ok(outcomes)
    })
}

fn script_of(root: &Path, case: &str) -> Outcome<PathBuf> {
    let dir = root.join(CASES);
    let mut entries = dir.read_dir().map_err(Failure::io("read", &dir))?.flatten();
    let entry = entries.find(|entry| entry.file_name().to_string_lossy().starts_with(case));
    entry
        .map(|entry| entry.path())
        .ok_or_else(|| Failure::new(format!("{CASES} has no case {case}")))
}

/// A test that ends with an error has no report, and fails the measurement.
fn report_of(command: &mut Command) -> Outcome<Value> {
    let output = command
        .args(["--image", IMAGE, "-q", "-ojson"])
        .output()
        .map_err(Failure::by("cannot run a crash test"))?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        Failure::new(format!(
            "a crash test has failed: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    })
}

pub(super) fn speed(stage: &Stage) -> Outcome<Vec<Row>> {
    let ours = stage::build(&stage.root, stage::Profile::Debug)?.join("fleetbox");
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
        let report = report_of(sqlite_test(cli, &workload(EXTRA, 20)).arg("--max-states=150"))?;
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
