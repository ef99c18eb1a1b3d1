//! Finds out which builds the caller's files contain, and refuses a directory that leaves open which of two should load.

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

/// `file` is the kernel that was found in `source`.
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

/// The modules that the guest gets from these sets. The caller has added the sets from `first_added` on.
pub(super) fn identify_modules(
    paths: &Paths,
    sets: &[ModuleSet],
    first_added: usize,
    cancel: &Cancel,
) -> Result<Vec<GivenModule>> {
    let mut all: Vec<GivenModule> = Vec::new();
    for (index, set) in sets.iter().enumerate() {
        refuse_outdated_installation(set)?;
        let mut later: Vec<GivenModule> =
            cached_value(paths, &set.source, "builds.json", &set.stamp()?, || {
                identify_set(set, cancel)
            })?;
        let names: BTreeSet<_> = later.iter().map(|module| &module.build.name).collect();
        let replaced: Vec<_> = all.extract_if(.., |it| names.contains(&it.build.name)).collect();
        for module in &mut later {
            module.is_added = index >= first_added;
            let stock = replaced.iter().find(|stock| stock.build.name == module.build.name);
            module.stock = stock.map(|stock| StockModule {
                place: format!("the stock copy of {}", stock.path.display()),
                build_id: stock.build.id.clone(),
            });
        }
        all.append(&mut later);
    }
    Ok(all)
}

fn identify_set(set: &ModuleSet, cancel: &Cancel) -> Result<Vec<GivenModule>> {
    if set.kind == SetKind::Package {
        let builds = set.infos(cancel)?.into_values().map(|info| info.build);
        let packaged = |build| GivenModule { path: set.source.clone(), build, ..<_>::default() };
        return Ok(builds.map(packaged).collect());
    }
    let overridden = overridden_by_depmod(set)?;
    let mut by_file_name = BTreeMap::<String, GivenModule>::new();
    for file in set.files.iter().filter(|file| !overridden.contains(*file)) {
        cancel.check()?;
        let Some(name) = modules::name_from_path(file) else { continue };
        let path = set.dir.join(file);
        // An installed directory may contain dangling links, which never load.
        let Ok(HostFile { stamp, .. }) = HostFile::open(&path) else { continue };
        let Some(build) = identify_module(&path) else { continue };
        if let Some(other) = by_file_name.get(&name) {
            refuse_two_builds(&other.path, &path)?;
        }
        by_file_name
            .insert(name, GivenModule { path, stamp: Some(stamp), build, ..<_>::default() });
    }
    Ok(by_file_name.into_values().collect())
}

/// The in-tree modules of an installed directory that its index leaves out, as it does for one with an update.
fn overridden_by_depmod(set: &ModuleSet) -> Result<BTreeSet<String>> {
    if set.kind != SetKind::Installed {
        return Ok(BTreeSet::new());
    }
    let index = given::read_allowing_empty(&set.dir.join("modules.dep"))?;
    let listed: BTreeSet<_> = listed_files(&index).into_iter().collect();
    let is_overridden = |file: &&String| file.starts_with("kernel/") && !listed.contains(*file);
    Ok(set.files.iter().filter(is_overridden).cloned().collect())
}

/// The relative paths in a `modules.dep`.
pub(super) fn listed_files(index: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(index);
    text.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect()
}

/// A build directory may contain its own `lib/modules`, which is then used even if `make` has built a newer module since.
fn refuse_outdated_installation(set: &ModuleSet) -> Result<()> {
    if set.kind == SetKind::Package || !set.dir.starts_with(&set.source) || set.dir == set.source {
        return Ok(());
    }
    for entry in set.source.read_dir().into_iter().flatten().flatten() {
        let Some(name) = modules::name_from_path(&entry.file_name().to_string_lossy()) else {
            continue;
        };
        for file in
            set.files.iter().filter(|file| modules::name_from_path(file).as_ref() == Some(&name))
        {
            refuse_two_builds(&entry.path(), &set.dir.join(file))?;
        }
    }
    Ok(())
}

/// A stripped, signed or compressed copy keeps its build ID.
fn refuse_two_builds(one: &Path, other: &Path) -> Result<()> {
    let id = |path| identify_module(path).and_then(|build| build.id);
    let code = |path| given::read(path).map(modules::decompress);
    if id(one).is_some_and(|it| Some(it) == id(other)) || code(one)? == code(other)? {
        return Ok(());
    }
    Err(Error::refused(
        format!("{} and {} are different builds of one module", one.display(), other.display()),
        "remove one of them, or specify a directory that contains only the other",
    ))
}

fn identify_module(path: &Path) -> Option<ModuleBuild> {
    modules::identify_build(path.to_str()?, &modules::decompress(given::read(path).ok()?))
}

/// The build that the module's file has now, if that is another one. A file that is gone has none.
pub(super) fn find_rebuild(module: &GivenModule) -> Option<ModuleBuild> {
    if *module.stamp.as_ref()? == HostFile::open(&module.path).ok()?.stamp {
        return None;
    }
    identify_module(&module.path).filter(|build| build.id.is_none() || *build != module.build)
}
