//! Runs shell commands with a release's CLI, isolated from the user's environment and state directory.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::failure::Outcome;
use crate::{fs, process};

/// Creates a directory for [`command`] to work in. It is directly below `/tmp`, because its state directory will
/// contain Unix sockets, whose paths must be short.
pub(super) fn work_dir() -> Outcome<TempDir> {
    fs::temp_dir_in(Path::new("/tmp"))
}

/// Creates a command that runs `script` in `work_dir`. It finds the given `fleetbox` on `PATH`, which uses the fake
/// backend and the state directory `work_dir/home`.
pub(super) fn command(fleetbox: &Path, work_dir: &Path, script: &str) -> Command {
    let mut shell = process::command("sh");
    shell.args(["-c", script]).current_dir(work_dir).env_clear();
    shell.env("PATH", format!("{}:/usr/bin:/bin", fleetbox.with_file_name("").display()));
    shell.env("FLEETBOX_HOME", work_dir.join("home"));
    shell.env("FLEETBOX_BACKEND", "fake").env("FLEETBOX_OFFLINE", "1");
    shell
}

/// Runs [`command`], which must succeed.
pub(super) fn run(fleetbox: &Path, work_dir: &Path, script: &str) -> Outcome<()> {
    process::run(&mut command(fleetbox, work_dir, script))?;
    Ok(())
}

/// Replaces a directory of this host with `@DIR@`. The tests that read the sample put a directory of their own there.
pub(super) fn mask_dir(text: &str, dir: &Path) -> String {
    text.replace(&*dir.to_string_lossy(), "@DIR@")
}
