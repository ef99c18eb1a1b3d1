//! Runs other programs and turns their failures into errors. Also prints this program's own output.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::failure::{Failure, Outcome};

/// Creates a command without standard input.
#[expect(clippy::disallowed_methods, reason = "the one place where tasks start programs")]
pub(crate) fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    command
}

/// Creates a cargo command that runs in `dir`. Under `cargo xtask`, it uses the same cargo.
pub(crate) fn cargo(dir: &Path) -> Command {
    let mut cargo = command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(dir);
    cargo
}

/// Runs the command to its end and captures its output. If it fails, the error includes its standard error.
pub(crate) fn run(command: &mut Command) -> Outcome<Output> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(Failure::context(format!("cannot run {program}")))?;
    if output.status.success() {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(format!("{program} failed with {}: {}", output.status, stderr.trim())))
}

/// Like [`run`], but returns only the standard output.
pub(crate) fn stdout(command: &mut Command) -> Outcome<String> {
    let output = run(command)?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Like [`run`], but returns how long the command took.
pub(crate) fn time(command: &mut Command) -> Outcome<Duration> {
    let began = Instant::now();
    run(command)?;
    Ok(began.elapsed())
}

/// Prints a line to standard output. Unlike `println!`, it does not panic if the output is closed.
pub(crate) fn print_line(text: &str) -> Outcome<()> {
    writeln!(std::io::stdout(), "{text}").map_err(Failure::context("cannot print"))
}
