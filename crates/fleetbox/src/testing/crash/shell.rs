//! Owns running a user's setup, workload or check as a shell command.

use super::agent::MARKS_FILE;
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::guest::Script;
use crate::guest::crash::{COMMAND, WORKLOAD};
use crate::ssh::Command;
use crate::ssh::attached::show_as;

/// How much of a failed command's output its error shows.
const TAIL_BYTES: usize = 2000;

pub(super) async fn setup(vm: &Vm, mount_point: &str, line: &str) -> Result<()> {
    run(&mut command(vm, COMMAND, mount_point, line)).await
}

/// The caller adds the paths for standard output and standard error.
pub(super) fn workload(vm: &Vm, mount_point: &str, line: &str) -> Command {
    command(vm, WORKLOAD, mount_point, line)
}

pub(super) async fn check(vm: &Vm, mount_point: &str, line: &str, marks: &[String]) -> Result<()> {
    let mut command = command(vm, COMMAND, mount_point, line);
    run(command.env(env::GUEST_MARKS, MARKS_FILE).stdin_bytes(marks_as_lines(marks))).await
}

pub(super) fn marks_as_lines(marks: &[String]) -> String {
    marks.iter().flat_map(|mark| [mark, "\n"]).collect()
}

fn command(vm: &Vm, script: Script, mount_point: &str, line: &str) -> Command {
    let mut command = vm.script(script);
    show_as(command.args([mount_point, line]), line.to_owned());
    command
}

async fn run(command: &mut Command) -> Result<()> {
    let output = command.output().await?;
    require_success(&output.status, &(output.stdout_text() + &output.stderr_text()))
}

/// The error shows the end of the output, and not the text of the script.
pub(super) fn require_success(status: &ExitStatus, output: &str) -> Result<()> {
    if status.success() {
        return Ok(());
    }
    let error = Error::new(ErrorKind::CommandFailed, format!("the command ended with {status}"));
    let tail = &output[output.ceil_char_boundary(output.len().saturating_sub(TAIL_BYTES))..];
    Err(if tail.is_empty() { error.source(SilentExit(status.clone())) } else { error.detail(tail) })
}

/// The cause of a command's failure if it printed nothing.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct SilentExit(ExitStatus);

pub(super) fn is_silent(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(<dyn std::error::Error>::is::<SilentExit>)
}
