//! A working directory and a state directory, in which shell scripts call `fleetbox` on the fake backend.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::home::Home;
use crate::process::Ran;

pub(crate) const SOON: Duration = Duration::from_mins(2);

pub(crate) struct Project {
    pub home: Home,
    directory: tempfile::TempDir,
}

impl Project {
    pub(crate) fn new() -> Self {
        Self { home: Home::new(), directory: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap_or_default().trim().to_owned()
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.file(name), text).unwrap();
    }

    pub(crate) fn command(&self, script: &str) -> Command {
        let binaries = Path::new(env!("CARGO_BIN_EXE_fleetbox")).parent().unwrap();
        let mut command = self.home.program("sh");
        command.args(["-ec", script]).current_dir(&self.directory);
        command.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()));
        // Under nextest, a failed test would print an attachment line, and all calls would be one test run.
        command.env_remove("NEXTEST").env_remove("NEXTEST_RUN_ID");
        command.env("FLEETBOX_BACKEND", "fake").env("FLEETBOX_BUNDLE_DIR", self.file("bundles"));
        command
    }

    pub(crate) fn run(&self, script: &str) -> Ran {
        self.command(script).output().unwrap().into()
    }

    /// Runs the script as the command of `fleetbox test`.
    pub(crate) fn test(&self, options: &str, script: &str) -> Ran {
        self.write("body", script);
        self.run(&format!("fleetbox test {options} -- sh -e body"))
    }
}
