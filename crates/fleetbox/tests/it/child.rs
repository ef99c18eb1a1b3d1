//! Runs one test of this binary in a separate process with its own settings.

use std::process::Command;

/// The command that runs one ignored test.
#[expect(clippy::disallowed_methods, reason = "a test starts a process to test")]
pub(crate) fn test(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", name, "--ignored", "--nocapture", "--test-threads", "1"]);
    command
}
