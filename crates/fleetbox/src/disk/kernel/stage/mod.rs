//! Owns bringing a kernel into one form, however the caller has it: one file, and a directory of installed modules. What
//! is made for that is cached until its source changes.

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

/// Selects all of `lib/modules` in a directory that has one.
const ANY_RELEASE: &str = "";

#[derive(Clone, Default)]
pub(crate) struct StagedKernel {
    pub file: Option<PathBuf>,
    /// The content of the drive of the modules.
    pub modules: Option<PathBuf>,
    /// `None` if the caller gives no modules, or an initrd.
    pub early: Option<EarlyModules>,
    /// Names the missing packages of a kernel that can boot without them.
    pub warning: Option<String>,
    /// `None` if the caller gives neither a kernel nor modules.
    pub code: Option<GivenCode>,
    /// The modules that the caller adds to a kernel's own, by their file names.
    pub added: BTreeMap<String, PathBuf>,
    pub overrides: Vec<ImageOverride>,
}

impl StagedKernel {
    /// Refuses a package without a kernel, modules of another release, and a kernel that lacks a driver.
    pub(crate) fn of(paths: &Paths, spec: &VmSpec, cancel: &Cancel) -> Result<Self> {
        let Some(source) = spec.kernel.file.as_ref().or(spec.modules()) else {
            return Ok(Self::default());
        };
        make_private_dir(&paths.modules())?;
        // Under sudo this gives the new directory to the invoking user.
        drop(paths.open()?);
        user::as_invoking(|| match spec.kernel.file {
            Some(_) => stage(paths, spec, source, cancel),
            None => stage_without_kernel(paths, source, cancel),
        })?
    }

    /// What a caller on another host has staged.
    pub(crate) fn sent(paths: &Paths, sent: &SentFiles) -> Self {
        let blobs = paths.blobs();
        let early = sent.early.as_ref().and_then(|blob| optional::read_json(&blobs.join(&blob.0)));
        let code = sent.code.as_ref().and_then(|blob| optional::read_json(&blobs.join(&blob.0)));
        let named = sent.modules.iter().filter(|(file, _)| !file.contains('/'));
        Self {
            early,
            code: code.map(|code| GivenCode { was_uploaded: true, ..code }),
            added: named.map(|(file, blob)| (file.clone(), blobs.join(&blob.0))).collect(),
            ..Self::default()
        }
    }

    /// The spec with the staged paths.
    pub(crate) fn applied_to(&self, spec: &VmSpec) -> VmSpec {
        let mut spec = spec.clone();
        spec.kernel.file = self.file.clone().or(spec.kernel.file);
        if let Some((fixture, dir)) =
            spec.fixtures.iter_mut().find(|it| it.guest == MODULES).zip(self.modules.clone())
        {
            fixture.host = dir;
        }
        spec
    }
}

fn stage(paths: &Paths, spec: &VmSpec, source: &Path, cancel: &Cancel) -> Result<StagedKernel> {
    let packages = packages_of(source)?;
    let file = find_kernel(paths, source, &packages, spec.arch, cancel)?;
    let kernel = builds::identify_kernel(paths, source, &file)?;
    let release = kernel.release.clone();
    let mut code = GivenCode { kernel: Some(kernel), ..GivenCode::default() };
    // A package or a tree is its own source of modules, unless the caller names another.
    let Some(named) = spec.modules() else {
        return Ok(StagedKernel { file: Some(file), code: Some(code), ..StagedKernel::default() });
    };
    let mut missing = packages.missing.clone();
    let mut sets = Vec::new();
    for package in &packages.found {
        sets.push(ModuleSet::from_package(paths, &package.path, cancel)?);
    }
    if named == source && source.join("modules.order").exists() {
        sets.push(ModuleSet::from_directory(source, &release)?);
    } else if source.is_dir() {
        sets.push(ModuleSet::built_so_far(source)?);
    }

    let mut added = Vec::new();
    if let Some(module) = ModuleSet::from_file(named).filter(|_| named.is_file()) {
        added.push(module);
    } else if named.is_file() {
        let more = Packages::with_siblings(named)?;
        for package in &more.found {
            if packages.found.iter().all(|known| known.path != package.path) {
                added.push(ModuleSet::from_package(paths, &package.path, cancel)?);
            }
        }
        missing.extend(more.missing.iter().filter(|it| !packages.missing.contains(it)).cloned());
        missing.retain(|part| !packages.contains(&part.name) && !more.contains(&part.name));
    } else if named != source {
        added.push(ModuleSet::from_directory(named, &release)?);
    }
    let config = sets.iter().chain(&added).find_map(|set| set.config().transpose()).transpose()?;
    if added.iter().any(ModuleSet::is_complete) {
        sets = std::mem::take(&mut added);
        missing.clear();
    }
    // A package's modules are the kernel's own, and can be thousands.
    let added_files = files_by_name(added.iter().filter(|set| set.kind != SetKind::Package));
    let first_added = sets.len();
    sets.append(&mut added);
    for set in &sets {
        if let Some(module) = set.first_module() {
            given::check_module(&set.source, &module, &release)?;
        }
    }

    code.modules = builds::identify_modules(paths, &sets, first_added, cancel)?;
    let dir = merge::merge_sets(paths, &sets, config.as_deref(), cancel)?;
    let advice = (!missing.is_empty()).then(|| split::download_hint(&missing));
    let early = early_modules(spec, &dir, &packages).map_err(|error| match &advice {
        Some(advice) => error.hint(advice.clone()),
        None => error,
    })?;
    let warning = advice.map(|it| format!("some of the guest kernel's files are missing; {it}"));
    Ok(StagedKernel {
        file: Some(file),
        modules: Some(dir),
        early,
        warning,
        code: Some(code),
        added: added_files,
        overrides: Vec::new(),
    })
}

/// The drive of these modules stays empty until [`StagedKernel::fit_to_image`].
fn stage_without_kernel(paths: &Paths, source: &Path, cancel: &Cancel) -> Result<StagedKernel> {
    let set = match ModuleSet::from_file(source) {
        _ if source.is_dir() => ModuleSet::from_directory(source, ANY_RELEASE)?,
        Some(module) => module,
        None => ModuleSet::from_package(paths, source, cancel)?,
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

/// Marks the builds that the caller's files no longer contain. A file that is being written counts as unchanged.
pub(crate) fn note_rebuilds(paths: &Paths, code: &mut GivenCode, arch: Arch, cancel: &Cancel) {
    if let Some(kernel) = &mut code.kernel {
        let read_again = || {
            let file = find_kernel(paths, &kernel.path, &packages_of(&kernel.path)?, arch, cancel)?;
            builds::identify_kernel(paths, &kernel.path, &file)
        };
        if let Ok(Ok(now)) = user::as_invoking(read_again) {
            kernel.is_rebuilt = !now.build_ids.is_empty() && now.build_ids != kernel.build_ids;
        }
    }
    for module in &mut code.modules {
        module.rebuilt = builds::find_rebuild(module);
    }
}

fn packages_of(source: &Path) -> Result<Packages> {
    let is_packaged = is_package(source) && !source.is_dir();
    if is_packaged { Packages::with_siblings(source) } else { Ok(Packages::default()) }
}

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

fn early_modules(spec: &VmSpec, dir: &Path, packages: &Packages) -> Result<Option<EarlyModules>> {
    if spec.kernel.initrd.is_some() {
        return Ok(None);
    }
    let early = modules::select_early(spec, |path| given::read_allowing_empty(&dir.join(path)))?;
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
