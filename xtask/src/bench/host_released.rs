//! Compares commands on an SSH host with the same commands of release 34a6117. Fake guests leave only fleetbox's own cost.

use std::path::{Path, PathBuf};

use super::report::{Bound, Row};
use super::sample::{ms, side_by_side};
use super::stage::{self, Stage};
use crate::failure::{Failure, Outcome};
use crate::{process, releases};

const RELEASE: &str = "34a6117";

struct ComparedBuild {
    binary: PathBuf,
    vm: String,
}

impl ComparedBuild {
    /// Strips the binary, which is sent to the host.
    fn new(stage: &Stage, name: &str, built: &Path) -> Outcome<Self> {
        let binary = stage.file(name).join("fleetbox");
        process::run(process::command("install").arg("-Ds").arg(built).arg(&binary))?;
        Ok(Self { binary, vm: stage::machine_name(name) })
    }

    fn time_ms(&self, stage: &Stage, line: &str) -> Outcome<f64> {
        stage.check_interrupted()?;
        let mut command = process::command(&self.binary);
        command.args(line.replace("VM", &self.vm).split(' ')).current_dir(stage.file(""));
        command.env("FLEETBOX_HOST_COMMAND", &self.binary).env("FLEETBOX_BACKEND", "fake");
        process::time(&mut command).map(ms)
    }
}

pub(super) fn measure(stage: &Stage) -> Outcome<Vec<Row>> {
    let address = std::env::var("FLEETBOX_HOST").map_err(Failure::by("FLEETBOX_HOST is needed"))?;
    if !address.starts_with("ssh://") {
        super::report::progress("skipped: only an SSH host accepts the release's binary");
        return Ok(Vec::new());
    }
    let ours =
        ComparedBuild::new(stage, "ours", &stage::build(&stage.root, false)?.join("fleetbox"))?;
    let released =
        ComparedBuild::new(stage, "released", &releases::command_of(&stage.root, RELEASE)?)?;
    let compare = |runs, line| {
        side_by_side(runs, |_| ours.time_ms(stage, line), |_| released.time_ms(stage, line))
    };
    stage.noise("payload", 50_000_000)?;
    let runs = stage.runs_or(21);

    compare(1, "up VM --memory 256")?;
    let rows = [
        ("host-released-start", "run --memory 256 -- true"),
        ("host-released-command", "exec VM true"),
        ("host-released-copy", "cp payload VM:payload"),
        ("host-released-list", "ls"),
    ]
    .map(|(name, line)| {
        // The first run makes the golden snapshot or the kept connection.
        compare(1, line)?;
        let (ours_ms, released_ms) = compare(runs, line)?;
        let note = format!("`{line}`, against {RELEASE}; debug builds");
        Ok(Row::new(
            name,
            (ours_ms, Some(released_ms)),
            "ms",
            Bound::TimesAsLong(1.05),
            runs,
            &note,
        ))
    });
    compare(1, "rm -f VM")?;
    rows.into_iter().collect()
}
