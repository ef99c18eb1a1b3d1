//! Owns building the executables for the machine: the command, and the library's tests or this program. It must not
//! copy them.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::Deserialize;

use super::Args;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The executables.
pub(super) struct Executables {
    pub cli: PathBuf,
    /// What runs in the machine, unless that is the command.
    pub task: Option<PathBuf>,
}

/// The part of cargo's JSON messages that names the built executables.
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

/// Builds the executables. Debug builds are enough for tests, because the machines take most of the time, and `./check`
/// has made them already. Measurements need release builds.
pub(super) fn build(root: &Path, args: &Args) -> Outcome<Executables> {
    // With other packages or features than those of `./check`, cargo would compile the library again.
    let tests = ["test", "--no-run", "--workspace", "--all-features"];
    let bench = ["build", "--release", "--package", "xtask"];
    Ok(Executables {
        cli: executable(root, &tests, "crates/fleetbox-cli/src/main.rs", false)?,
        task: if args.cli {
            None
        } else if args.figures {
            Some(executable(root, &bench, "xtask/src/main.rs", false)?)
        } else if args.units {
            Some(executable(root, &tests, "crates/fleetbox/src/lib.rs", true)?)
        } else {
            Some(executable(root, &tests, "crates/fleetbox/tests/it/main.rs", true)?)
        },
    })
}

fn executable(root: &Path, args: &[&str], source: &str, is_test: bool) -> Outcome<PathBuf> {
    let mut cargo = process::cargo(root);
    cargo.args(args).args(["--locked", "--quiet", "--message-format", "json-render-diagnostics"]);
    let output =
        cargo.stderr(Stdio::inherit()).output().map_err(Failure::context("cannot run cargo"))?;
    if !output.status.success() {
        return Err(Failure::new(format!("cargo {} failed with {}", args[0], output.status)));
    }
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| serde_json::from_str::<Message>(line).ok())
        .filter(|message| {
            message.target.src_path.ends_with(source) && message.profile.test == is_test
        })
        .find_map(|message| message.executable)
        .ok_or_else(|| Failure::new(format!("cargo does not tell where it built {source}")))
}
