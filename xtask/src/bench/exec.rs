//! Measures `fleetbox exec` on a connection that an earlier command has opened, against ssh with a control master. Also
//! measures the README's `cargo install`, and `exec` with the build that it installs.

use std::path::Path;

use fleetbox::Via;

use super::context::BenchContext;
use super::report::{Bound, Row};
use super::sample::{Figures, ms, seconds, side_by_side};
use crate::failure::Outcome;
use crate::{fs, process};

const RUNS: usize = 30;
/// These runs are not counted. They open the connection that each side then reuses.
const WARM_UP_RUNS: usize = 2;

pub(super) fn kept_connection(context: &BenchContext) -> Outcome<Vec<Row>> {
    let cli = context.cli()?;
    Ok(vec![
        compare_with_ssh(context, "kept", cli, Via::Ssh)?,
        compare_with_ssh(context, "kept-agent", cli, Via::Agent)?,
    ])
}

pub(super) fn install(context: &BenchContext) -> Outcome<Vec<Row>> {
    let prefix = context.temp_path("installed");
    let mut cargo = process::cargo(&context.root);
    cargo.args(["install", "--quiet", "--locked", "--profile", "quick"]);
    cargo.args(["--path", "crates/fleetbox-cli"]);
    cargo.arg("--root").arg(&prefix).arg("--target-dir").arg(prefix.join("target"));
    cargo.env_remove("CARGO_INCREMENTAL");
    let install_s = seconds(process::time(&mut cargo)?);

    let note = "the README's `cargo install`, in an empty target directory";
    Ok(vec![
        Row::new("install", Figures::without_peer(install_s), "s", Bound::None, 1, note),
        compare_with_ssh(context, "install-kept", &prefix.join("bin/fleetbox"), Via::Ssh)?,
    ])
}

/// Runs `true` in the shared guest with both tools, and times their whole processes.
fn compare_with_ssh(context: &BenchContext, row_name: &str, cli: &Path, via: Via) -> Outcome<Row> {
    let guest = context.guest()?;
    let socket_dir = fs::temp_dir()?;

    let ours = |_| {
        let mut exec = process::command(cli);
        exec.args(["exec", "--via", &via.to_string(), guest.vm.name(), "--", "true"]);
        process::time(&mut exec).map(ms)
    };
    let peer = |_| {
        let mut ssh = process::command("ssh");
        ssh.args(["-o", "ControlMaster=auto", "-o", "ControlPersist=30"]);
        ssh.arg("-S").arg(socket_dir.path().join("master"));
        ssh.arg("-F").arg(&guest.ssh_config);
        // fleetbox runs the program `true`. Without `exec`, the guest's shell would use its builtin instead.
        ssh.args([guest.vm.name(), "exec true"]);
        process::time(&mut ssh).map(ms)
    };
    side_by_side(WARM_UP_RUNS, ours, peer)?;
    let runs = context.runs_or(RUNS);
    let figures = side_by_side(runs, ours, peer)?;

    let note = format!(
        "`exec --via {via} -- true` against ssh with a control master, which runs the same program; whole processes"
    );
    let bound = Bound::TimesAsLong(if via == Via::Agent { 0.8 } else { 1.25 });
    Ok(Row::new(row_name, figures, "ms", bound, runs, note))
}
