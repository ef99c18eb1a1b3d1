//! Owns measuring what the library costs a user who adds it to an empty crate: more crates, and the time of the first
//! build.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use super::report::{Bound, Row};

use super::context::BenchContext;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The crate is inside another workspace's directory. Its own `[workspace]` keeps it from being a member of that one.
const MANIFEST: &str =
    "[package]\nname = \"first\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n[workspace]\n";

/// The crate with which the library is compared as a dependency for tests.
const PEER: &str = "testcontainers@0.28";
/// This crate boots machines for tests, too.
const OTHER: &str = "qlean";

pub(super) fn crates(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let drawn = |name: &str, dependency: &Dependency| {
        let user = UserCrate::new(stage, name, dependency)?;
        Ok::<_, Failure>((f64::from(user.packages()?), user.locked()?))
    };
    let (ours, ours_locked) = drawn("count-ours", &Dependency::Ours)?;
    let (peer, peer_locked) = drawn("count-peer", &Dependency::Published(PEER))?;
    let (other, other_locked) = drawn("count-other", &Dependency::Published(OTHER))?;
    let note = format!(
        "packages by name and version in an empty crate's tests, the library's own included; peer: {PEER}; \
         {OTHER} draws {other}; locked for all systems: {ours_locked}, {peer_locked}, {other_locked}"
    );
    let bound = Bound::TimesAsLong(1.0);
    Ok(vec![Row::new("crates", (ours, Some(peer)), "crates", bound, 1, note)])
}

/// Measures building the tests of a new crate with only this dependency, after everything is downloaded.
pub(super) fn build(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let first = |name: &str, dependency: &Dependency| {
        let new = UserCrate::new(stage, name, dependency)?;
        let before_s = children_cpu_s()?;
        new.run(&["build", "--quiet", "--tests"])?;
        Ok::<_, Failure>(children_cpu_s()? - before_s)
    };
    let ours = first("build-ours", &Dependency::Ours)?;
    let peer = first("build-peer", &Dependency::Published(PEER))?;
    let note = format!("CPU time; debug, from nothing, of an empty crate; peer: {PEER}");
    let bound = Bound::TimesAsLong(1.1);
    Ok(vec![Row::new("test-build", (ours, Some(peer)), "s", bound, 1, note)])
}

/// A dependency that is compared.
enum Dependency {
    /// The library of this workspace.
    Ours,
    /// A published crate, in the form for `cargo add`.
    Published(&'static str),
}

/// A crate in a temporary directory, with all its dependencies downloaded.
struct UserCrate {
    dir: PathBuf,
}

impl UserCrate {
    fn new(stage: &BenchContext, name: &str, dependency: &Dependency) -> Outcome<Self> {
        let new = Self { dir: stage.file(name) };
        new.write("Cargo.toml", MANIFEST)?;
        new.write("src/lib.rs", "")?;
        let library = stage.root.join("crates/fleetbox");
        match dependency {
            Dependency::Ours => {
                new.run(&["add", "--quiet", "--dev", "--path", &library.to_string_lossy()])?;
            }
            Dependency::Published(name) => {
                new.run(&["add", "--quiet", "--dev", name])?;
            }
        }
        new.run(&["fetch", "--quiet"])?;
        Ok(new)
    }

    /// The number of packages, by name and version, that are built for the crate on this host.
    fn packages(&self) -> Outcome<u32> {
        let tree = self.run(&["tree", "--prefix", "none", "--no-dedupe"])?;
        Ok(count_packages(&tree))
    }

    /// The number of packages in its `Cargo.lock`, for all systems.
    fn locked(&self) -> Outcome<u32> {
        let path = self.dir.join("Cargo.lock");
        let lock = std::fs::read_to_string(&path).map_err(Failure::io("read", &path))?;
        let all = lock.lines().filter(|line| *line == "[[package]]").count();
        // The crate itself is one of them.
        Ok(u32::try_from(all).unwrap_or(u32::MAX).saturating_sub(1))
    }

    fn write(&self, name: &str, text: &str) -> Outcome<()> {
        let path = self.dir.join(name);
        let dir = path.parent().unwrap_or(&self.dir);
        std::fs::create_dir_all(dir).map_err(Failure::io("make", dir))?;
        std::fs::write(&path, text).map_err(Failure::io("write", &path))
    }

    fn run(&self, words: &[&str]) -> Outcome<String> {
        let output = process::run(&mut self.cargo(words))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn cargo(&self, words: &[&str]) -> Command {
        let mut cargo = process::cargo(&self.dir);
        // cargo builds crates from a registry without incremental compilation; this does the same for the local
        // library.
        cargo.env("CARGO_INCREMENTAL", "0").args(words);
        cargo
    }
}

/// Counts the packages in the output of `cargo tree`, without the user's own crate and the headings.
fn count_packages(tree: &str) -> u32 {
    let packages: BTreeSet<(&str, &str)> = tree
        .lines()
        .filter(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once(' '))
        .map(|(name, rest)| (name, rest.split(' ').next().unwrap_or(rest)))
        .filter(|(name, _)| *name != "first")
        .collect();
    u32::try_from(packages.len()).unwrap_or(u32::MAX)
}

/// The CPU time of the children that have ended (`proc_pid_stat(5)`: cutime and cstime).
fn children_cpu_s() -> Outcome<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")
        .map_err(Failure::context("cannot read /proc/self/stat"))?;
    Ok(stat.split(' ').skip(15).take(2).flat_map(str::parse::<f64>).sum::<f64>() / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_count_repetitions_and_the_users_own_do_not() {
        let tree = "first v0.1.0 (/x)\n[dev-dependencies]\nsyn v2.0.1\nsyn v2.0.1\nsyn v1.0.9\n\
                    fleetbox-macros v0.1.0 (proc-macro) (/x)\n\nctor v1.0.0 (proc-macro)\n";
        assert_eq!(count_packages(tree), 4);
    }
}
