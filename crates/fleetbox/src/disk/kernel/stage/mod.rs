//! *Stages* a caller's kernel and modules: brings them from whatever form the caller has into the one that a VM needs.
//!
//! The kernel may be a file, a build tree or a Debian package. The modules may come with it, or from another package, a
//! directory or a single `.ko` file. The result is always one kernel file and one indexed module directory. The guest
//! gets that directory on a read-only *modules drive*, as `/lib/modules/RELEASE`.
//!
//! 1. `split` finds the other packages of a kernel that is split into several.
//! 2. `module_set` lists the modules of each source.
//! 3. `builds` identifies their builds, so that the health check can tell whether the guest runs them.
//! 4. `merge` combines the sets into one directory.
//! 5. `image` reconciles the result with the image's own modules. It runs later, on the host that has the image.
//!
//! `cache` keeps whatever these steps produce until its source changes.

mod builds;
pub(super) mod cache;
mod image;
mod merge;
mod module_set;
mod split;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(crate) use self::cache::remove_unused;
use self::module_set::{BUILT_IN, ModuleSet, SetKind};
use self::split::Packages;
use super::initramfs::ImageOverride;
use super::modules::{self, EarlyModules};
use super::package::Dependency;
use super::{given, package};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::model::given_code::GivenCode;
use crate::model::kernel::{MODULES, is_package};
use crate::model::request::SentFiles;
use crate::model::spec::{Arch, VmSpec};
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::user;

/// As a release, this selects the whole `lib/modules` of a directory rather than one release below it.
const ANY_RELEASE: &str = "";

/// The result of staging. The default value means that the caller supplies neither a kernel nor modules.
#[derive(Clone, Default)]
pub(crate) struct StagedKernel {
    /// The kernel file.
    pub file: Option<PathBuf>,
    /// The directory to put on the modules drive.
    pub modules: Option<PathBuf>,
    /// The modules for the generated initramfs. `None` if the caller supplies no modules, or an initrd of its own.
    pub early: Option<EarlyModules>,
    /// Names the missing packages of a kernel that can boot without them.
    pub warning: Option<String>,
    /// The builds that the health check expects to find in the guest.
    pub code: Option<GivenCode>,
    /// The modules that the caller adds to the kernel's own, by file name.
    pub added: BTreeMap<String, PathBuf>,
    /// Mounts that hide the image's builds of the caller's modules.
    pub overrides: Vec<ImageOverride>,
}

impl StagedKernel {
    /// Stages the kernel and modules in `spec`. Refuses a source without a kernel, modules for another release, and a
    /// kernel that lacks a required driver.
    pub(crate) fn of(paths: &Paths, spec: &VmSpec, cancel: &Cancel) -> Result<Self> {
        let Some(source) = spec.kernel.file.as_ref().or(spec.modules()) else {
            return Ok(Self::default());
        };
        make_private_dir(&paths.modules())?;
        // Under sudo, staging runs with the invoking user's rights, but root has just created the cache directory.
        // Dropping the result of `open` hands root's files in the state directory over to that user.
        drop(paths.open()?);
        user::as_invoking(|| match spec.kernel.file {
            Some(_) => stage(paths, spec, source, cancel),
            None => stage_without_kernel(paths, source, cancel),
        })?
    }

    /// Reconstructs what a caller on another host has staged and uploaded.
    pub(crate) fn sent(paths: &Paths, sent: &SentFiles) -> Self {
        let blobs = paths.blobs();
        let early = sent.early.as_ref().and_then(|blob| optional::read_json(&blobs.join(&blob.0)));
        let code = sent.code.as_ref().and_then(|blob| optional::read_json(&blobs.join(&blob.0)));
        // These names later become part of a path, so they must be plain file names.
        let modules = sent.modules.iter().filter(|(file, _)| !file.contains('/'));
        Self {
            early,
            code: code.map(|code| GivenCode { was_uploaded: true, ..code }),
            added: modules.map(|(file, blob)| (file.clone(), blobs.join(&blob.0))).collect(),
            ..Self::default()
        }
    }

    /// Returns a copy of `spec` that refers to the staged files instead of the caller's.
    pub(crate) fn applied_to(&self, spec: &VmSpec) -> VmSpec {
        let mut spec = spec.clone();
        if let Some(file) = &self.file {
            spec.kernel.file = Some(file.clone());
        }
        if let Some(dir) = &self.modules
            && let Some(drive) = spec.fixtures.iter_mut().find(|fixture| fixture.guest == MODULES)
        {
            drive.host.clone_from(dir);
        }
        spec
    }
}

/// Stages the kernel in `source`, and the modules that go with it.
fn stage(paths: &Paths, spec: &VmSpec, source: &Path, cancel: &Cancel) -> Result<StagedKernel> {
    let packages = packages_of(source)?;
    let file = find_kernel(paths, source, &packages, spec.arch, cancel)?;
    let kernel = builds::identify_kernel(paths, source, &file)?;
    let release = kernel.release.clone();
    let mut code = GivenCode { kernel: Some(kernel), ..GivenCode::default() };
    // For a package or a tree with modules, `spec.modules()` is that same path, unless the caller names another. So
    // `None` means that there are no modules at all.
    let Some(modules_source) = spec.modules() else {
        return Ok(StagedKernel { file: Some(file), code: Some(code), ..StagedKernel::default() });
    };

    let sources = ModuleSetSources {
        paths,
        kernel_source: source,
        modules_source,
        kernel_packages: &packages,
        release: &release,
        cancel,
    };
    let mut missing_packages = packages.missing.clone();
    // A *set* is the modules of one package, directory or file. `sets` come with the kernel, and `added_sets` from the
    // caller's separate path. Take the configuration now, because the kernel's sets may be discarded below.
    let mut sets = sources.kernel_sets()?;
    let mut added_sets = sources.added_sets(&mut missing_packages)?;
    let config = first_config(sets.iter().chain(&added_sets))?;

    // If the caller's modules are a kernel's complete set, they replace the kernel's own instead of adding to them.
    // Then no other package is needed either.
    if added_sets.iter().any(ModuleSet::is_complete) {
        sets = std::mem::take(&mut added_sets);
        missing_packages.clear();
    }
    // `added` lists single files, which are uploaded to a remote host and mounted over the image's builds. It leaves
    // out packages: their modules belong to the kernel, even if named separately, and there can be thousands.
    let added = files_by_name(added_sets.iter().filter(|set| set.kind != SetKind::Package));
    let first_added = sets.len();
    sets.append(&mut added_sets);

    // Check that the modules were built for this kernel. One module of each set serves as a sample.
    for set in &sets {
        if let Some(module) = set.first_module() {
            given::check_module(&set.source, &module, &release)?;
        }
    }
    code.modules = builds::identify_modules(paths, &sets, first_added, cancel)?;
    let dir = merge::merge_sets(paths, &sets, config.as_deref(), cancel)?;

    // Missing packages only get a warning if the kernel can boot without them. If not, they are the likely cause.
    let mut early = early_modules(spec, &dir, &packages);
    let mut warning = None;
    if !missing_packages.is_empty() {
        let hint = split::download_hint(&missing_packages);
        warning = Some(format!("some of the guest kernel's files are missing; {hint}"));
        early = early.map_err(|error| error.hint(hint));
    }
    Ok(StagedKernel {
        file: Some(file),
        modules: Some(dir),
        early: early?,
        warning,
        code: Some(code),
        added,
        overrides: Vec::new(),
    })
}

/// The two places that modules can come from: the kernel's source, and the path that the caller gives for modules.
struct ModuleSetSources<'a> {
    paths: &'a Paths,
    kernel_source: &'a Path,
    /// This equals `kernel_source` if the caller names no modules separately.
    modules_source: &'a Path,
    kernel_packages: &'a Packages,
    release: &'a str,
    cancel: &'a Cancel,
}

impl ModuleSetSources<'_> {
    /// The modules that come with the kernel, in its packages or its build tree.
    fn kernel_sets(&self) -> Result<Vec<ModuleSet>> {
        let mut sets = Vec::new();
        for package in &self.kernel_packages.found {
            sets.push(ModuleSet::from_package(self.paths, &package.path, self.cancel)?);
        }

        // If a tree is the only source, all the modules that it lists must exist. Otherwise it may be partly built.
        let tree = self.kernel_source;
        if self.modules_source == tree && tree.join("modules.order").exists() {
            sets.push(ModuleSet::from_directory(tree, self.release)?);
        } else if tree.is_dir() {
            sets.push(ModuleSet::built_so_far(tree)?);
        }
        Ok(sets)
    }

    /// The modules that the caller names separately. If they are packages, this updates `missing_packages`.
    fn added_sets(&self, missing_packages: &mut Vec<Dependency>) -> Result<Vec<ModuleSet>> {
        let source = self.modules_source;
        if source.is_file() {
            return match ModuleSet::from_file(source) {
                Some(single_module) => Ok(vec![single_module]),
                None => self.added_package_sets(missing_packages),
            };
        }
        if source == self.kernel_source {
            return Ok(Vec::new());
        }
        Ok(vec![ModuleSet::from_directory(source, self.release)?])
    }

    fn added_package_sets(&self, missing_packages: &mut Vec<Dependency>) -> Result<Vec<ModuleSet>> {
        let known = self.kernel_packages;
        let added = Packages::with_siblings(self.modules_source)?;
        let mut sets = Vec::new();
        for package in &added.found {
            if known.found.iter().all(|other| other.path != package.path) {
                sets.push(ModuleSet::from_package(self.paths, &package.path, self.cancel)?);
            }
        }

        // Each group of packages may supply what the other one lacks.
        let newly_missing = added.missing.iter().filter(|part| !known.missing.contains(part));
        missing_packages.extend(newly_missing.cloned());
        missing_packages.retain(|part| !known.contains(&part.name) && !added.contains(&part.name));
        Ok(sets)
    }
}

/// The kernel configuration in the first set that contains one.
fn first_config<'a>(sets: impl Iterator<Item = &'a ModuleSet>) -> Result<Option<Vec<u8>>> {
    for set in sets {
        if let Some(config) = set.config()? {
            return Ok(Some(config));
        }
    }
    Ok(None)
}

/// Stages modules for the image's own kernel. Their indexes must cover the image's modules too, so the modules drive
/// stays empty until [`StagedKernel::fit_to_image`].
fn stage_without_kernel(paths: &Paths, source: &Path, cancel: &Cancel) -> Result<StagedKernel> {
    let set = if source.is_dir() {
        ModuleSet::from_directory(source, ANY_RELEASE)?
    } else if let Some(single_module) = ModuleSet::from_file(source) {
        single_module
    } else {
        ModuleSet::from_package(paths, source, cancel)?
    };

    let sets = [set];
    let modules = builds::identify_modules(paths, &sets, 0, cancel)?;
    let added = files_by_name(sets.iter());
    if added.is_empty() {
        return Err(module_set::no_modules(source));
    }
    Ok(StagedKernel {
        modules: Some(PathBuf::new()),
        code: Some(GivenCode { modules, ..GivenCode::default() }),
        added,
        ..StagedKernel::default()
    })
}

/// Maps the file name of each module in `sets` to its path.
fn files_by_name<'a>(sets: impl Iterator<Item = &'a ModuleSet>) -> BTreeMap<String, PathBuf> {
    let mut files = BTreeMap::new();
    for set in sets {
        for path in set.files.iter().filter(|path| modules::name_from_path(path).is_some()) {
            let name = path.rsplit('/').next().unwrap_or(path);
            files.insert(name.to_owned(), set.dir.join(path));
        }
    }
    files
}

/// Marks the kernel and modules in `code` that the caller has rebuilt since they were staged. A file that cannot be
/// identified, for example because a build is still writing it, counts as unchanged.
pub(crate) fn note_rebuilds(paths: &Paths, code: &mut GivenCode, arch: Arch, cancel: &Cancel) {
    if let Some(kernel) = &mut code.kernel {
        let identify_again = || {
            let packages = packages_of(&kernel.path)?;
            let file = find_kernel(paths, &kernel.path, &packages, arch, cancel)?;
            builds::identify_kernel(paths, &kernel.path, &file)
        };
        if let Ok(Ok(current)) = user::as_invoking(identify_again) {
            kernel.is_rebuilt =
                !current.build_ids.is_empty() && current.build_ids != kernel.build_ids;
        }
    }
    for module in &mut code.modules {
        module.rebuilt = builds::find_rebuild(module);
    }
}

/// The package `source` with its siblings, or no packages if `source` is something else.
fn packages_of(source: &Path) -> Result<Packages> {
    let is_packaged = is_package(source) && !source.is_dir();
    if is_packaged { Packages::with_siblings(source) } else { Ok(Packages::default()) }
}

/// Returns the kernel file in a build tree or a package, or `source` itself if it is neither.
fn find_kernel(
    paths: &Paths,
    source: &Path,
    packages: &Packages,
    arch: Arch,
    cancel: &Cancel,
) -> Result<PathBuf> {
    if source.is_dir() {
        kernel_in_tree(source, arch)
    } else if is_package(source) {
        kernel_in_packages(paths, source, packages, cancel)
    } else {
        Ok(source.to_owned())
    }
}

/// Selects the modules for the initramfs from the staged directory. Returns `None` if the caller supplies an initrd.
fn early_modules(spec: &VmSpec, dir: &Path, packages: &Packages) -> Result<Option<EarlyModules>> {
    if spec.kernel.initrd.is_some() {
        return Ok(None);
    }
    let early = modules::select_early(spec, |path| given::read_allowing_empty(&dir.join(path)))?;
    // Without the list of built-in drivers, `select_early` cannot tell that the disk drivers are missing.
    if early.is_empty() && packages.needs_modules_to_boot() && !dir.join(BUILT_IN).exists() {
        return Err(Error::refused(
            "the kernel cannot boot without its modules",
            "also provide its linux-modules-RELEASE package",
        ));
    }
    Ok(Some(early))
}

fn kernel_in_tree(tree: &Path, arch: Arch) -> Result<PathBuf> {
    let built = match arch {
        Arch::X86_64 => "arch/x86/boot/bzImage",
        Arch::Aarch64 => "arch/arm64/boot/Image",
    };
    let file = tree.join(built);
    if file.exists() {
        return Ok(file);
    }
    Err(no_kernel(tree).hint(format!("specify the directory in which `make` built {built}")))
}

fn kernel_in_packages(
    paths: &Paths,
    source: &Path,
    packages: &Packages,
    cancel: &Cancel,
) -> Result<PathBuf> {
    // The package that the caller named comes last, and has priority.
    for found in packages.found.iter().rev() {
        let file = module_set::unpack_package(paths, &found.path, cancel)?.join(package::KERNEL);
        if file.exists() {
            return Ok(file);
        }
    }

    if packages.lacks_binary() {
        return Err(no_kernel(source).hint(split::download_hint(&packages.missing)));
    }
    Err(no_kernel(source).hint(
        "specify a linux-image-RELEASE or linux-binary-RELEASE package; a package without a release in its name is \
         only a metapackage",
    ))
}

fn no_kernel(source: &Path) -> Error {
    Error::new(ErrorKind::InvalidPath, format!("no kernel found in {}", source.display()))
}

#[cfg(test)]
mod tests;
