//! Owns bringing a kernel into one form, however the caller has it: one file, and a directory of installed modules. What
//! is made for that is cached until its source changes.

pub(super) mod cache;
mod merge;
mod module_set;
mod split;

use std::path::{Path, PathBuf};

pub(crate) use self::cache::remove_unused;
use self::module_set::{BUILT_IN, ModuleSet};
use self::split::Packages;
use super::modules::{self, EarlyModules};
use super::{given, package};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::model::kernel::{MODULES, is_package};
use crate::model::spec::{Arch, VmSpec};
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::user;

#[derive(Clone, Default)]
pub(crate) struct StagedKernel {
    pub file: Option<PathBuf>,
    modules: Option<PathBuf>,
    /// `None` if the caller gives no modules, or an initrd.
    pub early: Option<EarlyModules>,
    /// Names the missing packages of a kernel that can boot without them.
    pub warning: Option<String>,
}

impl StagedKernel {
    /// Refuses a package without a kernel, modules of another release, and a kernel that lacks a driver.
    pub(crate) fn of(paths: &Paths, spec: &VmSpec, cancel: &Cancel) -> Result<Self> {
        let Some(source) = &spec.kernel.file else { return Ok(Self::default()) };
        make_private_dir(&paths.modules())?;
        // Under sudo this gives the new directory to the invoking user.
        drop(paths.open()?);
        user::as_invoking(|| stage(paths, spec, source, cancel))?
    }

    /// What a caller on another host has staged.
    pub(crate) fn sent(early: Option<EarlyModules>) -> Self {
        Self { early, ..Self::default() }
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
    let is_packaged = is_package(source) && !source.is_dir();
    let packages = if is_packaged { Packages::around(source)? } else { Packages::default() };
    let file = if is_packaged {
        kernel_in_packages(paths, source, &packages, cancel)?
    } else if source.is_dir() {
        kernel_in_tree(source, spec.arch)?
    } else {
        source.to_owned()
    };
    // A package or a tree is its own source of modules, unless the caller names another.
    let Some(named) = spec.modules() else {
        return Ok(StagedKernel { file: Some(file), ..StagedKernel::default() });
    };
    let release = given::release_of(&file)?;
    let mut missing = packages.missing.clone();
    let mut sets = Vec::new();
    for package in &packages.found {
        sets.push(ModuleSet::of_package(paths, &package.path, cancel)?);
    }
    if named == source && source.join("modules.order").exists() {
        sets.push(ModuleSet::of_directory(source, &release)?);
    } else if source.is_dir() {
        sets.push(ModuleSet::built_so_far(source)?);
    }

    let mut added = Vec::new();
    if named.is_file() {
        let more = Packages::around(named)?;
        for package in &more.found {
            if packages.found.iter().all(|known| known.path != package.path) {
                added.push(ModuleSet::of_package(paths, &package.path, cancel)?);
            }
        }
        missing.extend(more.missing.iter().filter(|it| !packages.missing.contains(it)).cloned());
        missing.retain(|part| !packages.contains(&part.name) && !more.contains(&part.name));
    } else if named != source {
        added.push(ModuleSet::of_directory(named, &release)?);
    }
    let config = sets.iter().chain(&added).find_map(|set| set.config().transpose()).transpose()?;
    if added.iter().any(ModuleSet::is_complete) {
        sets.clear();
        missing.clear();
    }
    sets.append(&mut added);
    for set in &sets {
        if let Some(module) = set.first_module() {
            given::check_module(&set.source, &module, &release)?;
        }
    }

    let dir = merge::merged(paths, &sets, config.as_deref(), cancel)?;
    let advice = (!missing.is_empty()).then(|| split::download_hint(&missing));
    let early = early_modules(spec, &dir, &packages).map_err(|error| match &advice {
        Some(advice) => error.hint(advice.clone()),
        None => error,
    })?;
    let warning = advice.map(|it| format!("some of the guest kernel's files are missing; {it}"));
    Ok(StagedKernel { file: Some(file), modules: Some(dir), early, warning })
}

fn early_modules(spec: &VmSpec, dir: &Path, packages: &Packages) -> Result<Option<EarlyModules>> {
    if spec.kernel.initrd.is_some() {
        return Ok(None);
    }
    let early = modules::early(spec, |path| given::read_listed(&dir.join(path)))?;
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
        let file = module_set::unpacked(paths, &found.path, cancel)?.join(package::KERNEL);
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
