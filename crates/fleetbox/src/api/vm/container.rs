//! [`VmContainer`], the handle to the container that runs inside a VM.
//!
//! The `container` layer installs two programs in the guest along with the container, and this file only calls them.
//! The *control script* (`guest/container/control.sh`) takes an action such as `start`, `logs` or `healthy`.
//! `in-container` runs a command inside the container.

use std::ffi::OsStr;
use std::time::Duration;

use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::Output;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::secrets;
use crate::ssh::Command;

// The scripts in `guest/` hard-code these paths too.
pub(crate) const CONTAINER_DIR: &str = "/var/lib/fleetbox/container";
pub(crate) const CONTROL_SCRIPT: &str = "/var/lib/fleetbox/container/control";
pub(crate) const EXEC_PROGRAM: &str = "/usr/local/bin/in-container";
/// All volumes are below one directory, so that a crash test can put them on its recorded disk.
pub(crate) const VOLUMES_DIR: &str = "/var/lib/fleetbox/volumes";

const CONTROL_TIMEOUT: Duration = Duration::from_mins(5);
/// The exit code for "the control script is not installed". No action of the script uses it.
const EXIT_NO_CONTAINER: i32 = 99;
// These are arguments of the `logs` action.
const LOG_LINES_MAX: &str = "100000";
const LOG_LINES_IN_ERROR: &str = "30";

/// The container that a VM runs, returned by [`Vm::container`].
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// vm.container().exec("redis-cli set answer 42").await?;
/// vm.power_cycle().await?;
/// vm.wait(fleetbox::wait::healthy()).await?;
/// println!("{}", vm.container().logs().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct VmContainer {
    vm: Vm,
}

impl Vm {
    /// Returns a handle to the VM's [container](crate::VmBuilder::container). If the VM has none, the handle's methods
    /// fail.
    #[must_use]
    pub fn container(&self) -> VmContainer {
        VmContainer { vm: self.clone() }
    }
}

impl VmContainer {
    /// Runs a command with the container's `sh`, and returns its standard output with trailing whitespace trimmed.
    ///
    /// # Errors
    /// Same as [`Vm::ssh`]. The exit code is 125 if the container is not running.
    pub async fn exec(&self, line: &str) -> Result<String> {
        let output = self.command("sh").args(["-c", line]).run().await;
        Ok(output.map_err(|e| self.vm.label_error(e))?.stdout_text())
    }

    /// Returns a builder for running a program in the container, without a shell.
    ///
    /// The program gets the container's user, environment and working directory. [`Command::sudo`] runs it as the
    /// container's root.
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.vm.command(program);
        command.through(EXEC_PROGRAM);
        command
    }

    /// Returns the last 100,000 lines of the container's standard output and standard error, across restarts.
    ///
    /// The log is in the guest's journal, so [`wait::journal`](crate::wait::journal) can wait for a line. A power cut
    /// may lose the most recent lines.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no container.
    pub async fn logs(&self) -> Result<String> {
        Ok(self.control(&["logs", LOG_LINES_MAX]).await?.stdout_text())
    }

    /// Stops the container with its stop signal, and kills it after 10 seconds. This is not a health problem. The
    /// container starts again at the next boot.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no container.
    pub async fn stop(&self) -> Result<()> {
        self.control_with_transcript("stop").await
    }

    /// Starts the container unless it is running. Use [`wait::healthy`](crate::wait::healthy) to wait until it is
    /// ready.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no container.
    pub async fn start(&self) -> Result<()> {
        self.control_with_transcript("start").await
    }

    /// Runs an action of the control script, and records it in the transcript, the list of operations that a failed
    /// test shows.
    async fn control_with_transcript(&self, action: &str) -> Result<()> {
        let transcript_entry = self.vm.session().note(&format!("{action} the container"));
        let outcome = self.control(&[action]).await.map(drop);
        if let Some(entry) = transcript_entry {
            entry.finish(outcome.as_ref().err().map(Error::report));
        }
        outcome
    }

    /// Runs the control script, and fails unless it succeeds. The first argument is the action.
    pub(crate) async fn control(&self, args: &[&str]) -> Result<Output> {
        let output = self.ask(args).await?;
        if output.status.success() {
            return Ok(output);
        }

        let message = format!("the container's `{}` action failed", args[0]);
        let reason = format!("{:.2000}", harmless(&output.stderr));
        Err(self.vm.label_error(Error::new(ErrorKind::CommandFailed, message).because(&reason)))
    }

    /// Runs the control script, and returns its output whatever its exit code is. This suits actions that answer a
    /// question with that code.
    pub(crate) async fn ask(&self, args: &[&str]) -> Result<Output> {
        // A VM without a container has no control script. This wrapper, which gets the script's path as `$0`, tells
        // that case apart from an action that fails.
        let wrapper = format!(r#"[ -e "$0" ] || exit {EXIT_NO_CONTAINER}; exec sh "$0" "$@""#);
        let mut command = self.vm.command("sh");
        command.args(["-c", &wrapper, CONTROL_SCRIPT]).args(args);
        // Going through the guest agent works even if the test has broken SSH. `for_fleetbox` keeps the command out of
        // the transcript.
        command.sudo().prefer_agent().for_fleetbox();

        let output = command.timeout(CONTROL_TIMEOUT).output().await?;
        if output.status.code() == Some(EXIT_NO_CONTAINER) {
            let error = Error::new(ErrorKind::NotFound, "the VM has no container")
                .hint("create the VM with `container`, or with --container or --compose");
            return Err(self.vm.label_error(error));
        }
        Ok(output)
    }

    /// Appends the end of the container's log to an error's detail. If the log cannot be read, the error is unchanged.
    pub(crate) async fn with_log(&self, error: Error) -> Error {
        let Ok(output) = self.control(&["logs", LOG_LINES_IN_ERROR]).await else { return error };
        let log = harmless(output.stdout.trim_ascii());
        let log_section = if log.is_empty() {
            "its log is empty".to_owned()
        } else {
            format!("its log ends with:\n{log}")
        };

        let detail = match error.detail_text() {
            Some(earlier) => format!("{earlier}\n{log_section}"),
            None => log_section,
        };
        // A container may log its Compose secrets. Mask them before truncating, since half a secret would not match.
        let detail = secrets::redacted(&detail);
        error.detail(format!("{detail:.8000}"))
    }
}
