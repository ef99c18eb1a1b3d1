//! Measures `fleetbox test` and the pytest plugin: empty tests, testinfra and setup inputs.

use std::cell::Cell;
use std::path::Path;
use std::time::Instant;

use fleetbox::Vm;
use fleetbox::testing::Test;

use super::context::BenchContext;
use super::report::{Bound, Row};
use super::sample::{in_rotation, seconds, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::process;

pub(super) fn empty_tests(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let runs = stage.runs_or(7);
    let mut rust = |_| {
        stage.check_interrupted()?;
        let began = Instant::now();
        run_empty_rust_test()?;
        Ok(seconds(began.elapsed()))
    };
    let mut command =
        |_| process::time(process::command(stage.cli()?).args(["test", "--", "true"])).map(seconds);
    // The first test may have to create the golden snapshot.
    command(0)?;
    let [rust_s, command_s, pytest_s] =
        in_rotation(runs, [&mut rust, &mut command, &mut |_| pytest_seconds(stage, "test_empty")])?;
    let row = |name, ours, note| {
        Row::new(name, (ours, Some(rust_s)), "s", Bound::TimesAsLong(1.2), runs, note)
    };
    Ok(vec![
        row("languages-command", command_s, "`fleetbox test -- true`, against an empty Rust test"),
        row(
            "languages-pytest",
            pytest_s,
            "an empty pytest test with its fixtures, against the same",
        ),
    ])
}

fn run_empty_rust_test() -> Outcome<()> {
    let has_run = Cell::new(false);
    Test::new("bench::empty").run(async |_: Vm| -> fleetbox::Result<()> {
        has_run.set(true);
        Ok(())
    })?;
    if has_run.get() { Ok(()) } else { Err(Failure::new("the test was skipped")) }
}

pub(super) fn testinfra(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let report = pytest_report(stage, stage.cli()?, "test_testinfra")?;
    let times_s = (property(&report, "testinfra")?, Some(property(&report, "run")?));
    let note = "a command through testinfra, against `vm.run`";
    Ok(vec![Row::new("languages-testinfra", times_s, "s", Bound::TimesAsLong(1.3), 40, note)])
}

fn property(report: &str, name: &str) -> Outcome<f64> {
    let value = numbers_after(report, &format!("name=\"{name}\" value=\"")).pop();
    value.ok_or_else(|| Failure::new(format!("pytest's report contains no {name}")))
}

fn write_files(root: &Path, count: usize) -> Outcome<()> {
    for number in 0..count {
        let directory = root.join((number / 100).to_string());
        std::fs::create_dir_all(&directory).map_err(Failure::io("create", &directory))?;
        let file = directory.join(number.to_string());
        std::fs::write(&file, [b'x'; 4096]).map_err(Failure::io("write", &file))?;
    }
    Ok(())
}

pub(super) fn whole_project(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let runs = stage.runs_or(15);
    let project = stage.file("project");
    write_files(&project, 20_000)?;
    process::time(
        process::command("sh").args(["-ec", "git init -q; git add -A"]).current_dir(&project),
    )?;
    let test = |options: &[&str]| {
        stage.check_interrupted()?;
        let mut command = process::command(stage.cli()?);
        command.args(["test", "--setup", "ls"]).args(options).args(["--", "true"]);
        process::time(command.current_dir(&project)).map(seconds)
    };
    test(&[])?;
    let (whole_s, declared_s) =
        side_by_side(runs, |_| test(&[]), |_| test(&["--setup-inputs-complete"]))?;
    let note = "an empty test whose setup depends on a project of 20,000 unchanged files, against one that does not";
    Ok(vec![Row::new(
        "languages-project",
        (whole_s, Some(declared_s)),
        "s",
        Bound::TimesAsLong(1.1),
        runs,
        note,
    )])
}

/// The time of all cases of a test as pytest reports it, which leaves out the start of pytest itself.
fn pytest_seconds(stage: &BenchContext, test: &str) -> Outcome<f64> {
    // The first time is that of the whole suite.
    match numbers_after(&pytest_report(stage, stage.cli()?, test)?, " time=\"").as_slice() {
        [] | [_] => Err(Failure::new("pytest's report contains no time")),
        [_, cases @ ..] => Ok(cases.iter().sum()),
    }
}

fn numbers_after(xml: &str, prefix: &str) -> Vec<f64> {
    xml.split(prefix).skip(1).filter_map(|rest| rest.split('"').next()?.parse().ok()).collect()
}

/// Runs one test of `languages_test.py`, and returns its XML report.
fn pytest_report(stage: &BenchContext, cli: &Path, test: &str) -> Outcome<String> {
    stage.check_interrupted()?;
    let source = stage.root.join(format!("xtask/src/bench/languages_test.py::{test}"));
    let report = stage.file("pytest.xml");
    let binaries = cli.with_file_name("");
    let mut pytest = process::command("python3");
    pytest
        .args(["-m", "pytest", "-p", "fleetbox.plugin", "-p", "no:cacheprovider", "--junit-xml"])
        .args([&report, &source]);
    // `./check` installs pytest there.
    pytest.env("PYTHONPATH", format!("{0}/python:{0}/target/tools/linters", stage.root.display()));
    pytest.env(
        "PATH",
        format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default()),
    );
    process::run(&mut pytest)?;
    std::fs::read_to_string(&report).map_err(Failure::io("read", &report))
}
