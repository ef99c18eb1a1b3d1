//! Measures fault tests on the small Raft in `kv.c`, which has a switch for seven textbook bugs and three storage bugs.

pub(super) mod latest_release;
pub(super) mod speed;

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::report::{self, Bound, Row};
use super::sample::{median, printed_number, side_by_side};
use super::stage::Stage;
use crate::failure::{Failure, Outcome};
use crate::{process, releases};

const BUGS: [&str; 7] =
    ["early-ack", "stale-read", "wedge", "one-way", "dup-retry", "clock-lease", "no-fsync"];
const COPY: &str = "for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done";
/// The release in which each run started its own servers, and no fault was observed.
const RELEASE: &str = "e3c95275";

struct KvProject {
    cli: PathBuf,
    directory: PathBuf,
    is_long_lived: bool,
}

impl KvProject {
    fn build(stage: &Stage) -> Outcome<Self> {
        let source = stage.root.join("crates/fleetbox-cli/tests/journeys/kv.c");
        process::run(
            process::command("cc").args(["-O1", "-static", "-o"]).arg(stage.file("kv")).arg(source),
        )?;
        Ok(Self { cli: stage.cli()?.to_owned(), directory: stage.file(""), is_long_lived: false })
    }

    /// In a directory of its own, so that the two builds do not replace each other's setup.
    fn of_release(&self, stage: &Stage, release: &str) -> Outcome<Self> {
        let directory = stage.file("released");
        std::fs::create_dir_all(&directory).map_err(Failure::io("create", &directory))?;
        std::fs::copy(self.directory.join("kv"), directory.join("kv"))
            .map_err(Failure::io("copy into", &directory))?;
        Ok(Self {
            cli: releases::command_of(&stage.root, release)?,
            directory,
            is_long_lived: false,
        })
    }

    fn command(&self, words: &str) -> Command {
        let mut command = process::command(&self.cli);
        command.current_dir(&self.directory).args(words.split_whitespace());
        command.args(["--vms", "3", "--lean", "--cpus", "1", "--memory", "256", "--setup", COPY]);
        command
    }

    fn report(&self, bug: &str, options: &str) -> Outcome<Value> {
        self.report_with_storage(bug, "plain", &format!("--repeats 0 {options}"))
    }

    fn report_with_storage(&self, bug: &str, storage: &str, options: &str) -> Outcome<Value> {
        let report = report_of(&mut self.test(bug, storage, options))?;
        report::progress(&format!(
            "{bug}, {storage}: {}",
            report["summary"].as_str().unwrap_or_default()
        ));
        Ok(report)
    }

    fn test(&self, bug: &str, storage: &str, options: &str) -> Command {
        let mut command = self.command(&format!("fault test -o json --shrink-runs 0 {options}"));
        command.args(["--start", &format!("STORAGE={storage} ./kv serve {bug}")]);
        if self.is_long_lived {
            command.args(["--client", &format!("./kv client {bug}")]);
        } else {
            command.args(["--read", &format!("./kv list {bug}")]);
            command.args(["--write", &format!("./kv add {bug} $FLEETBOX_VALUE")]);
        }
        command
    }
}

fn report_of(test: &mut Command) -> Outcome<Value> {
    let output = test.output().map_err(Failure::by("cannot run fleetbox"))?;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| Failure::new(String::from_utf8_lossy(&output.stderr)))
}

pub(super) fn bugs(stage: &Stage) -> Outcome<Vec<Row>> {
    let project = KvProject::build(stage)?;
    let seeds = stage.runs_or(3);
    let mut missed = 0.0;
    let mut plans = Vec::new();
    for seed in 1..=seeds {
        for bug in BUGS {
            let report = project.report(bug, &format!("--seed {seed}00"))?;
            missed += f64::from(report["outcome"] != "failed");
            plans.extend(report["plans"].as_f64());
        }
    }
    Ok(vec![
        Row::new(
            "fault-bugs-missed",
            (missed, None),
            "bugs",
            Bound::AtMost(0.0),
            seeds,
            "of seven for each seed, with default settings",
        ),
        Row::new(
            "fault-bugs-plans",
            (median(&mut plans), None),
            "plans",
            Bound::AtMost(5.0),
            seeds,
            "until the median bug is found",
        ),
    ])
}

pub(super) fn correct(stage: &Stage) -> Outcome<Vec<Row>> {
    let project = KvProject::build(stage)?;
    let runs = stage.runs_or(10);
    let mut alarms = 0.0;
    for seed in 1..=runs {
        alarms += f64::from(
            project.report("correct", &format!("--strict --seed {seed}00"))?["outcome"] != "passed",
        );
    }
    Ok(vec![Row::new(
        "fault-correct",
        (alarms, None),
        "runs",
        Bound::AtMost(0.0),
        runs,
        "complete tests of the correct program that did not pass",
    )])
}

/// A broken log format of `kv-log.h`, and its fix.
struct StorageBug {
    broken: &'static str,
    fixed: &'static str,
    options: &'static str,
}

const STORAGE_BUGS: [StorageBug; 3] = [
    StorageBug { broken: "no-checksum", fixed: "refuse", options: "--damage log" },
    StorageBug { broken: "drop-tail", fixed: "rejoin", options: "--damage log" },
    StorageBug { broken: "rewrite", fixed: "rename", options: "--durable" },
];

pub(super) fn storage(stage: &Stage) -> Outcome<Vec<Row>> {
    let project = KvProject::build(stage)?;
    let mut wrong = 0.0;
    for bug in STORAGE_BUGS {
        let options = format!("--strict --repeats 0 {}", bug.options);
        wrong += f64::from(
            project.report_with_storage("correct", bug.broken, &options)?["outcome"] != "failed",
        );
        wrong += f64::from(
            project.report_with_storage("correct", bug.fixed, &options)?["outcome"] != "passed",
        );
    }
    let note = "wrong verdicts on three storage bugs and their fixes";
    Ok(vec![Row::new("fault-storage", (wrong, None), "tests", Bound::AtMost(0.0), 1, note)])
}

pub(super) fn rerun(stage: &Stage) -> Outcome<Vec<Row>> {
    let options = "--durable --scenarios cut-at-flush --max-plans 0 --repeats 10";
    let report = KvProject::build(stage)?.report_with_storage("correct", "rewrite", options)?;
    let missed = 10.0 - report["finding"]["failures"].as_f64().unwrap_or_default();
    let note = "of ten reruns that did not repeat the finding";
    Ok(vec![Row::new("fault-rerun", (missed, None), "runs", Bound::AtMost(1.0), 1, note)])
}

pub(super) fn clients(stage: &Stage) -> Outcome<Vec<Row>> {
    let project = KvProject::build(stage)?;
    let ours = |_| {
        let report = project.report("correct", "--scenarios kill-leader --max-plans 0")?;
        Ok(report["operations_per_s"].as_f64().unwrap_or_default())
    };
    let peer = |_| {
        printed_number(project.command("test").args([
            "--",
            "bash",
            "-ec",
            include_str!("exec_loop.sh"),
        ]))
    };
    let runs = stage.runs_or(3);
    let (ours, peer) = side_by_side(runs, ours, peer)?;
    let note = "operations of the default clients, against one loop of `fleetbox exec` with the same commands";
    Ok(vec![Row::new("fault-clients", (ours, Some(peer)), "1/s", Bound::ShareOf(10.0), runs, note)])
}
