//! Measures what it costs to write tests in other languages than Rust, with `fleetbox test` and the pytest plugin. The
//! Python side is in `languages_test.py`.

use std::cell::Cell;
use std::path::Path;
use std::time::Instant;

use fleetbox::Vm;
use fleetbox::testing::Test;

use super::context::BenchContext;
use super::report::{Bound, Row};
use super::sample::{Figures, in_rotation, seconds, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// The number of commands on each side, which `languages_test.py` sets.
const TESTINFRA_RUNS: usize = 40;
const PROJECT_FILES: usize = 20_000;
const FILES_PER_DIR: usize = 100;
const FILE_BYTES: usize = 4096;

/// Compares an empty `fleetbox test` and an empty pytest test with an empty Rust test.
pub(super) fn empty_tests(context: &BenchContext) -> Outcome<Vec<Row>> {
    let rust = |_| time_empty_rust_test(context);
    let cli = |_| {
        let mut test = process::command(context.cli()?);
        process::time(test.args(["test", "--", "true"])).map(seconds)
    };
    let pytest = |_| pytest_seconds(context, "test_empty");

    // The first test may have to create the golden snapshot.
    cli(0)?;
    let runs = context.runs_or(7);
    let [rust_s, cli_s, pytest_s] = in_rotation(runs, [&rust, &cli, &pytest])?;

    let row = |name, ours_s, note| {
        Row::new(name, Figures::pair(ours_s, rust_s), "s", Bound::TimesAsLong(1.2), runs, note)
    };
    Ok(vec![
        row("languages-command", cli_s, "`fleetbox test -- true`, against an empty Rust test"),
        row(
            "languages-pytest",
            pytest_s,
            "an empty pytest test with its fixtures, against the same",
        ),
    ])
}

/// Returns the seconds of a Rust test that starts a VM and does nothing with it.
fn time_empty_rust_test(context: &BenchContext) -> Outcome<f64> {
    context.check_interrupted()?;
    let body_has_run = Cell::new(false);
    let began = Instant::now();
    Test::new("bench::empty").run(async |_: Vm| -> fleetbox::Result<()> {
        body_has_run.set(true);
        Ok(())
    })?;
    let took = began.elapsed();

    // A skipped test succeeds too, and must not count as a fast one.
    if !body_has_run.get() {
        return Err(Failure::new("the test was skipped"));
    }
    Ok(seconds(took))
}

/// Compares a command through testinfra with `vm.run`. The Python test takes the samples itself.
pub(super) fn testinfra(context: &BenchContext) -> Outcome<Vec<Row>> {
    let report = run_pytest(context, "test_testinfra")?;
    let figures = Figures::pair(property(&report, "testinfra")?, property(&report, "run")?);
    let bound = Bound::TimesAsLong(1.3);
    let note = "a command through testinfra, against `vm.run`";
    Ok(vec![Row::new("languages-testinfra", figures, "s", bound, TESTINFRA_RUNS, note)])
}

/// Measures how long fleetbox takes to confirm that a large project is unchanged, before it reuses a cached setup.
///
/// fleetbox cannot see what the setup `ls` reads, so the whole project becomes its input. `--setup-inputs-complete`
/// turns that off, which gives the peer.
pub(super) fn whole_project(context: &BenchContext) -> Outcome<Vec<Row>> {
    let project = context.temp_path("project");
    write_project(&project)?;
    let time_test = |options: &[&str]| {
        context.check_interrupted()?;
        let mut test = process::command(context.cli()?);
        test.args(["test", "--setup", "ls"]).args(options).args(["--", "true"]);
        process::time(test.current_dir(&project)).map(seconds)
    };

    // The first test runs the setup and caches it.
    time_test(&[])?;
    let runs = context.runs_or(15);
    let figures =
        side_by_side(runs, |_| time_test(&[]), |_| time_test(&["--setup-inputs-complete"]))?;

    let note = "an empty test whose setup depends on a project of 20,000 unchanged files, against one that does not";
    Ok(vec![Row::new("languages-project", figures, "s", Bound::TimesAsLong(1.1), runs, note)])
}

/// Creates a git repository with many files.
fn write_project(project: &Path) -> Outcome<()> {
    for number in 0..PROJECT_FILES {
        let path = project.join(format!("{}/{number}", number / FILES_PER_DIR));
        fs::write(&path, [b'x'; FILE_BYTES])?;
    }
    let mut git = process::command("sh");
    git.args(["-ec", "git init -q; git add -A"]).current_dir(project);
    process::run(&mut git)?;
    Ok(())
}

/// Returns a test's time as pytest reports it, which leaves out the startup of pytest itself.
fn pytest_seconds(context: &BenchContext, test: &str) -> Outcome<f64> {
    let report = run_pytest(context, test)?;
    match numbers_after(&report, " time=\"").as_slice() {
        [] | [_] => Err(Failure::new("pytest's report contains no time")),
        [_whole_suite, test_cases @ ..] => Ok(test_cases.iter().sum()),
    }
}

/// Returns a number that the test has stored with `record_testsuite_property`.
fn property(report: &str, name: &str) -> Outcome<f64> {
    let value = numbers_after(report, &format!("name=\"{name}\" value=\"")).pop();
    value.ok_or_else(|| Failure::new(format!("pytest's report contains no {name}")))
}

/// Returns the numbers between each occurrence of `prefix` and the next quotation mark.
fn numbers_after(xml: &str, prefix: &str) -> Vec<f64> {
    xml.split(prefix).skip(1).filter_map(|rest| rest.split('"').next()?.parse().ok()).collect()
}

/// Runs one test of `languages_test.py`, and returns pytest's XML report.
fn run_pytest(context: &BenchContext, test: &str) -> Outcome<String> {
    let cli_dir = context.cli()?.with_file_name("");
    context.check_interrupted()?;
    let report = context.temp_path("pytest.xml");

    let mut pytest = process::command("python3");
    pytest.args(["-m", "pytest", "-p", "fleetbox.plugin", "-p", "no:cacheprovider"]);
    pytest.arg("--junit-xml").arg(&report);
    pytest.arg(context.root.join(format!("xtask/src/bench/languages_test.py::{test}")));

    // `./check` installs pytest beside the linters.
    let root = context.root.display();
    pytest.env("PYTHONPATH", format!("{root}/python:{root}/target/tools/linters"));
    let path = std::env::var("PATH").unwrap_or_default();
    pytest.env("PATH", format!("{}:{path}", cli_dir.display()));

    process::run(&mut pytest)?;
    fs::read_text(&report)
}
