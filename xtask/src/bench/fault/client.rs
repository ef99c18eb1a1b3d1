//! Measures the operations per second of a fault test's long-lived clients (`--client`).
//!
//! In a fault test, the host sends each request and records its result. The peer, `client_loop.sh`, feeds the same
//! clients from a file inside each guest, so the difference is the cost of involving the host. The program under test
//! is `kv.c`, the small Raft store of the journeys.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::bench::context::BenchContext;
use crate::bench::report::{self, Bound, Row};
use crate::bench::sample::{Figures, in_rotation, printed_number};
use crate::failure::{Failure, Outcome};
use crate::process;

const SETUP: &str = "for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done";
const CLIENT_LOOP: &str = include_str!("client_loop.sh");

pub(in crate::bench) fn long_lived(context: &BenchContext) -> Outcome<Vec<Row>> {
    let project = KvProject::build(context)?;
    // The first test runs the setup and caches it.
    process::run(project.command(&["test"]).args(["--", "true"]))?;

    let ours = |_| project.fault_test_rate();
    let peer =
        |_| printed_number(project.command(&["test"]).args(["--", "bash", "-ec", CLIENT_LOOP]));
    let runs = context.runs_or(3);
    let [our_rate, peer_rate] = in_rotation(runs, [&ours, &peer])?;

    let figures = Figures::pair(our_rate, peer_rate);
    let note = "operations of a long-lived client, against that client fed by `seq` in each guest";
    Ok(vec![Row::new("fault-long-lived", figures, "1/s", Bound::ShareOf(0.5), runs, note)])
}

/// A directory with the compiled store, and the CLI that tests it.
struct KvProject<'a> {
    cli: &'a Path,
    dir: &'a Path,
}

impl<'a> KvProject<'a> {
    fn build(context: &'a BenchContext) -> Outcome<Self> {
        let mut cc = process::command("cc");
        cc.args(["-O1", "-static", "-o"]).arg(context.temp_path("kv"));
        cc.arg(context.root.join("crates/fleetbox-cli/tests/journeys/kv.c"));
        process::run(&mut cc)?;
        Ok(Self { cli: context.debug_cli()?, dir: context.temp_dir() })
    }

    /// Creates a fleetbox command for three small VMs that each have a copy of the store.
    fn command(&self, subcommand: &[&str]) -> Command {
        let mut command = process::command(self.cli);
        command.current_dir(self.dir).args(subcommand);
        command.args(["--vms", "3", "--lean", "--cpus", "1", "--memory", "256", "--setup", SETUP]);
        command
    }

    /// Runs a fault test with one scenario, which must pass, and returns its operations per second.
    fn fault_test_rate(&self) -> Outcome<f64> {
        let mut test = self.command(&["fault", "test"]);
        test.args(["-o", "json", "--strict", "--scenarios", "kill-leader"]);
        test.args(["--max-plans", "0", "--shrink-runs", "0", "--repeats", "0"]);
        test.args(["--start", "STORAGE=plain ./kv serve correct"]);
        test.args(["--client", "./kv client correct"]);

        let output = test.output().map_err(Failure::context("cannot run fleetbox"))?;
        let Ok(test_report) = serde_json::from_slice::<Value>(&output.stdout) else {
            return Err(Failure::new(String::from_utf8_lossy(&output.stderr)));
        };
        report::progress(test_report["summary"].as_str().unwrap_or_default());
        if test_report["outcome"] != "passed" {
            return Err(Failure::new("the correct program did not pass"));
        }
        Ok(test_report["operations_per_s"].as_f64().unwrap_or_default())
    }
}
