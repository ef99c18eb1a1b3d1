//! Builds fleetbox for macOS on a Linux host, for `cargo xtask check-macos` and `cargo xtask release`.
//!
//! `toolchain` compiles and links without Apple's SDK. `binary` then signs the CLI. Since the result cannot run here,
//! `binary` also inspects it for everything that a Mac requires.

mod binary;
mod toolchain;

use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) use self::toolchain::Toolchain;
use crate::failure::{Failure, Outcome};
use crate::process::print_line;

pub(crate) const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-apple-darwin"];
/// The packages that users build.
pub(crate) const USER_PACKAGES: [&str; 3] =
    ["--package=fleetbox", "--package=fleetbox-cli", "--package=fleetbox-macros"];
/// The oldest macOS on which the CLI starts.
const DEPLOYMENT_TARGET: &str = "13.0";
/// Makes clippy the compiler of the workspace's crates, so that one build both lints and links them.
pub(crate) const CLIPPY_ENV: [(&str, &str); 2] =
    [("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"), ("CLIPPY_ARGS", "-Dwarnings")];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to build for
    #[arg(value_name = "TARGET", default_values = TARGETS, value_parser = TARGETS)]
    targets: Vec<String>,
    /// Only lint and link the CLI, which needs no rcodesign
    #[arg(long)]
    link_only: bool,
}

/// Lints and links the library, the CLI and their tests, and signs the CLI.
pub(crate) fn check(root: &Path, args: &Args) -> Outcome<bool> {
    let tools = Toolchain::find(root)?;
    if !args.link_only {
        tools.require_signing_tools()?;
    }
    for target in &args.targets {
        let mut cargo = tools.mac_build(target)?;
        // `--all-features` would not work, because the features for fuzzing and benchmarks are only for Linux.
        cargo.args(USER_PACKAGES).args(["--keep-going", "--features", "unstable-fake"]);
        cargo.envs(CLIPPY_ENV);
        if args.link_only {
            run_build(&mut cargo, target)?;
            print_line(&format!("the command is linked for {target}"))?;
        } else {
            run_build(cargo.arg("--all-targets"), target)?;
            let signed = sign_cli(&tools, target, "debug")?;
            print_line(&format!("{} is linked, signed and verified", signed.display()))?;
        }
    }
    Ok(true)
}

/// Builds and signs an optimized CLI, and returns its path. The same file serves as `FLEETBOX_HELPER`.
pub(crate) fn build_release(tools: &Toolchain, target: &str) -> Outcome<PathBuf> {
    let mut cargo = tools.mac_build(target)?;
    cargo.args(["--release", "--package", "fleetbox-cli"]);
    run_build(&mut cargo, target)?;
    sign_cli(tools, target, "release")
}

/// Runs a cross build, and lets its output through to the terminal.
pub(crate) fn run_build(cargo: &mut Command, target: &str) -> Outcome<()> {
    let status = cargo.status().map_err(Failure::context("cannot run cargo-zigbuild"))?;
    if !status.success() {
        return Err(Failure::new(format!("the build for {target} has failed")));
    }
    Ok(())
}

/// Writes a signed copy beside the built CLI, verifies it, and returns its path.
fn sign_cli(tools: &Toolchain, target: &str, profile_dir: &str) -> Outcome<PathBuf> {
    let dir = tools.build_dir().join(target).join(profile_dir);
    let signed = dir.join(format!("fleetbox-{target}"));
    binary::sign(tools, &dir.join("fleetbox"), &signed)?;
    binary::verify(tools, &signed, target)?;
    Ok(signed)
}
