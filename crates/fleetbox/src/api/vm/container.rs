//! Owns [`VmContainer`], the handle to the container that a VM runs.

use std::ffi::OsStr;
use std::time::Duration;

use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::Output;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::secrets;
use crate::ssh::Command;

/// The scripts in `guest/` have these paths too.
pub(crate) const CONTAINER_DIR: &str = "/var/lib/fleetbox/container";
pub(crate) const CONTROL_SCRIPT: &str = "/var/lib/fleetbox/container/control";
pub(crate) const EXEC_PROGRAM: &str = "/usr/local/bin/in-container";
/// All volumes are below one directory, so that a crash test can put them on its recorded disk.
pub(crate) const VOLUMES_DIR: &str = "/var/lib/fleetbox/volumes";

const CONTROL_TIMEOUT: Duration = Duration::from_mins(5);
/// No verb of the control script exits with this code.
const EXIT_NO_CONTAINER: i32 = 99;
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
        Ok(output.map_err(|e| self.vm.mine(e))?.stdout_text())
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

    /// Starts the container unless it is running. Use [`wait::healthy`](crate::wait::healthy) to wait until it is ready.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no container.
    pub async fn start(&self) -> Result<()> {
        self.control_with_transcript("start").await
    }

    /// Runs a verb, with a row in the test's timeline.
    async fn control_with_transcript(&self, verb: &str) -> Result<()> {
        let row = self.vm.session().note(&format!("{verb} the container"));
        let done = self.control(&[verb]).await.map(drop);
        if let Some(row) = row {
            row.finish(done.as_ref().err().map(Error::report));
        }
        done
    }

    /// Runs a verb of `guest/container/control.sh`, which must succeed.
    pub(crate) async fn control(&self, words: &[&str]) -> Result<Output> {
        let output = self.ask(words).await?;
        if output.status.success() {
            return Ok(output);
        }
        let error = Error::new(
            ErrorKind::CommandFailed,
            format!("the container's `{}` action failed", words[0]),
        );
        Err(self.vm.mine(error.because(&format!("{:.2000}", harmless(&output.stderr)))))
    }

    /// Runs a verb of `guest/container/control.sh`.
    pub(crate) async fn ask(&self, words: &[&str]) -> Result<Output> {
        let script = format!(r#"[ -e "$0" ] || exit {EXIT_NO_CONTAINER}; exec sh "$0" "$@""#);
        let mut command = self.vm.command("sh");
        command
            .args(["-c", &script, CONTROL_SCRIPT])
            .args(words)
            .sudo()
            .prefer_agent()
            .for_fleetbox();
        let output = command.timeout(CONTROL_TIMEOUT).output().await?;
        if output.status.code() == Some(EXIT_NO_CONTAINER) {
            return Err(self.vm.mine(
                Error::new(ErrorKind::NotFound, "the VM has no container")
                    .hint("create the VM with `container`, or with --container or --compose"),
            ));
        }
        Ok(output)
    }

    /// Adds the end of the container's log to an error about it.
    pub(crate) async fn with_log(&self, error: Error) -> Error {
        let Ok(log) = self.control(&["logs", LOG_LINES_IN_ERROR]).await else { return error };
        let log = harmless(log.stdout.trim_ascii());
        let earlier = error.detail_text().map_or_default(|text| format!("{text}\n"));
        let log = if log.is_empty() {
            "its log is empty".to_owned()
        } else {
            format!("its log ends with:\n{log}")
        };
        let detail = secrets::redacted(&format!("{earlier}{log}"));
        error.detail(format!("{detail:.8000}"))
    }
}
