//! Measures fault tests on the small Raft in `kv.c`.

pub(super) mod speed;

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::context::BenchContext;
use super::report;
use crate::failure::{Failure, Outcome};
use crate::process;

const COPY: &str = "for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done";

struct KvProject {
    cli: PathBuf,
    directory: PathBuf,
}

impl KvProject {
    fn build(stage: &BenchContext) -> Outcome<Self> {
        let source = stage.root.join("crates/fleetbox-cli/tests/journeys/kv.c");
        process::run(
            process::command("cc").args(["-O1", "-static", "-o"]).arg(stage.file("kv")).arg(source),
        )?;
        Ok(Self { cli: stage.debug_cli()?.to_owned(), directory: stage.file("") })
    }

    fn command(&self, words: &str) -> Command {
        let mut command = process::command(&self.cli);
        command.current_dir(&self.directory).args(words.split_whitespace());
        command.args(["--vms", "3", "--lean", "--cpus", "1", "--memory", "256", "--setup", COPY]);
        command
    }

    /// Runs a fault test of the correct program with long-lived clients, and returns its report.
    fn report(&self, options: &str) -> Outcome<Value> {
        let mut test =
            self.command(&format!("fault test -o json --shrink-runs 0 --repeats 0 {options}"));
        test.args(["--start", "STORAGE=plain ./kv serve correct"]);
        test.args(["--client", "./kv client correct"]);
        let report = run_for_report(&mut test)?;
        report::progress(report["summary"].as_str().unwrap_or_default());
        Ok(report)
    }
}

fn run_for_report(test: &mut Command) -> Outcome<Value> {
    let output = test.output().map_err(Failure::context("cannot run fleetbox"))?;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| Failure::new(String::from_utf8_lossy(&output.stderr)))
}
