//! Lists the host files that a guest should see, and encodes that list for the guest's `guest/share/plan.py`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use fleetbox::__private::new_error;
use fleetbox::{ErrorKind, Fixture, Result, VmInfo};

use super::places::{self, Places};
use super::scope::Scope;
use crate::args::start::HostFiles;

/// The host's C library. The guest uses it if its own is too old for the program.
#[derive(Debug)]
pub(crate) struct HostGlibc {
    /// The oldest glibc version that the program can run with.
    pub version: String,
    /// The paths by which the host's loader finds the library's parts.
    pub files: Vec<PathBuf>,
    /// The dynamic loader, by the path that is compiled into programs.
    pub loader: PathBuf,
}

/// A symbolic link to create in the guest, for a shared path that the user has named through a link.
#[derive(Debug)]
struct Link {
    path: PathBuf,
    target: PathBuf,
}

#[derive(Debug, Default)]
pub(crate) struct SharePlan {
    /// Everything that the file server lets the guest read.
    pub scope: Scope,
    /// The paths that the guest mounts at their host paths, sorted, and none inside another. The rest of the scope,
    /// such as the C library, is only used by fleetbox's own mounts.
    mounted: Vec<PathBuf>,
    links: Vec<Link>,
    /// The host path of the program to run.
    pub program: Option<PathBuf>,
    /// Directories to create in the guest.
    pub directories: Vec<PathBuf>,
    /// A shared directory that starts empty, on the guest's own file system.
    pub scratch: Option<PathBuf>,
    pub(super) glibc: Option<HostGlibc>,
}

impl SharePlan {
    /// Shares the working directory's workspace, and what the options ask for.
    pub(crate) fn new(options: &HostFiles, places: &Places) -> Result<Self> {
        let mut plan = Self::default();
        plan.scope.hidden = places::secrets();
        plan.add_all(places.workspace_of(Path::new(".")));
        plan.add_all(places.meson_sources_of(Path::new(".")));
        for path in &options.share {
            let real = checked_for_sharing(path)?;
            let given = std::path::absolute(path)?;
            plan.add(real.clone());
            // The user's spelling of the path should work in the guest too, even if it leads through an unshared link.
            if !plan.scope.resolves_in_guest(&given) {
                plan.links.push(Link { path: given, target: real });
            }
        }
        if options.host_root {
            plan.scope.has_host_root = true;
            plan.scope.hidden.extend(places.private_dirs());
            plan.add_all(places.toolchains());
        }
        Ok(plan)
    }

    /// Shares a file or directory. `path` must be canonical.
    pub(crate) fn add(&mut self, path: PathBuf) {
        self.scope.shared.push(path.clone());
        self.mounted.push(path);
        // A path inside a mounted directory needs no mount of its own. Sorting puts it right after that directory.
        self.mounted.sort();
        self.mounted.dedup_by(|later, earlier| later.starts_with(earlier));
    }

    pub(crate) fn add_all(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        for path in paths {
            self.add(path);
        }
    }

    /// The shared directory that contains this path, if any.
    pub(crate) fn mount_of(&self, path: &Path) -> Option<&Path> {
        self.mounted.iter().map(PathBuf::as_path).find(|mounted| path.starts_with(mounted))
    }

    /// Lets the guest read the host's C library. The guest decides whether it needs it.
    pub(crate) fn offer_glibc(&mut self, glibc: HostGlibc) {
        let files = glibc.files.iter().chain([&glibc.loader]);
        self.scope.shared.extend(files.filter_map(|file| file.canonicalize().ok()));
        self.glibc = Some(glibc);
    }

    /// Encodes the plan as a line with the length in bytes, followed by `key=value` fields that each end in a NUL byte.
    /// A key is repeated for each item of a list. The length is needed because FUSE replies follow on the same stream.
    pub(super) fn encode(&self, vm: &VmInfo) -> Vec<u8> {
        let mut fields = Vec::new();
        let mut add = |key: &str, value: &dyn AsRef<OsStr>| {
            let value = value.as_ref().as_encoded_bytes();
            fields.extend([key.as_bytes(), b"=", value, b"\0"].concat());
        };
        add("login", &vm.user);
        if self.scope.has_host_root {
            add("host-root", &"");
        }
        // The guest mounts nothing at or below these paths, so that the user's own mounts stay visible.
        for point in user_mounts(vm) {
            add("user-mount", &point);
        }
        for (key, paths) in [
            ("program", self.program.as_slice()),
            ("shared", &self.mounted),
            ("directory", &self.directories),
            ("scratch", self.scratch.as_slice()),
        ] {
            for path in paths {
                add(key, path);
            }
        }
        for link in &self.links {
            add("link-path", &link.path);
            add("link-target", &link.target);
        }
        if let Some(glibc) = &self.glibc {
            add("glibc-version", &glibc.version);
            let mut named_files: Vec<(&OsStr, &PathBuf)> = Vec::new();
            for file in &glibc.files {
                if let Some(name) = file.file_name() {
                    named_files.push((name, file));
                }
            }
            // The guest mounts each host file over its own file of that name. It keeps its libraries in a directory of
            // its own, so they are named by file name. The loader must be at the same path as on the host.
            named_files.push((glibc.loader.as_os_str(), &glibc.loader));
            for (name, file) in named_files {
                if let Ok(file) = file.canonicalize() {
                    add("glibc-name", &name);
                    add("glibc-file", &file);
                }
            }
        }
        [format!("{}\n", fields.len()).into_bytes(), fields].concat()
    }
}

/// The guest paths of the VM's fixtures and live mounts.
pub(crate) fn user_mounts(vm: &VmInfo) -> impl Iterator<Item = &Path> {
    let live = vm.mounts.iter().map(|mount| mount.guest.as_str());
    live.chain(vm.fixtures.iter().map(Fixture::guest)).map(Path::new)
}

/// Checks the value of a `--share` option, and returns its canonical path.
fn checked_for_sharing(path: &Path) -> Result<PathBuf> {
    let refuse = |reason: &str, hint| {
        let message = format!("cannot share {}: {reason}", path.display());
        new_error(ErrorKind::InvalidPath, message, Some(hint))
    };
    let real = path
        .canonicalize()
        .map_err(|e| refuse(&e.to_string(), "give --share a file or directory of this host"))?;
    if places::is_system(&real) {
        let hint =
            "to run the host's programs, use --host-root; to mount it elsewhere, use --fixture";
        return Err(refuse("it would hide a system path of the guest", hint));
    }
    Ok(real)
}
