//! Measures what fleetbox adds to a user's build, against testcontainers: the number of crates, and the CPU time of the
//! first build. Each library becomes the only dev-dependency of a new, empty crate.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::context::BenchContext;
use super::report::{Bound, Row};
use super::sample::Figures;
use crate::failure::Outcome;
use crate::{fs, process};

/// The crate lies below this workspace's directory. Its own `[workspace]` keeps cargo from treating it as a member.
const MANIFEST: &str =
    "[package]\nname = \"first\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n[workspace]\n";
/// The name in [`MANIFEST`].
const USER_CRATE_NAME: &str = "first";

const PEER: &str = "testcontainers@0.28";
/// Another crate that boots VMs for tests. Its counts only appear in the note.
const SECOND_PEER: &str = "qlean";

pub(super) fn crate_count(context: &BenchContext) -> Outcome<Vec<Row>> {
    let ours = UserCrate::new(context, "count-ours", Dependency::Fleetbox)?.package_counts()?;
    let peer = UserCrate::new(context, "count-peer", Dependency::Published(PEER))?;
    let peer = peer.package_counts()?;
    let second = UserCrate::new(context, "count-other", Dependency::Published(SECOND_PEER))?;
    let second = second.package_counts()?;

    let note = format!(
        "packages by name and version in an empty crate's tests, the library's own included; peer: {PEER}; \
         {SECOND_PEER} needs {}; locked for all systems: {}, {}, {}",
        second.built, ours.locked, peer.locked, second.locked
    );
    let figures = Figures::pair(ours.built.into(), peer.built.into());
    Ok(vec![Row::new("crates", figures, "crates", Bound::TimesAsLong(1.0), 1, note)])
}

pub(super) fn first_build(context: &BenchContext) -> Outcome<Vec<Row>> {
    let ours_s = UserCrate::new(context, "build-ours", Dependency::Fleetbox)?.build_cpu_s()?;
    let peer_s =
        UserCrate::new(context, "build-peer", Dependency::Published(PEER))?.build_cpu_s()?;

    let note = format!("CPU time of the first debug build of an empty crate's tests; peer: {PEER}");
    let figures = Figures::pair(ours_s, peer_s);
    Ok(vec![Row::new("test-build", figures, "s", Bound::TimesAsLong(1.1), 1, note)])
}

#[derive(Clone, Copy)]
enum Dependency {
    /// The library in this workspace.
    Fleetbox,
    /// A crate from the registry, as an argument of `cargo add`.
    Published(&'static str),
}

/// How many packages a crate depends on. Two versions of one package count as two.
struct PackageCounts {
    /// The packages that are built on this host.
    built: u32,
    /// The packages in `Cargo.lock`, which covers all operating systems.
    locked: usize,
}

/// An empty crate in a temporary directory, with all of its dependencies downloaded.
struct UserCrate {
    dir: PathBuf,
}

impl UserCrate {
    fn new(context: &BenchContext, dir_name: &str, dependency: Dependency) -> Outcome<Self> {
        let user_crate = Self { dir: context.temp_path(dir_name) };
        fs::write(&user_crate.dir.join("Cargo.toml"), MANIFEST)?;
        fs::write(&user_crate.dir.join("src/lib.rs"), "")?;
        match dependency {
            Dependency::Fleetbox => {
                let library = context.root.join("crates/fleetbox");
                user_crate.cargo(&[
                    "add",
                    "--quiet",
                    "--dev",
                    "--path",
                    &library.to_string_lossy(),
                ])?;
            }
            Dependency::Published(name) => {
                user_crate.cargo(&["add", "--quiet", "--dev", name])?;
            }
        }
        user_crate.cargo(&["fetch", "--quiet"])?;
        Ok(user_crate)
    }

    fn package_counts(&self) -> Outcome<PackageCounts> {
        let tree = self.cargo(&["tree", "--prefix", "none", "--no-dedupe"])?;
        let lock_file = fs::read_text(&self.dir.join("Cargo.lock"))?;
        let entries = lock_file.lines().filter(|line| *line == "[[package]]").count();
        // One of the entries is the crate itself.
        Ok(PackageCounts { built: count_packages(&tree), locked: entries.saturating_sub(1) })
    }

    /// Builds the crate's tests, and returns the CPU time in seconds.
    fn build_cpu_s(&self) -> Outcome<f64> {
        let before_s = children_cpu_s()?;
        self.cargo(&["build", "--quiet", "--tests"])?;
        Ok(children_cpu_s()? - before_s)
    }

    /// Runs cargo in the crate, and returns its output.
    fn cargo(&self, arguments: &[&str]) -> Outcome<String> {
        let mut cargo = process::cargo(&self.dir);
        // cargo never compiles a crate from a registry incrementally. This makes it treat the local fleetbox the same
        // way.
        cargo.env("CARGO_INCREMENTAL", "0");
        process::stdout(cargo.args(arguments))
    }
}

/// Counts the distinct dependencies in the output of `cargo tree`, whose lines begin with a name and a version.
fn count_packages(tree: &str) -> u32 {
    let mut packages = BTreeSet::new();
    for line in tree.lines() {
        let is_heading = line.starts_with('[');
        let mut words = line.split(' ');
        if !is_heading
            && let Some(name) = words.next()
            && let Some(version) = words.next()
            && name != USER_CRATE_NAME
        {
            packages.insert((name, version));
        }
    }
    u32::try_from(packages.len()).unwrap_or(u32::MAX)
}

/// Returns the CPU seconds of all child processes that have ended.
fn children_cpu_s() -> Outcome<f64> {
    // proc_pid_stat(5): cutime and cstime are the 16th and 17th fields, in clock ticks.
    const CUTIME_INDEX: usize = 15;
    const TICKS_PER_SECOND: f64 = 100.0;

    let stat = fs::read_text(Path::new("/proc/self/stat"))?;
    let user_and_system = stat.split(' ').skip(CUTIME_INDEX).take(2);
    let ticks: f64 = user_and_system.flat_map(str::parse::<f64>).sum();
    Ok(ticks / TICKS_PER_SECOND)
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
