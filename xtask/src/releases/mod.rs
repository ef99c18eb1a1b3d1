//! `cargo xtask releases`: keeps today's code compatible with earlier releases.
//!
//! `releases/COMMIT/` contains a release's *samples*: its API, its example programs, and what its CLI printed and
//! stored. They never change, so compatibility can be tested without building the release or having the git history.
//!
//! - `add` builds a commit (`checkout`) and records its samples. Each of `words`, `programs`, `session`, `engine`,
//!   `setup`, `fault_test`, `python` and `guests` records one kind, mostly by running the CLI through `shell`.
//!   `rustdoc` lists the API.
//! - `check` assembles each release (`shared_programs`), verifies its `checksums`, compares its `api` and variables
//!   with today's, compiles its programs, and runs some of them (`running`).
//!
//! The other samples are checked by the tests of the library, the CLI and the Python package; see `CONTRIBUTING.md`.

mod api;
mod checkout;
mod checksums;
mod engine;
mod fault_test;
mod guests;
mod programs;
mod python;
mod running;
mod rustdoc;
mod session;
mod setup;
mod shared_programs;
mod shell;
mod words;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use self::checkout::Checkout;
use self::programs::Libraries;
use self::shared_programs::StoredPrograms;
use crate::failure::{Failure, Outcome};
use crate::fs;
use crate::process::{self, print_line};

#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Make a commit a release: build it, and record samples of what it stores, prints and offers
    Add { commit: String },
    /// Build the CLI of a commit, and print its path
    Build { commit: String },
    /// Check that the samples are unchanged, and that the API, the variables and the programs of each release still
    /// work
    Check,
}

pub(crate) fn run(root: &Path, task: &Task) -> Outcome<bool> {
    match task {
        Task::Add { commit } => add(root, commit)?,
        Task::Build { commit } => {
            let fleetbox = Checkout::unpack(root, commit)?.build_cli()?;
            print_line(&fleetbox.display().to_string())?;
        }
        Task::Check => return check(root),
    }
    Ok(true)
}

fn add(root: &Path, commit: &str) -> Outcome<()> {
    let checkout = Checkout::unpack(root, commit)?;
    let release = root.join("releases").join(commit);
    if release.exists() {
        return Err(Failure::new(format!("{} exists", release.display()))
            .hint("the samples of a release never change"));
    }

    // The samples are collected in a temporary directory, so that a failure leaves no incomplete release.
    let temp_dir = fs::temp_dir_in(&root.join("target"))?;
    let out = temp_dir.path();
    record_samples(root, &checkout, out)?;
    checksums::record(out)?;
    StoredPrograms::find(&find_releases(root)?)?.remove_duplicates_from(out)?;

    fs::rename(&temp_dir.keep(), &release)?;
    print_line(&format!("commit {}", release.display()))
}

fn record_samples(root: &Path, checkout: &Checkout, out: &Path) -> Outcome<()> {
    let fleetbox = checkout.build_cli()?;
    let mut cargo_doc = checkout.cargo("doc")?;
    cargo_doc.args(["--package", "fleetbox"]);
    write_lines(&out.join(api::FILE), rustdoc::list_api(&mut cargo_doc, &checkout.target_dir)?)?;
    write_lines(&out.join(words::FILE), words::collect(&fleetbox, &checkout.source)?)?;
    programs::record(&checkout.source, &out.join(programs::DIR))?;

    session::record(&fleetbox, out)?;
    engine::record(root, &fleetbox, out)?;
    setup::record(&fleetbox, out)?;
    fault_test::record(&fleetbox, out)?;
    python::record(root, &checkout.source, &fleetbox, out)?;
    guests::record(root, &fleetbox, out)?;

    // The release's own tests already have a sample of each message of the holder protocol.
    let messages = checkout.source.join("crates/fleetbox/src/control/samples");
    for file in fs::list_files(&messages)? {
        fs::write(&out.join("wire").join(&file), fs::read_text(&messages.join(&file))?)?;
    }
    Ok(())
}

/// Prints each release's problems. Returns true if there are releases, and none has a problem.
fn check(root: &Path) -> Outcome<bool> {
    let todays_api = list_todays_api(root)?;
    let libraries = Libraries::build(root)?;
    let releases = find_releases(root)?;
    let stored_programs = StoredPrograms::find(&releases)?;

    let mut is_compatible = !releases.is_empty();
    let mut assembled_releases = Vec::new();
    for release in &releases {
        let commit = release.file_name().unwrap_or_default();
        let samples = root.join("target/release-samples").join(commit);
        stored_programs.assemble(release, &samples)?;

        let mut problems = checksums::find_problems(&samples)?;
        problems.extend(api::find_problems(&samples, &todays_api)?);
        problems.extend(words::find_problems(&samples, root)?);
        problems.extend(programs::find_problems(&samples.join(programs::DIR), &libraries)?);

        if problems.is_empty() {
            print_line(&format!("release {}: ok", commit.display()))?;
        }
        for problem in &problems {
            print_line(&format!("release {}: {problem}", commit.display()))?;
        }
        is_compatible &= problems.is_empty();
        assembled_releases.push(samples);
    }

    let passed = running::run_programs(&assembled_releases, &libraries)?;
    print_line(&format!("{passed} released programs pass on the fake backend"))?;
    Ok(is_compatible)
}

fn list_todays_api(root: &Path) -> Outcome<BTreeSet<String>> {
    // This program is `TARGET_DIR/debug/xtask`, wherever cargo's target directory is.
    let xtask = std::env::current_exe().map_err(Failure::context("cannot find this program"))?;
    let target_dir = xtask.ancestors().nth(2).unwrap_or(root);

    // The lints use the same packages and features, so no dependency is compiled again.
    let mut cargo_doc = process::cargo(root);
    cargo_doc.args(["doc", "--workspace", "--all-features", "--lib", "--examples"]);
    rustdoc::list_api(&mut cargo_doc, target_dir)
}

/// Returns the directory of each release's samples.
fn find_releases(root: &Path) -> Outcome<Vec<PathBuf>> {
    let releases_dir = root.join("releases");
    let mut releases = Vec::new();
    for file in fs::list_files(&releases_dir)? {
        if file.ends_with(checksums::FILE)
            && let Some(commit) = file.parent()
        {
            releases.push(releases_dir.join(commit));
        }
    }
    Ok(releases)
}

fn write_lines(path: &Path, lines: impl IntoIterator<Item = String>) -> Outcome<()> {
    let text: String = lines.into_iter().map(|line| line + "\n").collect();
    fs::write(path, text)
}
