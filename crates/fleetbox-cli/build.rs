//! Tells `fleetbox version` which commit it is built from. The variable is empty if that is unknown.

use std::path::Path;
use std::process::Command;

/// What the executable is built from, relative to this crate.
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

/// `cargo package` records the commit in a JSON file.
fn commit_of_package() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = info.split_once("\"sha1\": \"")?;
    format_commit(rest, info.contains("\"dirty\": true"))
}

fn commit_of_checkout() -> Option<String> {
    // A copy of the source inside another repository must not report that repository's commit.
    if git(&["rev-parse", "--show-prefix"])? != "crates/fleetbox-cli/" {
        return None;
    }
    // A commit does not change `HEAD`, which names a branch, but it adds a line to the reflog.
    for file in ["HEAD", "logs/HEAD"] {
        rerun_if_changed(&git(&["rev-parse", "--git-path", file])?);
    }
    SOURCES.into_iter().for_each(rerun_if_changed);
    let changes = git(&[&["status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    format_commit(&git(&["rev-parse", "HEAD"])?, !changes.is_empty())
}

fn format_commit(hash: &str, is_modified: bool) -> Option<String> {
    let suffix = if is_modified { "-modified" } else { "" };
    Some(format!("{}{suffix}", hash.get(..HASH_DIGITS)?))
}

/// Cargo would run this script for every build if the path were missing.
fn rerun_if_changed(path: &str) {
    if Path::new(path).exists() {
        println!("cargo::rerun-if-changed={path}");
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    #[expect(clippy::disallowed_methods, reason = "only git knows the commit")]
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
