//! Owns building for macOS on Linux: `check-macos` lints and links all that users build, and a release has the signed
//! commands. Both read the result back. Nothing here can run what it builds.

mod binary;
mod toolchain;

use std::path::{Path, PathBuf};

pub(crate) use self::toolchain::Toolchain;
use crate::failure::{Failure, Outcome};
use crate::process::print_line;

pub(crate) const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-apple-darwin"];
/// The packages that users build.
pub(crate) const USER_PACKAGES: [&str; 3] =
    ["--package=fleetbox", "--package=fleetbox-cli", "--package=fleetbox-macros"];
/// The oldest macOS on which the command starts.
const DEPLOYMENT_TARGET: &str = "13.0";
/// With clippy as the compiler of the workspace's crates, one pass lints and links.
pub(crate) const CLIPPY_ENV: [(&str, &str); 2] =
    [("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"), ("CLIPPY_ARGS", "-Dwarnings")];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to build for
    #[arg(value_name = "TARGET", default_values = TARGETS, value_parser = TARGETS)]
    targets: Vec<String>,
    /// Only lint and link the command, which needs no rcodesign
    #[arg(long)]
    link_only: bool,
}

/// Lints and links the library, the command and their tests, and signs the command.
pub(crate) fn check(root: &Path, args: &Args) -> Outcome<bool> {
    let tools = Toolchain::find(root)?;
    let tools = if args.link_only { tools } else { tools.require_signing_tools()? };
    for target in &args.targets {
        let mut cargo = tools.cargo(target)?;
        // The features for fuzzing and measuring are for Linux.
        cargo
            .args(USER_PACKAGES)
            .args(["--keep-going", "--features", "unstable-fake"])
            .envs(CLIPPY_ENV);
        if args.link_only {
            build(&mut cargo, target)?;
            print_line(&format!("the command is linked for {target}"))?;
        } else {
            let program = build_and_sign(&tools, cargo.arg("--all-targets"), target, "debug")?;
            print_line(&format!("{} is linked, signed and read back", program.display()))?;
        }
    }
    Ok(true)
}

fn build(cargo: &mut std::process::Command, target: &str) -> Outcome<()> {
    let status = cargo.status().map_err(Failure::context("cannot run cargo-zigbuild"))?;
    if status.success() {
        Ok(())
    } else {
        Err(Failure::new(format!("the build for {target} has failed")))
    }
}

/// Makes the command for the target, which also serves as `FLEETBOX_HELPER`.
pub(crate) fn release(tools: &Toolchain, target: &str) -> Outcome<PathBuf> {
    let mut cargo = tools.cargo(target)?;
    cargo.args(["--release", "--package", "fleetbox-cli"]);
    build_and_sign(tools, &mut cargo, target, "release")
}

/// Runs the build, and returns a signed copy of the command.
fn build_and_sign(
    tools: &Toolchain,
    cargo: &mut std::process::Command,
    target: &str,
    profile: &str,
) -> Outcome<PathBuf> {
    build(cargo, target)?;
    let (dir, name) = (tools.build_dir().join(target).join(profile), format!("fleetbox-{target}"));
    let program = dir.join(&name);
    binary::sign(tools, &dir.join("fleetbox"), &program)?;
    binary::verify(tools, &program, target)?;
    Ok(program)
}
