//! Runs `fleetbox` commands for a campaign, with its backend and its state directory.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// A command that takes longer than this is considered to hang. It leaves room for an emulated VM on a busy host.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_mins(10);
pub(super) const VM_MEMORY: &str = "1G";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum VmKind {
    Fake,
    Real,
}

pub(super) struct CampaignCli {
    program: PathBuf,
    state_dir: PathBuf,
    /// Fake VMs get a temporary state directory. Real VMs use the user's, because that has the images.
    temp_state_dir: Option<TempDir>,
    /// All VMs and snapshots of the campaign have names that begin with this, which tells them from the user's own.
    pub prefix: String,
}

impl CampaignCli {
    pub(super) fn new(program: &Path, kind: VmKind) -> Outcome<Self> {
        let temp_state_dir = match kind {
            VmKind::Fake => Some(fs::temp_dir()?),
            VmKind::Real => None,
        };
        let state_dir = match &temp_state_dir {
            Some(dir) => dir.path().to_owned(),
            None => user_state_dir()?,
        };
        let prefix = format!("k{}", std::process::id());
        Ok(Self { program: program.to_owned(), state_dir, temp_state_dir, prefix })
    }

    pub(super) fn is_fake(&self) -> bool {
        self.temp_state_dir.is_some()
    }

    pub(super) fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// Keeps a temporary state directory from being removed, so that a failed round can be investigated.
    pub(super) fn keep_state_dir(&mut self) {
        if let Some(dir) = &mut self.temp_state_dir {
            dir.disable_cleanup(true);
        }
    }

    /// Returns the arguments that start the VMs with these names.
    pub(super) fn up_arguments<'a>(&self, names: &[&'a str]) -> Vec<&'a str> {
        let mut arguments = vec!["up", "--memory", VM_MEMORY];
        // Without KVM, a boot takes a minute and a warm start takes seconds.
        if !self.is_fake() {
            arguments.push("--warm");
        }
        arguments.extend(names);
        arguments
    }

    /// Starts a command without waiting for it. Dropping the child kills it.
    pub(super) fn spawn(&self, arguments: &[&str]) -> Outcome<Child> {
        let mut command = Command::from(process::command(&self.program));
        command.args(arguments).env("FLEETBOX_HOME", &self.state_dir).kill_on_drop(true);
        if self.is_fake() {
            command.env("FLEETBOX_BACKEND", "fake");
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().map_err(Failure::context("cannot run fleetbox"))
    }

    /// Runs a command that must succeed, and returns its trimmed standard output.
    pub(super) async fn run(&self, arguments: &[&str]) -> Outcome<String> {
        let output = wait_for_exit(self.spawn(arguments)?, arguments).await?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        let line = arguments.join(" ");
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(Failure::new(format!("`fleetbox {line}` failed with {}: {stderr}", output.status)))
    }
}

/// Waits for a spawned command, and fails if it hangs. `arguments` are only used in that error.
pub(super) async fn wait_for_exit(child: Child, arguments: &[&str]) -> Outcome<Output> {
    match tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await {
        Ok(output) => output.map_err(Failure::context("cannot wait for fleetbox")),
        Err(_) => Err(Failure::new(format!("`fleetbox {}` hangs", arguments.join(" ")))),
    }
}

fn user_state_dir() -> Outcome<PathBuf> {
    // The alias `cargo xtask` sets the variable to an empty value, which fleetbox treats as unset.
    if let Some(dir) = std::env::var_os("FLEETBOX_HOME")
        && !dir.is_empty()
    {
        return Ok(dir.into());
    }
    match std::env::home_dir() {
        Some(home) => Ok(home.join(".fleetbox")),
        None => Err(Failure::new("this user has no home directory")),
    }
}
