//! Owns running other programs, and the errors if they fail.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::failure::{Failure, Outcome};

/// A command without standard input.
#[expect(clippy::disallowed_methods, reason = "the one place where chores start programs")]
pub(crate) fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    command
}

/// A cargo command in the workspace. It is the cargo that runs this chore, if there is one.
pub(crate) fn cargo(root: &Path) -> Command {
    let mut cargo = command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root);
    cargo
}

/// Runs the command until it ends. The error of a failed command includes its standard error.
pub(crate) fn run(command: &mut Command) -> Outcome<Output> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(Failure::context(format!("cannot run {program}")))?;
    if output.status.success() {
        return Ok(output);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(format!("{program} failed with {}: {}", output.status, said.trim())))
}

/// Runs the command and returns how long it took.
pub(crate) fn time(command: &mut Command) -> Outcome<Duration> {
    let began = Instant::now();
    run(command)?;
    Ok(began.elapsed())
}

/// Prints a line to standard output.
pub(crate) fn print_line(text: &str) -> Outcome<()> {
    writeln!(std::io::stdout(), "{text}").map_err(Failure::context("cannot print"))
}
