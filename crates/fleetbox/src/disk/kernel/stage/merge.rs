//! Merges *module sets*, the kernel modules from each package or directory that the caller names, into the single
//! directory that a guest sees as `/lib/modules/RELEASE`.
//!
//! The first set is the kernel's own. A module in a later set replaces any earlier module with the same name, so that
//! the guest can only load the caller's build. The result is cached, and consists of hard links where possible.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::cache::cached_dir;
use super::module_set::{BUILT_IN, ModuleSet, SetKind};
use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::disk::kernel::depmod::{self, ModuleInfos};
use crate::disk::kernel::{given, modules, package};
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};
use crate::sys::nofollow;

/// Returns a directory with the modules of all `sets`, their indexes, and the kernel configuration `config`.
pub(super) fn merge_sets(
    paths: &Paths,
    sets: &[ModuleSet],
    config: Option<&[u8]>,
    cancel: &Cancel,
) -> Result<PathBuf> {
    // A single set that already has indexes needs no merging. It is used in place, unless the configuration has to be
    // added. That takes a copy, because the caller's directory must not be modified.
    let only_indexed_set = match sets {
        [set] if set.kind != SetKind::Unindexed => Some(set),
        _ => None,
    };
    if let Some(set) = only_indexed_set
        && set.config()?.as_deref() == config
    {
        return Ok(set.dir.clone());
    }

    let sources: Vec<_> = sets.iter().map(|set| set.source.as_path()).collect();
    let mut stamp = sets.iter().map(ModuleSet::stamp).collect::<Result<String>>()?;
    // The cached directory is reused while this *stamp* stays the same. The configuration is stored there, so it must
    // be covered too.
    stamp += &String::from_utf8_lossy(config.unwrap_or_default());
    cached_dir(paths, &sources, &stamp, |dir| {
        match only_indexed_set {
            Some(set) => mirror(set, dir, cancel)?,
            None => combine(sets, dir, cancel)?,
        }
        if let Some(config) = config {
            write_atomic(&dir.join(package::CONFIG), config)?;
        }
        Ok(())
    })
}

/// Reproduces a set in `dir` exactly, with its own indexes and symbolic links.
fn mirror(set: &ModuleSet, dir: &Path, cancel: &Cancel) -> Result<()> {
    for file in &set.files {
        let from = set.dir.join(file);
        let to = dir.join(file);
        make_private_dir(to.parent().unwrap_or(dir))?;
        match from.read_link() {
            Ok(target) => {
                nofollow::symlink(&target, &to).map_err(|e| Error::io("create", &to, e))?;
            }
            Err(_) => link_or_copy(&from, &to, cancel)?,
        }
    }
    Ok(())
}

/// Layers the sets on top of each other in `dir`, and writes new indexes for the result.
fn combine(sets: &[ModuleSet], dir: &Path, cancel: &Cancel) -> Result<()> {
    // Plan the result first, so that replaced modules are never copied. Both maps are keyed by the path within `dir`.
    let mut files = BTreeMap::<String, PathBuf>::new();
    let mut infos = ModuleInfos::new();
    for (index, set) in sets.iter().enumerate() {
        let names: BTreeSet<String> =
            set.files.iter().filter_map(|path| modules::name_from_path(path)).collect();
        // Once an earlier set has supplied the kernel's list of built-in drivers, check each later set against it.
        if let Some(builtin_file) = files.get(BUILT_IN) {
            refuse_built_in(&set.source, &names, &given::read_allowing_empty(builtin_file)?)?;
        }

        // Match by name, because the replaced module may be in another directory, or be compressed differently.
        let is_replaced =
            |path: &str| modules::name_from_path(path).is_some_and(|name| names.contains(&name));
        files.retain(|path, _| !is_replaced(path));
        infos.retain(|path, _| !is_replaced(path));

        // A later package is another part of the kernel, and keeps all its files. Any other later set is the caller's
        // addition, and contributes only modules. Loose ones go into `updates/`, as with `make modules_install`.
        let is_addition = index > 0 && set.kind != SetKind::Package;
        let prefix = if is_addition && set.kind == SetKind::Unindexed { "updates/" } else { "" };
        for file in &set.files {
            if !is_addition || modules::name_from_path(file).is_some() {
                files.insert(format!("{prefix}{file}"), set.dir.join(file));
            }
        }
        for (file, info) in set.infos(cancel)? {
            infos.insert(format!("{prefix}{file}"), info);
        }
    }

    for (file, from) in &files {
        let to = dir.join(file);
        make_private_dir(to.parent().unwrap_or(dir))?;
        link_or_copy(from, &to, cancel)?;
    }
    depmod::write(dir, &infos)
}

/// Refuses the modules `names` from `source` if `builtin_list`, the content of `modules.builtin`, contains one of them.
///
/// modprobe reports success for a built-in driver, so a test would pass without ever running the caller's module.
pub(super) fn refuse_built_in(
    source: &Path,
    names: &BTreeSet<String>,
    builtin_list: &[u8],
) -> Result<()> {
    let builtin_list = String::from_utf8_lossy(builtin_list);
    let mut built_in = builtin_list.lines().filter_map(modules::name_from_path);
    let Some(name) = built_in.find(|name| names.contains(name)) else { return Ok(()) };
    Err(Error::refused(
        format!("the module {name:?} in {} is built into the kernel", source.display()),
        "rename the module, or use a kernel that has this driver as a module",
    ))
}

/// Hard-links a file, or copies it if that fails.
pub(super) fn link_or_copy(from: &Path, to: &Path, cancel: &Cancel) -> Result<()> {
    cancel.check()?;
    if nofollow::hard_link(from, to).is_ok() {
        return Ok(());
    }
    // `HostFile` refuses empty files, but an index may be empty.
    if from.metadata().is_ok_and(|file| file.is_file() && file.len() == 0) {
        return write_atomic(to, b"");
    }
    HostFile::open(from)?.copy(to, cancel)
}
