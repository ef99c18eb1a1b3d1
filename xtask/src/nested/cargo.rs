//! Builds the executables that run in the outer VM, and gets their paths from cargo's JSON messages.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::Deserialize;

use super::Args;
use crate::failure::{Failure, Outcome};
use crate::process;

/// Tests use a debug build, because the VMs take most of their time anyway. These are the packages and features of
/// `./check`, so its build is reused.
const BUILD_TESTS: &[&str] = &["test", "--no-run", "--workspace", "--all-features"];

const CLI: BuildTarget = BuildTarget {
    cargo_arguments: BUILD_TESTS,
    source: "crates/fleetbox-cli/src/main.rs",
    is_test: false,
};
const UNIT_TESTS: BuildTarget = BuildTarget {
    cargo_arguments: BUILD_TESTS,
    source: "crates/fleetbox/src/lib.rs",
    is_test: true,
};
const INTEGRATION_TESTS: BuildTarget = BuildTarget {
    cargo_arguments: BUILD_TESTS,
    source: "crates/fleetbox/tests/it/main.rs",
    is_test: true,
};
/// Benchmarks need a release build.
const XTASK: BuildTarget = BuildTarget {
    cargo_arguments: &["build", "--release", "--package", "xtask"],
    source: "xtask/src/main.rs",
    is_test: false,
};

pub(super) struct Executables {
    pub cli: PathBuf,
    /// The program to run in the VM, or `None` if that is the CLI.
    pub task: Option<PathBuf>,
}

/// How to build an executable, and how to recognize it among the others that the same command builds.
struct BuildTarget {
    cargo_arguments: &'static [&'static str],
    /// The crate's root file.
    source: &'static str,
    /// One root file can yield both a program and its test binary.
    is_test: bool,
}

/// The fields of a cargo message that describe a built executable. Other kinds of messages lack them.
#[derive(Deserialize)]
struct Message {
    #[serde(default)]
    executable: Option<PathBuf>,
    #[serde(default)]
    target: Target,
    #[serde(default)]
    profile: Profile,
}

#[derive(Default, Deserialize)]
struct Target {
    src_path: PathBuf,
}

#[derive(Default, Deserialize)]
struct Profile {
    test: bool,
}

/// Builds the CLI, and the task that the options select.
pub(super) fn build(root: &Path, args: &Args) -> Outcome<Executables> {
    let cli = CLI.build(root)?;
    let task = if args.cli {
        None
    } else if args.figures {
        Some(XTASK.build(root)?)
    } else if args.units {
        Some(UNIT_TESTS.build(root)?)
    } else {
        Some(INTEGRATION_TESTS.build(root)?)
    };
    Ok(Executables { cli, task })
}

impl BuildTarget {
    /// Runs cargo, and returns the path of the executable. A test binary has a hash in its name, so only cargo knows
    /// that path.
    fn build(&self, root: &Path) -> Outcome<PathBuf> {
        let mut cargo = process::cargo(root);
        cargo.args(self.cargo_arguments);
        cargo.args(["--locked", "--quiet", "--message-format", "json-render-diagnostics"]);
        cargo.stderr(Stdio::inherit());
        let output = cargo.output().map_err(Failure::context("cannot run cargo"))?;
        if !output.status.success() {
            let subcommand = self.cargo_arguments[0];
            return Err(Failure::new(format!("cargo {subcommand} failed with {}", output.status)));
        }

        for line in String::from_utf8_lossy(&output.stdout).lines() {
            if let Ok(message) = serde_json::from_str::<Message>(line)
                && message.target.src_path.ends_with(self.source)
                && message.profile.test == self.is_test
                && let Some(executable) = message.executable
            {
                return Ok(executable);
            }
        }
        Err(Failure::new(format!("cargo did not report where it built {}", self.source)))
    }
}
