//! Measures how long fault tests take, mostly against a release.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Instant, SystemTime};

use serde::Deserialize;
use serde_json::Value;

use super::{KvProject, RELEASE, report_of};
use crate::bench::container::archive;
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{in_turns, median, ms, printed_number, seconds, side_by_side};
use crate::bench::stage::Stage;
use crate::failure::{Failure, Outcome};
use crate::{process, releases};

/// What the release runs by default, without durable disks.
const RELEASED_SCENARIOS: &str = "isolate-leader,deafen-leader,slow-leader,clock-back,blackout,kill-leader,pause-leader,\
    power-off-leader,bridge,minority,clock-ahead,pause-isolated,failover-restart";

/// The release is a debug build, so this one must be too.
pub(super) fn beside_release(stage: &Stage, release: &str) -> Outcome<[KvProject; 2]> {
    let ours = KvProject { cli: stage.debug_build()?.join("fleetbox"), ..KvProject::build(stage)? };
    let released = ours.of_release(stage, release)?;
    for project in [&ours, &released] {
        process::run(project.command("test").args(["--", "true"]))?;
    }
    Ok([ours, released])
}

fn passing_report(project: &KvProject, scenarios: &str) -> Outcome<Value> {
    let report =
        project.report("correct", &format!("--strict --max-plans 0 --scenarios {scenarios}"))?;
    if report["outcome"] == "passed" {
        Ok(report)
    } else {
        Err(Failure::new("the correct program did not pass"))
    }
}

pub(in crate::bench) fn scenarios(stage: &Stage) -> Outcome<Vec<Row>> {
    let [ours, released] = beside_release(stage, RELEASE)?;
    let time = |project| {
        let began = Instant::now();
        passing_report(project, "isolate-leader,kill-leader").map(|_| seconds(began.elapsed()))
    };
    let runs = stage.runs_or(3);
    let (ours_s, released_s) = side_by_side(runs, |_| time(&ours), |_| time(&released))?;
    let note = format!("a whole test with isolate-leader and kill-leader, against {RELEASE}");
    Ok(vec![Row::new(
        "fault-scenarios",
        (ours_s, Some(released_s)),
        "s",
        Bound::TimesAsLong(1.3),
        runs,
        note,
    )])
}

pub(in crate::bench) fn long_lived(stage: &Stage) -> Outcome<Vec<Row>> {
    let [mut ours, released] = beside_release(stage, RELEASE)?;
    ours.is_long_lived = true;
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
    let [client, commands, guest_loop] =
        in_turns(runs, [&mut |_| rate(&ours), &mut |_| rate(&released), &mut in_guest])?;
    let row = |name, peer, share, note| {
        Row::new(name, (client, Some(peer)), "1/s", Bound::ShareOf(share), runs, note)
    };
    Ok(vec![
        row(
            "fault-long-lived",
            commands,
            20.0,
            format!("operations of a long-lived client, against the commands of {RELEASE}"),
        ),
        row(
            "fault-long-lived-loop",
            guest_loop,
            0.5,
            "the same, against that client fed by `seq` in each guest".to_owned(),
        ),
    ])
}

#[derive(Deserialize)]
struct HistoryEntry {
    process: Value,
    #[serde(rename = "type")]
    kind: String,
    #[serde(rename = "time")]
    nanoseconds: f64,
}

struct CheckedRun {
    checked_at: SystemTime,
    history: Vec<HistoryEntry>,
}

impl CheckedRun {
    /// From the first fault to the last of the final reads.
    fn seconds_of_faults_and_recovery(&self) -> Option<f64> {
        let first = self.history.iter().find(|entry| entry.process == "nemesis")?;
        Some((self.history.last()?.nanoseconds - first.nanoseconds) / 1e9)
    }

    fn median_operation_ms(&self) -> f64 {
        let mut times = Vec::new();
        for (index, end) in self.history.iter().enumerate().filter(|(_, it)| it.kind == "ok") {
            let start = self.history[..index].iter().rfind(|it| it.process == end.process);
            times.extend(start.map(|start| (end.nanoseconds - start.nanoseconds) / 1e6));
        }
        median(&mut times)
    }
}

/// Runs a test that must pass, and returns its runs in order. The first one has no faults.
fn checked_runs(test: &mut Command) -> Outcome<Vec<CheckedRun>> {
    let directory = tempfile::tempdir().map_err(Failure::by("cannot make a directory"))?;
    test.args(["--check", "cat $FLEETBOX_HISTORY >$(mktemp -p $HISTORIES)"]);
    let report = report_of(test.env("HISTORIES", directory.path()))?;
    if report["outcome"] != "passed" {
        return Err(Failure::new(report["summary"].as_str().unwrap_or_default()));
    }
    let read = || {
        let mut runs = Vec::new();
        for file in directory.path().read_dir()? {
            let path = file?.path();
            let history = serde_json::from_slice(&std::fs::read(&path)?)?;
            runs.push(CheckedRun { checked_at: path.metadata()?.modified()?, history });
        }
        runs.sort_by_key(|run| run.checked_at);
        Ok(runs)
    };
    read().map_err(Failure::io("read", directory.path()))
}

/// Returns the time of the whole test, and adds each run's time outside its faults and recovery to `overheads`.
fn time_default_test(project: &KvProject, options: &str, overheads: &mut Vec<f64>) -> Outcome<f64> {
    let options = format!("--repeats 0 --seed 100 {options}");
    let began = Instant::now();
    let runs = checked_runs(&mut project.test("correct", "plain", &options))?;
    // The measurement of the failover lies between the first two checks.
    for pair in runs[1..].windows(2) {
        let whole = pair[1].checked_at.duration_since(pair[0].checked_at).unwrap_or_default();
        overheads
            .extend(pair[1].seconds_of_faults_and_recovery().map(|used| seconds(whole) - used));
    }
    Ok(seconds(began.elapsed()))
}

pub(in crate::bench) fn default_test(stage: &Stage) -> Outcome<Vec<Row>> {
    let [ours, released] = beside_release(stage, RELEASE)?;
    let options = format!("--jobs 1 --scenarios {RELEASED_SCENARIOS}");
    let mut our_overheads = Vec::new();
    let mut released_overheads = Vec::new();
    let runs = stage.runs_or(1);
    let (ours_s, released_s) = side_by_side(
        runs,
        |_| time_default_test(&ours, &options, &mut our_overheads),
        |_| time_default_test(&released, "", &mut released_overheads),
    )?;
    let note = format!("the default test of {RELEASE}, one scenario at a time");
    let overheads = (median(&mut our_overheads), Some(median(&mut released_overheads)));
    let overhead_note = "a scenario's time outside its faults, boots and recovery";
    Ok(vec![
        Row::new(
            "fault-default",
            (ours_s, Some(released_s)),
            "s",
            Bound::TimesAsLong(0.6),
            runs,
            note,
        ),
        Row::new(
            "fault-default-overhead",
            overheads,
            "s",
            Bound::TimesAsLong(0.33),
            our_overheads.len(),
            overhead_note,
        ),
    ])
}

/// This needs the images of `./check --part journeys`.
pub(in crate::bench) fn in_container(stage: &Stage) -> Outcome<Vec<Row>> {
    let ours = stage.debug_build()?.join("fleetbox");
    let released = releases::command_of(&stage.root, RELEASE)?;
    let source = stage.root.join("crates/fleetbox-cli/tests/journeys/quorum.c");
    process::run(
        process::command("cc").args(["-O1", "-static", "-o"]).arg(stage.file("quorum")).arg(source),
    )?;
    let image = archive("tools.tar")?;
    let words = "fault test -o json --vms 1 --cpus 1 --image debian-12-small --disk-slots 1 --volume ./quorum:/quorum:ro \
        --container-env FLEETBOX_NUMBER=1 --container-env FLEETBOX_ADDRESSES=127.0.0.1 --container-entrypoint /quorum \
        --container-arg serve --container-arg correct --scenarios pause-leader --max-plans 0 --shrink-runs 0 --repeats 0";
    let time = |cli: &Path| {
        let mut test = process::command(cli);
        test.current_dir(stage.file(""))
            .args(words.split_whitespace())
            .arg("--container")
            .arg(&image);
        test.args(["--write", "in-container /quorum put $FLEETBOX_VALUE"]);
        test.args(["--read", "in-container /quorum all"]);
        Ok(checked_runs(&mut test)?[0].median_operation_ms())
    };
    let runs = stage.runs_or(1);
    let (ours_ms, released_ms) = side_by_side(runs, |_| time(&ours), |_| time(&released))?;
    let note = format!("the median `in-container` operation without faults, against {RELEASE}");
    Ok(vec![Row::new(
        "fault-container",
        (ours_ms, Some(released_ms)),
        "ms",
        Bound::TimesAsLong(0.1),
        runs,
        note,
    )])
}

/// This needs root.
pub(in crate::bench) fn hosts(stage: &Stage) -> Outcome<Vec<Row>> {
    let cli = stage.debug_build()?.join("fleetbox");
    let time = |hosts: &str| {
        let mut lab = process::command(stage.root.join("scripts/ssh-host"));
        lab.arg(&cli).args(["bash", "-ec", include_str!("twenty_scenarios.sh"), hosts]);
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
            .map_err(Failure::by("cannot read the peak memory"))
    };
    let before = peak_kib()?;
    _ = fleetbox::__private::time_set_check(writes);
    process::say(&((peak_kib()? - before) / 1024.0).to_string())
}

pub(in crate::bench) fn checker(stage: &Stage) -> Outcome<Vec<Row>> {
    let time = |writes| Ok(ms(fleetbox::__private::time_set_check(writes)));
    let (large, small) = side_by_side(stage.runs(), |_| time(1_000_000), |_| time(100_000))?;
    let xtask = std::env::current_exe().map_err(Failure::by("cannot find xtask"))?;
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
