//! Finds the other packages of a kernel that is split into several, so that the caller only has to name one.
//!
//! Since Linux 6.19, Debian's `linux-image-RELEASE` is empty. It depends on `linux-binary-RELEASE` (the kernel),
//! `linux-modules-RELEASE` and `linux-base-RELEASE` (the configuration and the list of built-in modules). These
//! *siblings* are looked for in the directory of the named package. Nothing is downloaded.

use std::path::{Path, PathBuf};

use crate::base::error::{Error, Result};
use crate::disk::kernel::package::{ControlFile, Dependency};

const BINARY: &str = "linux-binary-";
const MODULES: &str = "linux-modules-";
const BASE: &str = "linux-base-";

/// A package and its siblings.
#[derive(Default)]
pub(super) struct Packages {
    /// The package that the caller named comes last, so that its files win.
    pub found: Vec<Package>,
    /// The siblings that are not in the same directory.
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
        for sibling in expected_siblings(&named.control) {
            match find_sibling(&named, &sibling)? {
                Some(package) => packages.found.push(package),
                None => packages.missing.push(sibling),
            }
        }
        packages.found.push(named);
        Ok(packages)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.found.iter().any(|package| package.control.name == name)
    }

    /// Whether the package with the kernel itself is missing.
    pub(super) fn lacks_binary(&self) -> bool {
        self.missing.iter().any(|sibling| sibling.name.starts_with(BINARY))
    }

    /// Whether the kernel is one of Debian's split ones, whose disk drivers are modules.
    pub(super) fn needs_modules_to_boot(&self) -> bool {
        self.found.iter().any(|package| package.control.name.starts_with(BINARY))
    }
}

/// A hint that tells the user how to get the missing packages.
pub(super) fn download_hint(missing: &[Dependency]) -> String {
    let names: Vec<_> = missing.iter().map(Dependency::to_string).collect();
    format!(
        "put the kernel's other packages in the same directory: `apt-get download {}`",
        names.join(" ")
    )
}

/// The siblings that a package needs, according to its control file.
fn expected_siblings(control: &ControlFile) -> Vec<Dependency> {
    let mut siblings = Vec::new();
    for prefix in [BASE, BINARY, MODULES] {
        siblings.extend(find_dependency(control, prefix).cloned());
    }

    // The binary package does not depend on its modules, so derive their package's name from its own.
    if let Some(release) = control.name.strip_prefix(BINARY)
        && find_dependency(control, MODULES).is_none()
    {
        let name = format!("{MODULES}{}", release.trim_start_matches("unsigned-"));
        siblings.push(Dependency { name, version: Some(control.version.clone()) });
    }
    siblings
}

/// Finds the dependency whose name is `prefix` followed by a release. A name without a release, such as
/// `linux-base-amd64`, belongs to a metapackage.
fn find_dependency<'a>(control: &'a ControlFile, prefix: &str) -> Option<&'a Dependency> {
    control.depends.iter().find(|dependency| {
        let suffix = dependency.name.strip_prefix(prefix).unwrap_or_default();
        suffix.starts_with(|c: char| c.is_ascii_digit())
    })
}

/// Looks for the package `wanted` in the directory of `named`.
///
/// The candidates are the files called `NAME_VERSION_ARCH.deb` or `NAME.deb`. The directory may hold several builds of
/// one release, whose modules must not be mixed, so each candidate's control file decides.
fn find_sibling(named: &Package, wanted: &Dependency) -> Result<Option<Package>> {
    let dir = named.path.parent().unwrap_or(Path::new("/"));
    let list_failed = |e| Error::io("list", dir, e);
    // The packages of one kernel build share a version, so by default prefer the version of the named package.
    let preferred_version = wanted.version.as_ref().unwrap_or(&named.control.version);

    let mut fallback = None;
    for entry in dir.read_dir().map_err(list_failed)? {
        let entry = entry.map_err(list_failed)?;
        let file_name = entry.file_name();
        if file_name.to_str().and_then(package_name) != Some(wanted.name.as_str()) {
            continue;
        }
        let control = ControlFile::from_package(&entry.path())?;
        if control.name != wanted.name || control.architecture != named.control.architecture {
            continue;
        }

        let package = Package { path: entry.path(), control };
        if package.control.version == *preferred_version {
            return Ok(Some(package));
        }
        // Another version will only do if the dependency does not ask for an exact one.
        if wanted.version.is_none() {
            fallback = Some(package);
        }
    }
    Ok(fallback)
}

/// The `NAME` in `NAME_VERSION_ARCH.deb` or `NAME.deb`.
fn package_name(file_name: &str) -> Option<&str> {
    file_name.strip_suffix(".deb")?.split('_').next()
}
