//! Compares what users wait for each day with release 34a6117. Both sides are debug builds, each with its own state
//! directory.

pub(super) mod failing_test;

use std::path::{Path, PathBuf};
use std::process::Command;

use super::report::{Bound, Row};
use super::sample::{printed_number, seconds, side_by_side};
use super::stage::{IMAGE, MEMORY_MIB, Stage};
use crate::failure::{Failure, Outcome};
use crate::{process, releases};

const RELEASE: &str = "34a6117";

/// One of the two builds.
struct Side {
    cli: PathBuf,
    home: PathBuf,
}

impl Side {
    /// Imports the image and creates the golden snapshot, unless an earlier measurement has.
    fn new(stage: &Stage, name: &str, cli: PathBuf) -> Outcome<Self> {
        let side = Self { cli, home: stage.file(name) };
        if !side.home.exists() {
            process::run(
                side.command(&side.cli).args(["image", "import"]).arg(stage.image()?).arg(IMAGE),
            )?;
            side.run_true(MEMORY_MIB)?;
        }
        Ok(side)
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = process::command(program);
        command.env("FLEETBOX_HOME", &self.home).env("FLEETBOX_EGRESS", "deny");
        command.env_remove("FLEETBOX_ASLR");
        command
    }

    fn time(&self, line: &str) -> Outcome<f64> {
        process::time(self.command(&self.cli).args(line.split(' '))).map(seconds)
    }

    fn run_true(&self, memory_mib: u32) -> Outcome<f64> {
        self.time(&format!("run --cpus 1 --memory {memory_mib} -- true"))
    }

    /// Saves a fork in which a command has run, as after a setup.
    fn save_fork(&self) -> Outcome<f64> {
        self.time(&format!("up fork --warm --cpus 1 --memory {MEMORY_MIB}"))?;
        let tidied = self.time(&format!("ssh fork -- {}", failing_test::AFTER_TIDYING));
        let saved = tidied.and_then(|_| self.time("snapshot save fork saved"));
        self.time("rm -f fork")?;
        let took = saved?;
        self.time("snapshot rm saved")?;
        Ok(took)
    }
}

struct Sides {
    ours: Side,
    released: Side,
}

impl Sides {
    fn new(stage: &Stage) -> Outcome<Self> {
        let ours = stage.debug_build()?.join("fleetbox");
        let released = releases::command_of(&stage.root, RELEASE)?;
        Ok(Self {
            ours: Side::new(stage, "ours", ours)?,
            released: Side::new(stage, "released", released)?,
        })
    }
}

/// A row with its goal.
struct Comparison {
    name: &'static str,
    ratio_max: f64,
    runs: usize,
    note: &'static str,
}

impl Comparison {
    fn measure<S>(
        &self,
        stage: &Stage,
        [ours, released]: [&S; 2],
        time: impl Fn(&S, usize) -> Outcome<f64>,
    ) -> Outcome<Vec<Row>> {
        let runs = stage.runs_or(self.runs);
        let timed = |side, run| stage.check_interrupted().and_then(|()| time(side, run));
        let (ours, peer) = side_by_side(runs, |run| timed(ours, run), |run| timed(released, run))?;
        let note = format!("{}; peer: {RELEASE}", self.note);
        let bound = Bound::TimesAsLong(self.ratio_max);
        Ok(vec![Row::new(self.name, (ours, Some(peer)), "s", bound, runs, note)])
    }
}

pub(super) fn warm_run(stage: &Stage) -> Outcome<Vec<Row>> {
    let Sides { ours, released } = &Sides::new(stage)?;
    let note = "a warm `run -- true`";
    let comparison = Comparison { name: "wait-run", ratio_max: 0.7, runs: 7, note };
    comparison.measure(stage, [ours, released], |side, _| side.run_true(MEMORY_MIB))
}

pub(super) fn new_size(stage: &Stage) -> Outcome<Vec<Row>> {
    let Sides { ours, released } = &Sides::new(stage)?;
    let note = "`run -- true` with a memory size that has no golden snapshot yet, after one with another size";
    let comparison = Comparison { name: "wait-size", ratio_max: 0.6, runs: 2, note };
    comparison.measure(stage, [ours, released], |side, run| {
        side.run_true(MEMORY_MIB + 16 * (run as u32 + 1))
    })
}

pub(super) fn save(stage: &Stage) -> Outcome<Vec<Row>> {
    let Sides { ours, released } = &Sides::new(stage)?;
    let note = "`snapshot save` of a fork, after `ssh`";
    let comparison = Comparison { name: "wait-save", ratio_max: 0.5, runs: 3, note };
    comparison.measure(stage, [ours, released], |side, _| side.save_fork())
}

/// A build of [`failing_test`].
struct FailingTest {
    side: Side,
    program: PathBuf,
    arguments: &'static [&'static str],
}

pub(super) fn failure_page(stage: &Stage) -> Outcome<Vec<Row>> {
    let source = include_str!("failing_test.rs");
    let released_program = releases::program_of(&stage.root, RELEASE, "failing_test", source)?;
    let Sides { ours, released } = Sides::new(stage)?;
    let ours = FailingTest {
        side: ours,
        program: stage.debug_build()?.join("xtask"),
        arguments: &["bench", "--probe=failing-test"],
    };
    let released = FailingTest { side: released, program: released_program, arguments: &[] };
    let note = "from the failure of a test with three VMs to its end, with the failure page";
    let comparison = Comparison { name: "wait-page", ratio_max: 0.5, runs: 3, note };
    comparison.measure(stage, [&ours, &released], |test, _| {
        printed_number(test.side.command(&test.program).args(test.arguments))
    })
}

pub(super) fn quickstart(stage: &Stage) -> Outcome<Vec<Row>> {
    let released = releases::source_of(&stage.root, RELEASE)?;
    let note = "the `cargo build` of ./quickstart, with an empty target directory";
    let comparison = Comparison { name: "wait-quickstart", ratio_max: 0.4, runs: 1, note };
    comparison.measure(stage, [&stage.root, &released], |tree, _| compile_quickstart(stage, tree))
}

fn compile_quickstart(stage: &Stage, tree: &Path) -> Outcome<f64> {
    let script = tree.join("quickstart");
    let text = std::fs::read_to_string(&script).map_err(Failure::io("read", &script))?;
    let line = text.lines().find_map(|line| line.strip_prefix("cargo build "));
    let options =
        line.ok_or_else(|| Failure::new(format!("{} builds nothing", script.display())))?;
    let cargo = |subcommand: &str| {
        // Below this workspace, cargo would merge its configuration with the release's.
        let mut cargo = process::cargo(Path::new("/"));
        cargo.args([subcommand, "--manifest-path"]).arg(tree.join("Cargo.toml"));
        cargo
    };
    process::run(cargo("fetch").arg("--locked"))?;
    let target =
        tempfile::tempdir_in(stage.file("")).map_err(Failure::by("cannot make a directory"))?;
    let mut build = cargo("build");
    build.args(options.split(' ')).env("CARGO_TARGET_DIR", target.path());
    process::time(&mut build).map(seconds)
}
