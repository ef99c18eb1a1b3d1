//! Owns running the command on machines that belong to this campaign only. It must not decide what runs.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::failure::{Failure, Outcome};
use crate::process;

/// How long any command may take, in a machine that is emulated on a busy host. A command that takes longer hangs.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(10);
/// The memory of each machine.
const MEMORY: &str = "1G";

/// The machines of one campaign. Their names begin with `prefix`, which no other machine of this host has.
pub(super) struct CampaignCli {
    program: PathBuf,
    home: PathBuf,
    /// The state directory over the fake backend, which is removed at the end. Real machines use the user's, which has the
    /// images.
    own: Option<TempDir>,
    pub prefix: String,
}

impl CampaignCli {
    pub(super) fn new(program: &Path, fake: bool) -> Outcome<Self> {
        let own = fake.then(TempDir::new).transpose();
        let own = own.map_err(Failure::context("cannot make a state root"))?;
        let home = own.as_ref().map(|dir| dir.path().to_owned()).or_else(|| {
            let named = std::env::var_os("FLEETBOX_HOME").map(PathBuf::from);
            named.or_else(|| Some(std::env::home_dir()?.join(".fleetbox")))
        });
        let home = home.ok_or_else(|| Failure::new("this user has no home directory"))?;
        let prefix = format!("k{}", std::process::id());
        Ok(Self { program: program.to_owned(), home, own, prefix })
    }

    pub(super) fn is_fake(&self) -> bool {
        self.own.is_some()
    }

    pub(super) fn home(&self) -> &Path {
        &self.home
    }

    /// Keeps the state directory, for whoever looks into a failed round.
    pub(super) fn keep(&mut self) {
        if let Some(own) = &mut self.own {
            own.disable_cleanup(true);
        }
    }

    /// The words of a start of machines with these names.
    pub(super) fn up<'a>(&self, names: &[&'a str]) -> Vec<&'a str> {
        let mut words = vec!["up", "--memory", MEMORY];
        // A warm start restores a golden snapshot in seconds, and a boot takes a minute where there is no KVM.
        if !self.is_fake() {
            words.push("--warm");
        }
        words.extend(names);
        words
    }

    /// Starts the command and does not wait for its end.
    pub(super) fn spawn(&self, words: &[&str]) -> Outcome<Child> {
        let mut command = Command::from(process::command(&self.program));
        command.args(words).env("FLEETBOX_HOME", &self.home).kill_on_drop(true);
        if self.is_fake() {
            command.env("FLEETBOX_BACKEND", "fake");
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().map_err(Failure::context("cannot run fleetbox"))
    }

    /// Waits for the end of a started command. `words` are for the error.
    pub(super) async fn end(&self, child: Child, words: &[&str]) -> Outcome<Output> {
        match tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await {
            Ok(output) => output.map_err(Failure::context("cannot wait for fleetbox")),
            Err(_) => Err(Failure::new(format!("`fleetbox {}` hangs", words.join(" ")))),
        }
    }

    /// Runs the command, which must succeed, and returns its standard output.
    pub(super) async fn run(&self, words: &[&str]) -> Outcome<String> {
        let output = self.end(self.spawn(words)?, words).await?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let words = words.join(" ");
        Err(Failure::new(format!("`fleetbox {words}` failed with {}: {said}", output.status)))
    }
}
