//! Owns building for macOS on Linux: `check-macos` lints and links all that users build, and a release has the signed
//! commands. Both read the result back. Nothing here can run what it builds.

mod binary;
mod toolchain;

use std::path::{Path, PathBuf};

pub(crate) use self::toolchain::Toolchain;
use crate::failure::{Failure, Outcome};
use crate::process::say;

pub(crate) const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-apple-darwin"];
/// The oldest macOS on which the command starts.
const DEPLOYMENT_TARGET: &str = "13.0";
/// With clippy as the compiler of the workspace's crates, one pass lints and links.
pub(crate) const LINTING: [(&str, &str); 2] =
    [("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"), ("CLIPPY_ARGS", "-Dwarnings")];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to build for
    #[arg(value_name = "TARGET", default_values = TARGETS, value_parser = TARGETS)]
    targets: Vec<String>,
    /// Where a tool is missing, say so and succeed
    #[arg(long)]
    where_possible: bool,
}

/// Lints and links the library, the command and their tests, and signs the command.
pub(crate) fn check(root: &Path, args: &Args) -> Outcome<bool> {
    let tools = match Toolchain::find(root).and_then(Toolchain::for_macs) {
        Err(why) if args.where_possible => return say(&format!("skipped: {why}")).map(|()| true),
        found => found?,
    };
    for target in &args.targets {
        let mut cargo = tools.cargo(target)?;
        cargo.args(["--workspace", "--exclude", "xtask", "--all-targets", "--keep-going"]);
        // The features for fuzzing and measuring are for Linux.
        cargo.args(["--features", "unstable-fake"]).envs(LINTING);
        let program = signed(&tools, &mut cargo, target, "debug")?;
        say(&format!("{} is linked, signed and read back", program.display()))?;
    }
    Ok(true)
}

/// Makes the command for the target, which also serves as `FLEETBOX_HELPER`.
pub(crate) fn release(tools: &Toolchain, target: &str) -> Outcome<PathBuf> {
    let mut cargo = tools.cargo(target)?;
    cargo.args(["--release", "--package", "fleetbox-cli"]);
    signed(tools, &mut cargo, target, "release")
}

/// Runs the build, and returns a signed copy of the command.
fn signed(
    tools: &Toolchain,
    cargo: &mut std::process::Command,
    target: &str,
    profile: &str,
) -> Outcome<PathBuf> {
    if !cargo.status().map_err(Failure::by("cannot run cargo-zigbuild"))?.success() {
        return Err(Failure::new(format!("the build for {target} has failed")));
    }
    let (dir, name) = (tools.build_dir().join(target).join(profile), format!("fleetbox-{target}"));
    let program = dir.join(&name);
    binary::sign(tools, &dir.join("fleetbox"), &program)?;
    binary::read_back(tools, &program, target)?;
    Ok(program)
}
