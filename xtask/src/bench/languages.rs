//! Compares empty tests from the command line and from pytest with an empty Rust test, and times a restored CI cache.

use std::path::Path;
use std::time::Instant;

use fleetbox::testing::Test;

use super::report::{Bound, Row};
use super::sample::{in_turns, seconds, side_by_side};
use super::stage::Stage;
use crate::failure::{Failure, Outcome};
use crate::process;

pub(super) fn empty_tests(stage: &Stage) -> Outcome<Vec<Row>> {
    let runs = stage.runs_or(7);
    let mut rust = |_| {
        stage.check_interrupted()?;
        let began = Instant::now();
        super::suite::measured(Test::new("bench::empty"), async |_| Ok(0.0))?;
        Ok(seconds(began.elapsed()))
    };
    let mut command =
        |_| process::time(process::command(stage.cli()?).args(["test", "--", "true"])).map(seconds);
    // The first test may have to create the golden snapshot.
    command(0)?;
    let [rust_s, command_s, pytest_s] =
        in_turns(runs, [&mut rust, &mut command, &mut |_| pytest_seconds(stage)])?;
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

/// The test's time as pytest reports it, which leaves out the start of pytest itself.
fn pytest_seconds(stage: &Stage) -> Outcome<f64> {
    let source = stage.file("test_empty.py");
    let report = stage.file("pytest.xml");
    std::fs::write(&source, "def test_empty(vm): pass\n").map_err(Failure::io("write", &source))?;
    let binaries = stage.cli()?.with_file_name("");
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
    let xml = std::fs::read_to_string(&report).map_err(Failure::io("read", &report))?;
    let time = xml.rsplit(" time=\"").next().and_then(|rest| rest.split('"').next()?.parse().ok());
    time.ok_or_else(|| Failure::new("pytest's report contains no time"))
}

pub(super) fn restored_cache(stage: &Stage) -> Outcome<Vec<Row>> {
    let runs = stage.runs_or(3);
    let original = stage.file("original");
    let restored = stage.file("restored");
    let archive = stage.file("cache.tar");
    let fleetbox = |home: &Path| -> Outcome<_> {
        let mut command = process::command(stage.cli()?);
        command.env("FLEETBOX_HOME", home);
        Ok(command)
    };
    process::run(
        fleetbox(&original)?.args(["image", "import"]).arg(stage.image()?).arg("debian-12"),
    )?;
    process::run(fleetbox(&original)?.args(["test", "--", "true"]))?;
    process::run(
        process::command("tar").arg("-cf").arg(&archive).arg("-C").arg(&original).arg("."),
    )?;
    std::fs::remove_dir_all(&original).map_err(Failure::io("remove", &original))?;

    let test = |_| {
        let began = Instant::now();
        let output = process::run(fleetbox(&restored)?.args(["test", "--", "true"]))?;
        if String::from_utf8_lossy(&output.stderr).contains("booting") {
            return Err(Failure::new("a test booted despite the restored cache"));
        }
        Ok(seconds(began.elapsed()))
    };
    let restore_and_test = |run| {
        stage.check_interrupted()?;
        if restored.exists() {
            std::fs::remove_dir_all(&restored).map_err(Failure::io("remove", &restored))?;
        }
        std::fs::create_dir(&restored).map_err(Failure::io("create", &restored))?;
        process::run(process::command("tar").arg("-xf").arg(&archive).arg("-C").arg(&restored))?;
        test(run)
    };
    let (first_s, warm_s) = side_by_side(runs, restore_and_test, test)?;
    let note = "the first test after plain tar has restored the state directory elsewhere, against the next one";
    Ok(vec![Row::new(
        "languages-cache",
        (first_s, Some(warm_s)),
        "s",
        Bound::TimesAsLong(2.0),
        runs,
        note,
    )])
}
