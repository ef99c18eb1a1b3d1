//! Owns `releases`: the samples of each release in `releases/`, and holding today's code against them. The tests of the
//! command and of the wire read the samples, too.

mod api;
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
mod words;

use std::path::{Path, PathBuf};

use clap::Subcommand;

use self::shared_programs::StoredPrograms;
use crate::failure::{Failure, Outcome};
use crate::process::{cargo, command, print_line, run as output};

const COMMAND_BUILD: [&str; 5] =
    ["--locked", "--package", "fleetbox-cli", "--features", "unstable-fake"];

#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Make a commit a release: build it, and keep samples of what it stores, prints and offers
    Add { commit: String },
    /// Build the command of a commit, and print its path
    Build { commit: String },
    /// Check that the samples are unchanged, and that the API, the variables and the programs of each release still work
    Check,
}

pub(crate) fn run(root: &Path, task: &Task) -> Outcome<bool> {
    match task {
        Task::Add { commit } => add(root, commit).map(|()| true),
        Task::Build { commit } => {
            print_line(&command_of(root, commit)?.display().to_string()).map(|()| true)
        }
        Task::Check => check(root),
    }
}

/// The command of a commit, as a debug build.
fn command_of(root: &Path, commit: &str) -> Outcome<PathBuf> {
    Checkout::unpack(root, commit)?.build()
}

/// The source of a commit, below `target/releases`. All commits share one build directory.
struct Checkout {
    source: PathBuf,
    target: PathBuf,
}

impl Checkout {
    fn unpack(root: &Path, commit: &str) -> Outcome<Self> {
        if commit.len() < 7 || !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Failure::new(format!("{commit} is not the id of a commit"))
                .hint("see `git rev-parse --short HEAD`"));
        }
        let all = root.join("target/releases");
        let source = all.join(commit);
        if !source.exists() {
            std::fs::create_dir_all(&all).map_err(Failure::io("make", &all))?;
            let half = tempfile::tempdir_in(&all).map_err(Failure::io("write to", &all))?;
            let archive = half.path().join("source.tar");
            output(command("git").current_dir(root).args(["archive", commit, "-o"]).arg(&archive))
                .map_err(|e| e.hint("this needs the history: `git fetch --unshallow`"))?;
            output(command("tar").current_dir(half.path()).arg("-xmf").arg(&archive))?;
            std::fs::rename(half.keep(), &source).map_err(Failure::io("make", &source))?;
        }
        Ok(Self { source, target: all.join("target") })
    }

    fn cargo(&self, subcommand: &str) -> Outcome<std::process::Command> {
        // cargo goes by the times of files. If another commit was built since these were unpacked, it would reuse that build.
        let touch_all = [".", "-type", "f", "-exec", "touch", "{}", "+"];
        output(command("find").current_dir(&self.source).args(touch_all))?;
        // In its own directory, cargo would merge this workspace's configuration with the commit's.
        let mut cargo = cargo(Path::new("/"));
        cargo.args([subcommand, "--manifest-path"]).arg(self.source.join("Cargo.toml"));
        cargo.env("CARGO_TARGET_DIR", &self.target).env("CARGO_INCREMENTAL", "0");
        Ok(cargo)
    }

    /// Returns the path of the command's debug build. It is kept where another commit's build cannot replace it.
    fn build(&self) -> Outcome<PathBuf> {
        let bin = self.source.join("bin");
        let kept = bin.join("fleetbox");
        if !kept.exists() {
            output(self.cargo("build")?.args(COMMAND_BUILD))?;
            let built = self.target.join("debug/fleetbox");
            std::fs::create_dir_all(&bin)
                .and_then(|()| std::fs::rename(built, &kept))
                .map_err(Failure::io("make", &kept))?;
        }
        Ok(kept)
    }
}

fn add(root: &Path, commit: &str) -> Outcome<()> {
    let (checkout, all) = (Checkout::unpack(root, commit)?, root.join("releases"));
    let dir = all.join(commit);
    if dir.exists() {
        return Err(Failure::new(format!("{} exists", dir.display()))
            .hint("the samples of a release never change"));
    }
    let half =
        tempfile::tempdir_in(root.join("target")).map_err(Failure::io("write below", root))?;
    let (out, fleetbox) = (half.path(), checkout.build()?);
    let listed =
        rustdoc::list(checkout.cargo("doc")?.args(["--package", "fleetbox"]), &checkout.target)?;
    write(&out.join(api::FILE), &lines(listed))?;
    write(&out.join(words::FILE), &lines(words::collect(&fleetbox, &checkout.source)?))?;
    programs::record(&checkout.source, &out.join(programs::DIR))?;
    session::record(&fleetbox, out)?;
    engine::record(root, &fleetbox, out)?;
    setup::record(&fleetbox, out)?;
    fault_test::record(&fleetbox, out)?;
    python::record(root, &checkout.source, &fleetbox, out)?;
    guests::record(root, &fleetbox, out)?;
    let wire = checkout.source.join("crates/fleetbox/src/control/samples");
    for file in files(&wire)? {
        write(&out.join("wire").join(&file), &read(&wire.join(&file))?)?;
    }
    checksums::record(out)?;
    StoredPrograms::find(&find_releases(root)?)?.remove_duplicates_from(out)?;
    std::fs::create_dir_all(&all)
        .and_then(|()| std::fs::rename(half.keep(), &dir))
        .map_err(Failure::io("make", &dir))?;
    print_line(&format!("commit {}", dir.display()))
}

fn check(root: &Path) -> Outcome<bool> {
    let target = std::env::current_exe().map_err(Failure::context("cannot find this program"))?;
    let target = target.ancestors().nth(2).unwrap_or(root);
    // These are the features of the lints, so no dependency is compiled again.
    let today =
        rustdoc::list(cargo(root).args(["doc", "--workspace", "--all-features", "--lib"]), target)?;
    let libraries = programs::libraries(root)?;
    let releases = find_releases(root)?;
    let stored_programs = StoredPrograms::find(&releases)?;
    let mut is_good = !releases.is_empty();
    let mut directories = Vec::new();
    for release in &releases {
        let name = release.file_name().unwrap_or_default();
        let dir = root.join("target/release-samples").join(name);
        stored_programs.assemble(release, &dir)?;
        let mut broken = checksums::find_problems(&dir)?;
        broken.extend(api::find_problems(&dir, &today)?);
        broken.extend(words::find_problems(&dir, root)?);
        broken.extend(programs::find_problems(&dir.join(programs::DIR), &libraries)?);
        is_good &= broken.is_empty();
        let said = if broken.is_empty() { vec!["ok".to_owned()] } else { broken };
        said.iter()
            .try_for_each(|line| print_line(&format!("release {}: {line}", name.display())))?;
        directories.push(dir);
    }
    let count = running::check(&directories, &libraries)?;
    print_line(&format!("{count} released programs pass on the fake backend"))?;
    Ok(is_good)
}

/// Returns the directory of each release's samples.
fn find_releases(root: &Path) -> Outcome<Vec<PathBuf>> {
    let all = root.join("releases");
    let mut releases = Vec::new();
    for file in files(&all)? {
        if file.ends_with(checksums::FILE)
            && let Some(name) = file.parent()
        {
            releases.push(all.join(name));
        }
    }
    Ok(releases)
}

/// The files below a directory, sorted and relative to it. A missing directory has none.
fn files(dir: &Path) -> Outcome<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in dir.read_dir().into_iter().flatten() {
        let entry = entry.map_err(Failure::io("list", dir))?;
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(files(&entry.path())?.into_iter().map(|file| name.join(file)));
        } else {
            found.push(name);
        }
    }
    found.sort();
    Ok(found)
}

fn lines(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| line + "\n").collect()
}

fn read(path: &Path) -> Outcome<String> {
    std::fs::read_to_string(path).map_err(Failure::io("read", path))
}

fn write(path: &Path, text: &str) -> Outcome<()> {
    let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    made.and_then(|()| std::fs::write(path, text)).map_err(Failure::io("write", path))
}
