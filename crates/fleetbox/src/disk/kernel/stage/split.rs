//! Owns finding the other packages of a kernel that is split into several.
//!
//! Since Linux 6.19, Debian's `linux-image-RELEASE` is empty. It depends on `linux-binary-RELEASE` (the kernel),
//! `linux-modules-RELEASE` and `linux-base-RELEASE` (the configuration and the list of built-in modules).

use std::path::{Path, PathBuf};

use crate::base::error::{Error, Result};
use crate::disk::kernel::package::{ControlFile, Dependency};

const BINARY: &str = "linux-binary-";
const MODULES: &str = "linux-modules-";
const BASE: &str = "linux-base-";

/// A package, and the other parts of its kernel.
#[derive(Default)]
pub(super) struct Packages {
    /// The package that the caller named comes last, so that its files win.
    pub found: Vec<Package>,
    /// The parts that are not in the same directory.
    pub missing: Vec<Dependency>,
}

pub(super) struct Package {
    pub path: PathBuf,
    control: ControlFile,
}

impl Packages {
    pub(super) fn with_siblings(path: &Path) -> Result<Self> {
        let named = Package { path: path.to_owned(), control: ControlFile::from_package(path)? };
        let mut packages = Self::default();
        for part in other_parts(&named.control) {
            match find_sibling(&named, &part)? {
                Some(package) => packages.found.push(package),
                None => packages.missing.push(part),
            }
        }
        packages.found.push(named);
        Ok(packages)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.found.iter().any(|package| package.control.name == name)
    }

    pub(super) fn lacks_binary(&self) -> bool {
        self.missing.iter().any(|part| part.name.starts_with(BINARY))
    }

    /// Whether the kernel is one of Debian's split ones, whose disk drivers are modules.
    pub(super) fn needs_modules_to_boot(&self) -> bool {
        self.found.iter().any(|package| package.control.name.starts_with(BINARY))
    }
}

/// Tells how to supply missing packages.
pub(super) fn download_hint(missing: &[Dependency]) -> String {
    let names: Vec<_> = missing.iter().map(Dependency::to_string).collect();
    format!(
        "put the kernel's other packages in the same directory: `apt-get download {}`",
        names.join(" ")
    )
}

fn other_parts(control: &ControlFile) -> Vec<Dependency> {
    let dependency = |prefix: &str| {
        // A name without a release, such as linux-base-amd64, belongs to a metapackage.
        let is_release = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit());
        control.depends.iter().find(|it| it.name.strip_prefix(prefix).is_some_and(is_release))
    };
    let mut parts: Vec<_> =
        [BASE, BINARY, MODULES].into_iter().filter_map(dependency).cloned().collect();
    // The binary package does not depend on its modules.
    if let Some(release) = control.name.strip_prefix(BINARY)
        && dependency(MODULES).is_none()
    {
        let name = format!("{MODULES}{}", release.trim_start_matches("unsigned-"));
        parts.push(Dependency { name, version: Some(control.version.clone()) });
    }
    parts
}

/// Looks among the files called `NAME_VERSION_ARCH.deb` or `NAME.deb`. The directory may hold several builds of one
/// release, so the control file decides.
fn find_sibling(named: &Package, wanted: &Dependency) -> Result<Option<Package>> {
    let dir = named.path.parent().unwrap_or(Path::new("/"));
    let unlisted = |e| Error::io("list", dir, e);
    let version = wanted.version.as_ref().unwrap_or(&named.control.version);
    let mut other_version = None;
    for entry in dir.read_dir().map_err(unlisted)? {
        let entry = entry.map_err(unlisted)?;
        let file_name = entry.file_name();
        let stem = file_name.to_str().and_then(|name| name.strip_suffix(".deb"));
        if stem.and_then(|stem| stem.split('_').next()) != Some(&wanted.name) {
            continue;
        }
        let control = ControlFile::from_package(&entry.path())?;
        if control.name != wanted.name || control.architecture != named.control.architecture {
            continue;
        }
        let package = Package { path: entry.path(), control };
        if package.control.version == *version {
            return Ok(Some(package));
        }
        other_version = Some(package);
    }
    Ok(other_version.filter(|_| wanted.version.is_none()))
}
