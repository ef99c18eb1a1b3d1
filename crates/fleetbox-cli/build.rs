//! Finds the commit that the CLI is built from, for `fleetbox version`.
//!
//! The result goes into the compile-time variable `SOURCE_COMMIT`, which is empty if the commit is unknown.

use std::path::Path;
use std::process::Command;

/// The paths that the executable is built from, relative to this crate. A change in any of them marks it as modified.
const SOURCES: [&str; 7] = [
    "src",
    "../fleetbox/src",
    "../fleetbox/guest",
    "../fleetbox-macros/src",
    "../fleetbox-ssh/src",
    "../fleetbox-value/src",
    "../../Cargo.lock",
];
const HASH_DIGITS: usize = 8;

fn main() {
    rerun_if_changed("build.rs");
    let commit = commit_of_package().or_else(commit_of_checkout).unwrap_or_default();
    println!("cargo::rustc-env=SOURCE_COMMIT={commit}");
}

/// The commit of a packaged crate. `cargo package` records it in a JSON file.
fn commit_of_package() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, from_hash_on) = info.split_once("\"sha1\": \"")?;
    format_commit(from_hash_on, info.contains("\"dirty\": true"))
}

/// The commit of fleetbox's own Git checkout.
fn commit_of_checkout() -> Option<String> {
    // A copy of the source inside another repository must not report that repository's commit.
    if git(&["rev-parse", "--show-prefix"])? != "crates/fleetbox-cli/" {
        return None;
    }

    // Run again when the commit or a source file changes. The file `HEAD` only names a branch, so a new commit does not
    // change it, but each commit adds a line to the reflog.
    for file in ["HEAD", "logs/HEAD"] {
        rerun_if_changed(&git(&["rev-parse", "--git-path", file])?);
    }
    for path in SOURCES {
        rerun_if_changed(path);
    }
    let changes = git(&[&["status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    format_commit(&git(&["rev-parse", "HEAD"])?, !changes.is_empty())
}

fn format_commit(hash: &str, is_modified: bool) -> Option<String> {
    let suffix = if is_modified { "-modified" } else { "" };
    Some(format!("{}{suffix}", hash.get(..HASH_DIGITS)?))
}

/// Tells cargo to watch a path. A missing path is skipped, because cargo would then run this script for every build.
fn rerun_if_changed(path: &str) {
    if Path::new(path).exists() {
        println!("cargo::rerun-if-changed={path}");
    }
}

/// Runs git and returns its trimmed output, or `None` if it fails.
fn git(arguments: &[&str]) -> Option<String> {
    #[expect(clippy::disallowed_methods, reason = "only git knows the commit")]
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
