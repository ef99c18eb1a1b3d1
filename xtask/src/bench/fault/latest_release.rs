//! Times a whole fault test, and the rerun of a finding, against release 3873237e.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;

use super::KvProject;
use super::speed::beside_release;
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{seconds, side_by_side};
use crate::bench::stage::Stage;
use crate::failure::{Failure, Outcome};

const RELEASE: &str = "3873237e";

/// Each build runs its own default scenarios and checks.
pub(in crate::bench) fn whole_test(stage: &Stage) -> Outcome<Vec<Row>> {
    let [ours, released] = beside_release(stage, RELEASE)?;
    let time = |project: &KvProject| {
        let began = Instant::now();
        let report = project.report("correct", "--jobs 1 --seed 100")?;
        if report["outcome"] != "passed" {
            return Err(Failure::new("the correct program did not pass"));
        }
        Ok(seconds(began.elapsed()))
    };
    let runs = stage.runs_or(1);
    let (ours_s, released_s) = side_by_side(runs, |_| time(&ours), |_| time(&released))?;
    let note = format!("a default test, against that of {RELEASE}");
    let bound = Bound::TimesAsLong(1.1);
    Ok(vec![Row::new("fault-whole", (ours_s, Some(released_s)), "s", bound, runs, note)])
}

/// Each build reruns the finding that it has stored itself.
pub(in crate::bench) fn first_fault(stage: &Stage) -> Outcome<Vec<Row>> {
    let [ours, released] = beside_release(stage, RELEASE)?;
    let our_plan = stored_plan(&ours)?;
    let released_plan = stored_plan(&released)?;
    let runs = stage.runs_or(3);
    let (ours_s, released_s) = side_by_side(
        runs,
        |_| seconds_until_first_fault(&ours, &our_plan),
        |_| seconds_until_first_fault(&released, &released_plan),
    )?;
    let note = format!("the time until the first fault of a rerun finding, against {RELEASE}");
    let bound = Bound::TimesAsLong(0.5);
    Ok(vec![Row::new("fault-first", (ours_s, Some(released_s)), "s", bound, runs, note)])
}

fn stored_plan(project: &KvProject) -> Outcome<String> {
    let report = project.report("stale-read", "--scenarios isolate-leader --max-plans 0")?;
    let file = report["finding"]["plan_file"].as_str();
    file.map(str::to_owned).ok_or_else(|| Failure::new("the stale read was not found"))
}

fn seconds_until_first_fault(project: &KvProject, plan: &str) -> Outcome<f64> {
    let mut test = project.test("stale-read", "plain", "-vv --repeats 1");
    test.args(["--plan", plan]).stdout(Stdio::null()).stderr(Stdio::piped());
    let began = Instant::now();
    let mut child = test.spawn().map_err(Failure::by("cannot run fleetbox"))?;
    let log = child.stderr.take().expect("standard error is a pipe");
    let mut time = None;
    for line in BufReader::new(log).lines().map_while(Result::ok) {
        if line.ends_with("injecting the faults") {
            time.get_or_insert(began.elapsed());
        }
    }
    child.wait().map_err(Failure::by("cannot wait for fleetbox"))?;
    time.map(seconds).ok_or_else(|| Failure::new("the rerun injected no fault"))
}
