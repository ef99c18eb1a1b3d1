//! Owns the project's chores: `tidy` checks rules about the source, `bench` measures performance, `campaign` kills processes
//! at random moments, `catalog` refreshes the pinned images, `fuzz` runs the fuzz targets, `nested` runs the tests on a
//! working KVM, `stand-in` builds images like published ones, `check-arm` tests for aarch64 Linux, `check-macos` links for
//! Macs, `release` builds what users install, and `releases` holds today's code against the releases.
//! `kernel-reports` compares the health check with a kernel's source. Nothing here is part of a release.

mod arm;
mod bench;
mod campaign;
mod catalog;
mod failure;
mod fs;
mod kernel_reports;
mod layers;
mod fuzz;
mod imports;
mod stand_in;
mod macos;
mod nested;
mod process;
mod release;
mod releases;
mod tidy;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::failure::Outcome;

/// Chores of the project.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Args {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check rules that the compiler does not check: headers, lengths, names, allowed places
    Tidy,
    /// Measure performance in comparison with other tools, and write target/bench.json
    Bench(bench::Args),
    /// Kill processes of fleetbox at random moments, and check that nothing is left and nothing is lost
    Campaign(campaign::Args),
    /// Pin the newest published images in crates/fleetbox/src/engine/images/catalog.json
    Catalog(catalog::Args),
    /// Run the fuzz targets of `fuzz/`, each for a limited time
    Fuzz(fuzz::Args),
    /// List the report headings in a kernel source tree that the health check does not know by their wording
    KernelReports(kernel_reports::Args),
    /// Run fleetbox's own tests on a working KVM, inside a machine that fleetbox emulates
    Nested(nested::Args),
    /// Lint and link the crates for aarch64 Linux, and run their unit tests under qemu-user
    CheckArm(arm::Args),
    /// Lint and link the crates and their tests for macOS, sign the command, and read it back
    CheckMacos(macos::Args),
    /// Build the commands for Linux and macOS and the Debian packages, with checksums, in target/dist
    Release(release::Args),
    /// Keep samples of a release in `releases/`, and hold today's code against them
    #[command(subcommand)]
    Releases(releases::Task),
    /// Build an image like a published one from Debian's packages, in target/stand-in
    #[command(alias = "likeness")]
    StandIn(stand_in::Args),
}

fn main() -> ExitCode {
    let outcome = match Args::parse().task {
        Task::Tidy => tidy::run(&workspace_root()),
        Task::Bench(args) => bench::run(&workspace_root(), &args),
        Task::Campaign(args) => campaign::run(&workspace_root(), &args),
        Task::Catalog(args) => catalog::run(&workspace_root(), &args),
        Task::Fuzz(args) => fuzz::run(&workspace_root(), &args),
        Task::KernelReports(args) => kernel_reports::run(&args),
        Task::CheckArm(args) => arm::check(&workspace_root(), &args),
        Task::CheckMacos(args) => macos::check(&workspace_root(), &args),
        Task::Release(args) => release::run(&workspace_root(), &args),
        Task::Releases(task) => releases::run(&workspace_root(), &task),
        Task::StandIn(args) => stand_in::run(&workspace_root(), &args),
        Task::Nested(args) => nested::run(&workspace_root(), &args),
    };
    exit_code(outcome)
}

#[expect(clippy::print_stderr, reason = "a chore says why it failed")]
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

/// The workspace's directory. If it does not exist, because this program was copied to another machine, the current
/// directory.
fn workspace_root() -> PathBuf {
    let own = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = own.parent().unwrap_or(own);
    if root.is_dir() { root.to_owned() } else { PathBuf::from(".") }
}
