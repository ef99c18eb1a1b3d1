//! Finds the host directories that a program needs: its workspace, its build output and its toolchain.
//!
//! They are guessed from marker files such as `Cargo.lock` and `.git`. A wrong guess could expose a home directory or
//! hide the guest's system files, so every candidate must pass [`Places::is_project_like`].

use std::env;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// The root of a workspace contains one of these. So may its members, which is why the outermost match counts.
const WORKSPACE_MARKERS: [&str; 4] = ["Cargo.lock", "go.work", "go.mod", "meson-info"];
const REPOSITORY_MARKERS: [&str; 4] = [".git", ".hg", ".jj", ".svn"];
const MESON_INFO: &str = "meson-info/meson-info.json";
/// cargo writes this file at the top of its target directory.
const CARGO_TARGET_MARKER: &str = ".rustc_info.json";

/// A guest needs its own version of everything below these.
const SYSTEM_TREES: [&str; 22] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/usr/bin",
    "/usr/include",
    "/usr/lib",
    "/usr/lib32",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/local/bin",
    "/usr/local/lib",
    "/usr/local/sbin",
    "/usr/sbin",
    "/usr/share",
];
/// A guest needs its own version of these, but a project may be below them.
const SYSTEM_DIRS: [&str; 7] = ["/", "/home", "/tmp", "/usr", "/var", "/var/lib", "/var/tmp"];
/// These directories hold many unrelated projects, so they are never shared as a whole without being asked for.
const COLLECTIONS: [&str; 6] = ["/media", "/mnt", "/opt", "/srv", "/usr/local", "/usr/src"];
/// These hold the state of the running host or its users' data, so `--host-root` hides them.
const PRIVATE_DIRS: [&str; 8] =
    ["/dev", "/media", "/mnt", "/proc", "/run", "/sys", "/tmp", "/var/tmp"];
/// The user IDs of people, as opposed to services (login.defs(5)).
const REGULAR_UIDS: std::ops::RangeInclusive<u32> = 1000..=60_000;

/// The toolchains that are installed outside the system's directories. Cargo must come first, for [`secrets`].
const TOOLCHAINS: [Toolchain; 4] = [
    Toolchain { variable: "CARGO_HOME", default: Some(".cargo") },
    Toolchain { variable: "RUSTUP_HOME", default: Some(".rustup") },
    Toolchain { variable: "GOROOT", default: None },
    Toolchain { variable: "GOMODCACHE", default: Some("go/pkg/mod") },
];
/// cargo keeps registry tokens in these files of its home.
const CARGO_SECRETS: [&str; 2] = ["credentials", "credentials.toml"];

struct Toolchain {
    /// The environment variable that names the toolchain's directory.
    variable: &'static str,
    /// The directory if the variable is not set, relative to the home directory.
    default: Option<&'static str>,
}

impl Toolchain {
    /// The toolchain's canonical directory, if it exists.
    fn dir(&self) -> Option<PathBuf> {
        let dir = match env::var_os(self.variable) {
            Some(dir) => PathBuf::from(dir),
            None => env::home_dir()?.join(self.default?),
        };
        dir.canonicalize().ok()
    }
}

pub(crate) struct Places {
    /// The home directories of this host's users.
    homes: Vec<PathBuf>,
}

impl Places {
    pub(crate) fn of_this_host() -> Self {
        let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let mut candidates: Vec<PathBuf> =
            accounts.lines().filter_map(home_of_regular_user).collect();
        candidates.extend(env::home_dir());
        candidates.push("/root".into());
        candidates.push("/home".into());

        let homes = candidates.iter().filter_map(|home| home.canonicalize().ok());
        // Skip `/`, which a container may give its user as a home.
        Self { homes: homes.filter(|home| home.parent().is_some()).collect() }
    }

    /// Whether a directory is specific enough to share without being asked.
    fn is_project_like(&self, dir: &Path) -> bool {
        let is_collection = COLLECTIONS.iter().any(|collection| dir == Path::new(collection))
            || dir == env::temp_dir()
            || dir.parent() == Some(Path::new("/home"));
        let contains_a_home = self.homes.iter().any(|home| home.starts_with(dir));
        !is_system(dir) && !is_collection && !contains_a_home
    }

    /// The repository or workspace around `dir`, or else `dir` itself. Returns `None` if `dir` must not be shared.
    pub(crate) fn workspace_of(&self, dir: &Path) -> Option<PathBuf> {
        let dir = dir.canonicalize().ok()?;
        if !self.is_project_like(&dir) {
            return None;
        }
        // Take the outermost workspace, and then the innermost repository around that. In the other order, a vendored
        // repository inside the workspace would be shared without the rest.
        let workspace = self.marked_ancestors(&dir, &WORKSPACE_MARKERS).last().unwrap_or(&dir);
        let repository = self.marked_ancestors(workspace, &REPOSITORY_MARKERS).next();
        Some(repository.unwrap_or(workspace).to_owned())
    }

    /// The directory with everything that was built together with `program`: cargo's target directory, or else the
    /// workspace around the program.
    pub(crate) fn build_output_of(&self, program: &Path) -> Option<PathBuf> {
        let dir = program.parent()?.canonicalize().ok()?;
        let program = dir.join(program.file_name()?);
        // Without cargo's marker file, the program's place in cargo's directory layout shows the target directory.
        let marked_target = self.marked_ancestors(&dir, &[CARGO_TARGET_MARKER]).next();
        match marked_target.or(cargo_target_dir(&program)) {
            Some(target) if self.is_project_like(target) => Some(target.to_owned()),
            _ => self.workspace_of(&dir),
        }
    }

    /// meson runs tests in its build directory, which may be anywhere. Returns the workspace of that build's sources.
    pub(crate) fn meson_sources_of(&self, dir: &Path) -> Option<PathBuf> {
        let dir = dir.canonicalize().ok()?;
        let build = self.marked_ancestors(&dir, &[MESON_INFO]).next()?;
        let json = std::fs::read(build.join(MESON_INFO)).ok()?;
        let info: Value = serde_json::from_slice(&json).ok()?;
        self.workspace_of(info["directories"]["source"].as_str()?.as_ref())
    }

    /// The directories of a search path, such as `LD_LIBRARY_PATH`, that are the user's rather than the system's.
    pub(crate) fn own_dirs_in(&self, variable: &str) -> Vec<PathBuf> {
        let value = env::var_os(variable).unwrap_or_default();
        let dirs = env::split_paths(&value).filter_map(|dir| dir.canonicalize().ok());
        dirs.filter(|dir| self.is_project_like(dir)).collect()
    }

    /// The directories that stay hidden from a guest that sees the host's root.
    pub(crate) fn private_dirs(&self) -> impl Iterator<Item = PathBuf> {
        PRIVATE_DIRS.map(PathBuf::from).into_iter().chain(self.homes.clone())
    }

    /// The user's toolchains and `PATH` directories, which `--host-root` shows even inside a hidden home directory.
    pub(crate) fn toolchains(&self) -> Vec<PathBuf> {
        let named = TOOLCHAINS.iter().filter_map(Toolchain::dir).chain(go_root_in_path());
        named.filter(|dir| self.is_project_like(dir)).chain(self.own_dirs_in("PATH")).collect()
    }

    /// Walks up from `dir` while the directories may be shared, and yields the ones that contain one of the markers.
    fn marked_ancestors<'a>(
        &'a self,
        dir: &'a Path,
        markers: &'a [&str],
    ) -> impl Iterator<Item = &'a Path> {
        let candidates = dir.ancestors().take_while(|dir| self.is_project_like(dir));
        candidates.filter(|dir| markers.iter().any(|marker| dir.join(marker).exists()))
    }
}

/// `GOROOT` is usually not set, because `go` finds its root from its own path, `ROOT/bin/go`.
fn go_root_in_path() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let go = env::split_paths(&path).find_map(|dir| dir.join("go").canonicalize().ok())?;
    let root = go.parent()?.parent()?;
    root.join("pkg/tool").is_dir().then(|| root.to_owned())
}

/// Whether the guest would break if the host's version of this path replaced its own.
pub(crate) fn is_system(path: &Path) -> bool {
    SYSTEM_TREES.iter().any(|tree| path.starts_with(tree))
        || SYSTEM_DIRS.iter().any(|dir| path == Path::new(dir))
}

/// The target directory that contains a test binary, if cargo or nextest has started this process.
pub(crate) fn cargo_target_dir(program: &Path) -> Option<&Path> {
    // Only trust the layout under cargo, because other projects also have directories named `deps` or `out`.
    env::var_os("CARGO_MANIFEST_DIR")?;
    target_dir_by_layout(program)
}

/// cargo puts test binaries in `TARGET/PROFILE/build/PACKAGE/HASH/out`. Older versions use `TARGET/PROFILE/deps`.
fn target_dir_by_layout(program: &Path) -> Option<&Path> {
    let dir = program.parent()?;
    let below_profile = match dir.file_name()?.to_str()? {
        "out" => dir.ancestors().nth(3).filter(|build| build.ends_with("build"))?,
        "deps" => dir,
        _ => return None,
    };
    below_profile.parent()?.parent()
}

/// The toolchains that are installed on this host: the variable that names each one, and its directory.
pub(crate) fn toolchain_variables() -> impl Iterator<Item = (&'static str, PathBuf)> {
    TOOLCHAINS.iter().filter_map(|toolchain| Some((toolchain.variable, toolchain.dir()?)))
}

/// The files that stay hidden even inside a shared directory.
pub(crate) fn secrets() -> Vec<PathBuf> {
    // The state directory holds the key that logs in to every VM, and the memory of other VMs.
    let state_dir = fleetbox::__private::state_dir().and_then(|dir| dir.canonicalize().ok());
    let mut secrets = Vec::new();
    if let Some(cargo_home) = TOOLCHAINS[0].dir() {
        secrets.extend(CARGO_SECRETS.map(|name| cargo_home.join(name)));
    }
    secrets.extend(state_dir);
    secrets
}

/// Returns the home directory in a line of passwd(5), unless the account belongs to a service.
fn home_of_regular_user(line: &str) -> Option<PathBuf> {
    let fields: Vec<_> = line.split(':').collect();
    let [_name, _password, uid, _gid, _comment, home, ..] = fields[..] else { return None };
    let uid: u32 = uid.parse().ok()?;
    REGULAR_UIDS.contains(&uid).then(|| PathBuf::from(home))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A home directory that contains these files.
    fn home_with(files: &[&str]) -> (tempfile::TempDir, Places) {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().canonicalize().unwrap();
        for file in files.iter().map(|file| home.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        (dir, Places { homes: vec![home] })
    }

    #[test]
    fn a_workspace_is_the_repository_around_the_outermost_manifest() {
        let (_dir, places) = home_with(&[
            "repo/.git",
            "repo/rust/Cargo.lock",
            "repo/rust/vendored/.git",
            "repo/rust/vendored/Cargo.lock",
            "plain/go.mod",
            "plain/pkg/a.go",
            "loose/scripts/run",
        ]);
        let home = &places.homes[0];
        let workspace = |dir: &str| places.workspace_of(&home.join(dir)).unwrap();
        assert_eq!(workspace("repo/rust/vendored"), home.join("repo"));
        assert_eq!(workspace("plain/pkg"), home.join("plain"));
        assert_eq!(workspace("loose/scripts"), home.join("loose/scripts"));
    }

    #[test]
    fn a_home_is_never_a_workspace_even_if_it_is_a_repository() {
        let (_dir, places) = home_with(&[".git", "Cargo.lock", "work/test", "x/deps/test"]);
        let home = &places.homes[0];
        assert_eq!(places.workspace_of(&home.join("work")), Some(home.join("work")));
        assert_eq!(places.build_output_of(&home.join("x/deps/test")), Some(home.join("x/deps")));
        for dir in [home, home.parent().unwrap(), Path::new("/"), Path::new("/usr/bin")] {
            assert_eq!(places.workspace_of(dir), None, "{dir:?}");
        }
    }

    #[test]
    fn a_directory_named_deps_does_not_expose_other_projects() {
        let program = "src/project/deps/zlib/test";
        let (_dir, places) = home_with(&["src/project/.git", program]);
        let home = &places.homes[0];
        assert_eq!(places.build_output_of(&home.join(program)), Some(home.join("src/project")));
    }

    #[test]
    fn both_of_cargos_layouts_lead_to_the_target_directory() {
        for program in ["/t/debug/build/app/36e2/out/it-36e2", "/t/debug/deps/it-36e2"] {
            assert_eq!(target_dir_by_layout(program.as_ref()), Some("/t".as_ref()), "{program}");
        }
        assert_eq!(target_dir_by_layout("/home/me/src/app/x/out/it".as_ref()), None);
    }

    #[test]
    fn the_build_output_is_cargos_whole_target_directory() {
        let program = "out/x86_64-unknown-linux-gnu/debug/deps/it";
        let (_dir, places) = home_with(&["out/.rustc_info.json", program]);
        let home = &places.homes[0];
        assert_eq!(places.build_output_of(&home.join(program)), Some(home.join("out")));
    }
}
