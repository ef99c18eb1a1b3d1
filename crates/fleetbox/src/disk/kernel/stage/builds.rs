//! Identifies the builds of the caller's kernel and modules, so that the health check, which inspects a guest after a
//! test, can verify that the guest runs them.
//!
//! A *build* is identified by its GNU build ID, a hash that the linker embeds. A test must never silently run stale
//! code, so a source is refused if it contains two different builds of one module and it is unclear which should load.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::cache::cached_value;
use super::module_set::{ModuleSet, SetKind};
use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::disk::kernel::{given, modules};
use crate::model::given_code::{GivenKernel, GivenModule, ModuleBuild, StockModule};
use crate::store::paths::Paths;

/// Identifies the kernel `file`, which was found in the caller's `source`.
pub(super) fn identify_kernel(paths: &Paths, source: &Path, file: &Path) -> Result<GivenKernel> {
    cached_value(paths, source, "kernel.json", &HostFile::open(file)?.stamp, || {
        Ok(GivenKernel {
            path: source.to_owned(),
            release: given::release_of(file)?,
            build_ids: given::build_ids_of(file)?,
            is_rebuilt: false,
        })
    })
}

/// Identifies the modules that the guest gets once `sets`, one for each package or directory, are merged. The sets from
/// index `first_added` on are the caller's additions to the kernel's own modules. They are marked, because the health
/// check examines every addition, but of the kernel's many modules only those that were loaded.
pub(super) fn identify_modules(
    paths: &Paths,
    sets: &[ModuleSet],
    first_added: usize,
    cancel: &Cancel,
) -> Result<Vec<GivenModule>> {
    let mut merged: Vec<GivenModule> = Vec::new();
    for (index, set) in sets.iter().enumerate() {
        refuse_outdated_installation(set)?;
        // The stamp changes whenever one of the set's files does, and so tells whether the cached result is current.
        let stamp = set.stamp()?;
        let mut in_set: Vec<GivenModule> =
            cached_value(paths, &set.source, "builds.json", &stamp, || identify_set(set, cancel))?;

        // This set replaces earlier modules with the same names. Each replacement remembers that *stock* build, so that
        // the health check can name it if the guest loads it after all.
        let names: BTreeSet<_> = in_set.iter().map(|module| &module.build.name).collect();
        let replaced: Vec<_> =
            merged.extract_if(.., |earlier| names.contains(&earlier.build.name)).collect();
        for module in &mut in_set {
            module.is_added = index >= first_added;
            let stock = replaced.iter().find(|stock| stock.build.name == module.build.name);
            module.stock = stock.map(|stock| StockModule {
                place: format!("the stock copy of {}", stock.path.display()),
                build_id: stock.build.id.clone(),
            });
        }
        merged.append(&mut in_set);
    }
    Ok(merged)
}

fn identify_set(set: &ModuleSet, cancel: &Cancel) -> Result<Vec<GivenModule>> {
    // A package's modules were already scanned when it was unpacked. They get no stamp, because their files are copies
    // in the cache, which a rebuild would not touch.
    if set.kind == SetKind::Package {
        let builds = set.infos(cancel)?.into_values().map(|info| info.build);
        let to_module =
            |build| GivenModule { path: set.source.clone(), build, ..GivenModule::default() };
        return Ok(builds.map(to_module).collect());
    }

    let overridden = overridden_by_depmod(set)?;
    let mut by_name = BTreeMap::<String, GivenModule>::new();
    for file in set.files.iter().filter(|file| !overridden.contains(*file)) {
        cancel.check()?;
        let Some(name) = modules::name_from_path(file) else { continue };
        let path = set.dir.join(file);
        // An installed directory may contain dangling links, which never load.
        let Ok(HostFile { stamp, .. }) = HostFile::open(&path) else { continue };
        let Some(build) = identify_module(&path) else { continue };

        if let Some(other) = by_name.get(&name) {
            refuse_two_builds(&other.path, &path)?;
        }
        let module = GivenModule { path, stamp: Some(stamp), build, ..GivenModule::default() };
        by_name.insert(name, module);
    }
    Ok(by_name.into_values().collect())
}

/// Returns the in-tree modules of an installed directory that its `modules.dep` leaves out.
///
/// depmod omits a module in `kernel/` if there is an update for it elsewhere. Such a pair is not ambiguous, because
/// only the update can load.
fn overridden_by_depmod(set: &ModuleSet) -> Result<BTreeSet<String>> {
    if set.kind != SetKind::Installed {
        return Ok(BTreeSet::new());
    }
    let index = given::read_allowing_empty(&set.dir.join("modules.dep"))?;
    let listed: BTreeSet<_> = listed_files(&index).into_iter().collect();
    let is_overridden = |file: &&String| file.starts_with("kernel/") && !listed.contains(*file);
    Ok(set.files.iter().filter(is_overridden).cloned().collect())
}

/// Returns the relative path of each module in a `modules.dep`, which is the part of its line before the colon.
pub(super) fn listed_files(index: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(index);
    let rows = text.lines().filter_map(|line| line.split_once(':'));
    rows.map(|(path, _)| path.to_owned()).collect()
}

/// Refuses a build directory whose installed modules differ from the ones built in it.
///
/// If the caller's directory contains a `lib/modules`, the set is taken from there. That copy is stale if `make` has
/// since built a newer module at the top of the directory.
fn refuse_outdated_installation(set: &ModuleSet) -> Result<()> {
    let is_in_subdirectory = set.dir.starts_with(&set.source) && set.dir != set.source;
    if set.kind == SetKind::Package || !is_in_subdirectory {
        return Ok(());
    }
    let Ok(entries) = set.source.read_dir() else { return Ok(()) };

    for built in entries.flatten() {
        let file_name = built.file_name();
        let Some(name) = modules::name_from_path(&file_name.to_string_lossy()) else { continue };
        for installed in &set.files {
            if modules::name_from_path(installed).as_ref() == Some(&name) {
                refuse_two_builds(&built.path(), &set.dir.join(installed))?;
            }
        }
    }
    Ok(())
}

/// Refuses two files of one module, unless they are the same build.
fn refuse_two_builds(one: &Path, other: &Path) -> Result<()> {
    // A stripped or signed copy has different bytes, but keeps its build ID.
    let build_id = |path| identify_module(path).and_then(|build| build.id);
    if let Some(id) = build_id(one)
        && build_id(other) == Some(id)
    {
        return Ok(());
    }
    // Modules without an ID can only be compared by content.
    let content = |path| given::read(path).map(modules::decompress);
    if content(one)? == content(other)? {
        return Ok(());
    }

    Err(Error::refused(
        format!("{} and {} are different builds of one module", one.display(), other.display()),
        "remove one of them, or specify a directory that contains only the other",
    ))
}

fn identify_module(path: &Path) -> Option<ModuleBuild> {
    let path_text = path.to_str()?;
    let code = modules::decompress(given::read(path).ok()?);
    modules::identify_build(path_text, &code)
}

/// Returns the new build if the module's file was rebuilt since it was collected for the VM. A file that is gone does
/// not count, nor does a module from a package.
pub(super) fn find_rebuild(module: &GivenModule) -> Option<ModuleBuild> {
    let staged_stamp = module.stamp.as_ref()?;
    if HostFile::open(&module.path).ok()?.stamp == *staged_stamp {
        return None;
    }

    // The file was touched, but may still be the same build. Without an ID there is no telling, so it counts as new.
    let current = identify_module(&module.path)?;
    let is_same_build = current.id.is_some() && current == module.build;
    if is_same_build { None } else { Some(current) }
}
