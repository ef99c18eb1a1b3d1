//! `cargo xtask`: the project's development tasks. Nothing here is shipped to users.
//!
//! [`Task`] lists the subcommands, and each has a module of its own. A task returns `Ok(false)` if it ran and found
//! problems, which it has printed, and an error if it could not finish. Both exit with 1.

mod architecture_doc;
mod arm;
mod bench;
mod campaign;
mod catalog;
mod failure;
mod fs;
mod fuzz;
mod imports;
mod kernel_reports;
mod layers;
mod macos;
mod nested;
mod process;
mod release;
mod releases;
mod source;
mod stand_in;
mod tidy;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::failure::Outcome;

/// Development tasks for fleetbox.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Args {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check rules that the compiler does not check: opening comments, lengths, names and layers
    Tidy,
    /// Measure performance in comparison with other tools, and write target/bench.json
    Bench(bench::Args),
    /// Kill fleetbox's processes at random moments, and check that nothing is left behind or lost
    Campaign(campaign::Args),
    /// Pin the newest published images in crates/fleetbox/src/engine/images/catalog.json
    Catalog(catalog::Args),
    /// Run the fuzz targets of `fuzz/`, each for a limited time
    Fuzz(fuzz::Args),
    /// List the report headings in a kernel source tree that the health check does not know by their wording
    KernelReports(kernel_reports::Args),
    /// Run fleetbox's own tests on a working KVM, inside a VM that fleetbox emulates
    Nested(nested::Args),
    /// Lint and link the crates for aarch64 Linux, and run their unit tests under qemu-user
    CheckArm(arm::Args),
    /// Lint and link the crates and their tests for macOS, sign the CLI, and verify the signed file
    CheckMacos(macos::Args),
    /// Build the CLI for Linux and macOS and the Debian packages, with checksums, in target/dist
    Release(release::Args),
    /// Record samples of a release in `releases/`, and check today's code against them
    #[command(subcommand)]
    Releases(releases::Task),
    /// Build an image like a published one from Debian's packages, in target/stand-in
    #[command(alias = "likeness")]
    StandIn(stand_in::Args),
}

fn main() -> ExitCode {
    let root = workspace_root();
    let outcome = match Args::parse().task {
        Task::Tidy => tidy::run(&root),
        Task::Bench(args) => bench::run(&root, &args),
        Task::Campaign(args) => campaign::run(&root, &args),
        Task::Catalog(args) => catalog::run(&root, &args),
        Task::Fuzz(args) => fuzz::run(&root, &args),
        Task::KernelReports(args) => kernel_reports::run(&args),
        Task::CheckArm(args) => arm::check(&root, &args),
        Task::CheckMacos(args) => macos::check(&root, &args),
        Task::Release(args) => release::run(&root, &args),
        Task::Releases(task) => releases::run(&root, &task),
        Task::StandIn(args) => stand_in::run(&root, &args),
        Task::Nested(args) => nested::run(&root, &args),
    };
    exit_code(outcome)
}

#[expect(clippy::print_stderr, reason = "a task says why it failed")]
fn exit_code(outcome: Outcome<bool>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            eprintln!("error: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the workspace's directory, or the current directory if that does not exist. That happens when `nested`
/// copies this program into a VM.
fn workspace_root() -> PathBuf {
    let xtask_dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = xtask_dir.parent().unwrap_or(xtask_dir);
    if root.is_dir() { root.to_owned() } else { PathBuf::from(".") }
}
