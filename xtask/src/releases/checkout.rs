//! Unpacks a commit from the git history into `target/releases/COMMIT`, and builds its CLI.
//!
//! All commits share one cargo target directory, so that their common dependencies are compiled only once.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// The length of git's shortest abbreviation of a commit ID by default.
const COMMIT_DIGITS_MIN: usize = 7;

pub(super) struct Checkout {
    pub source: PathBuf,
    pub target_dir: PathBuf,
}

impl Checkout {
    /// Unpacks the commit unless that was done before.
    pub(super) fn unpack(root: &Path, commit: &str) -> Outcome<Self> {
        if commit.len() < COMMIT_DIGITS_MIN || !commit.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return Err(Failure::new(format!("{commit} is not the id of a commit"))
                .hint("see `git rev-parse --short HEAD`"));
        }
        let checkouts = root.join("target/releases");
        let source = checkouts.join(commit);
        if !source.exists() {
            // The directory only gets its final name once it is complete.
            fs::create_dir(&checkouts)?;
            let temp_dir = fs::temp_dir_in(&checkouts)?;
            let archive = temp_dir.path().join("source.tar");

            let mut git = process::command("git");
            git.current_dir(root).args(["archive", commit, "-o"]).arg(&archive);
            process::run(&mut git)
                .map_err(|e| e.hint("this needs the history: `git fetch --unshallow`"))?;
            let mut tar = process::command("tar");
            process::run(tar.current_dir(temp_dir.path()).arg("-xmf").arg(&archive))?;
            fs::rename(&temp_dir.keep(), &source)?;
        }
        Ok(Self { source, target_dir: checkouts.join("target") })
    }

    /// Creates a cargo command for this commit's workspace.
    pub(super) fn cargo(&self, subcommand: &str) -> Outcome<Command> {
        // cargo decides by modification times what to rebuild. If another commit was built in the shared target
        // directory after these files were unpacked, cargo would mistake that build for this one. Touching all files
        // prevents that.
        let touch_all = [".", "-type", "f", "-exec", "touch", "{}", "+"];
        process::run(process::command("find").current_dir(&self.source).args(touch_all))?;

        // cargo merges the configuration of all directories above its working directory. Inside the checkout, that
        // would mix this workspace's configuration with the commit's, so it runs in `/`.
        let mut cargo = process::cargo(Path::new("/"));
        cargo.args([subcommand, "--manifest-path"]).arg(self.source.join("Cargo.toml"));
        cargo.env("CARGO_TARGET_DIR", &self.target_dir).env("CARGO_INCREMENTAL", "0");
        Ok(cargo)
    }

    /// Makes a debug build of the CLI with the fake backend, unless there is one, and returns its path.
    pub(super) fn build_cli(&self) -> Outcome<PathBuf> {
        let fleetbox = self.source.join("bin/fleetbox");
        if !fleetbox.exists() {
            let mut cargo = self.cargo("build")?;
            cargo.args(["--locked", "--package", "fleetbox-cli", "--features", "unstable-fake"]);
            process::run(&mut cargo)?;
            // In the shared target directory, the next commit's build would replace it.
            fs::rename(&self.target_dir.join("debug/fleetbox"), &fleetbox)?;
        }
        Ok(fleetbox)
    }
}
