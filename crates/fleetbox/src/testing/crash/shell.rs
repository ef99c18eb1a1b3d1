//! Runs a crash test's setup, workload or check when the user has given it as a shell command.
//!
//! A wrapper script, `guest/crash/command.sh`, runs the command at the disk's mount point. Errors show the user's
//! command and its output, and hide the wrapper.
//!
//! A *mark* is a line with which the workload records that the program has acknowledged a change. The check is given
//! the marks from before the crash.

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

pub(super) async fn setup(vm: &Vm, mount_point: &str, shell_command: &str) -> Result<()> {
    run(&mut command(vm, COMMAND, mount_point, shell_command)).await
}

/// Builds the command for a workload, which can also call `mark`. The caller must add two arguments: the guest paths
/// for standard output and standard error.
pub(super) fn workload(vm: &Vm, mount_point: &str, shell_command: &str) -> Command {
    command(vm, WORKLOAD, mount_point, shell_command)
}

/// Runs a check. It receives the marks on standard input, and also in a file that the crash agent has written.
pub(super) async fn check(
    vm: &Vm,
    mount_point: &str,
    shell_command: &str,
    marks: &[String],
) -> Result<()> {
    let mut command = command(vm, COMMAND, mount_point, shell_command);
    command.env(env::GUEST_MARKS, MARKS_FILE).stdin_bytes(marks_as_lines(marks));
    run(&mut command).await
}

pub(super) fn marks_as_lines(marks: &[String]) -> String {
    marks.iter().flat_map(|mark| [mark, "\n"]).collect()
}

fn command(vm: &Vm, wrapper: Script, mount_point: &str, shell_command: &str) -> Command {
    let mut command = vm.script(wrapper);
    command.args([mount_point, shell_command]);
    show_as(&mut command, shell_command.to_owned());
    command
}

async fn run(command: &mut Command) -> Result<()> {
    let output = command.output().await?;
    let text = output.stdout_text() + &output.stderr_text();
    require_success(&output.status, &text)
}

/// Turns a failed exit status into an error that shows the end of the output, but not the text of the script.
pub(super) fn require_success(status: &ExitStatus, output: &str) -> Result<()> {
    if status.success() {
        return Ok(());
    }

    let error = Error::new(ErrorKind::CommandFailed, format!("the command ended with {status}"));
    let tail_start = output.ceil_char_boundary(output.len().saturating_sub(TAIL_BYTES));
    let tail = &output[tail_start..];
    if tail.is_empty() {
        return Err(error.source(SilentExit(status.clone())));
    }
    Err(error.detail(tail))
}

/// Tags the error of a command that failed without any output. Such errors all read the same, so `groups` needs another
/// way to tell them apart.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct SilentExit(ExitStatus);

/// Whether the error comes from a command that failed without any output.
pub(super) fn is_silent(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(<dyn std::error::Error>::is::<SilentExit>)
}
