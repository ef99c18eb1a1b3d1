//! Owns building for macOS on Linux: `check-macos` lints and links all that users build, and `release` makes the signed
//! commands. Both read the result back. Nothing here can run what it builds.

mod binary;
mod toolchain;

use std::fmt::Write as _;
use std::io::Write;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

pub(crate) use self::toolchain::Toolchain;
use crate::failure::{Failure, Outcome};

const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-apple-darwin"];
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
    for_each_target(root, args, |tools, target| {
        let mut cargo = tools.cargo(target)?;
        cargo.args(["--workspace", "--exclude", "xtask", "--all-targets", "--keep-going"]);
        // The features for fuzzing and measuring are for Linux.
        cargo.args(["--features", "unstable-fake"]).envs(LINTING);
        signed(tools, &mut cargo, target, "debug")
    })
}

/// Makes the command for each target, which also serves as `FLEETBOX_HELPER`, and a file with its checksum.
pub(crate) fn release(root: &Path, args: &Args) -> Outcome<bool> {
    for_each_target(root, args, |tools, target| {
        let mut cargo = tools.cargo(target)?;
        cargo.args(["--release", "--package", "fleetbox-cli"]);
        signed(tools, &mut cargo, target, "release")
    })
}

fn for_each_target(
    root: &Path,
    args: &Args,
    build: impl Fn(&Toolchain, &str) -> Outcome<PathBuf>,
) -> Outcome<bool> {
    let tools = match Toolchain::find(root) {
        Err(why) if args.where_possible => return say(&format!("skipped: {why}")).map(|()| true),
        found => found?,
    };
    for target in &args.targets {
        say(&format!("{} is linked, signed and read back", build(&tools, target)?.display()))?;
    }
    Ok(true)
}

/// Runs the build, and returns a signed copy of the command. The copy's checksum is in a file beside it.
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
    let digest = Sha256::digest(std::fs::read(&program).map_err(Failure::io("read", &program))?);
    let mut line = String::new();
    let written = digest.iter().try_for_each(|byte| write!(line, "{byte:02x}"));
    written.map_err(Failure::by("cannot format a checksum"))?;
    let sums = program.with_extension("sha256");
    std::fs::write(&sums, format!("{line}  {name}\n")).map_err(Failure::io("write", &sums))?;
    Ok(program)
}

fn say(text: &str) -> Outcome<()> {
    writeln!(std::io::stdout(), "{text}").map_err(Failure::by("cannot print"))
}
