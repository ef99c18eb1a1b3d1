//! Owns combining sets of modules into the one directory that a guest gets as `/lib/modules/RELEASE`.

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

/// The directory with the modules of all sets, their indexes and the kernel configuration. A module of a later set replaces
/// an earlier one of the same name.
pub(super) fn merge_sets(
    paths: &Paths,
    sets: &[ModuleSet],
    config: Option<&[u8]>,
    cancel: &Cancel,
) -> Result<PathBuf> {
    let indexed = sets.first().filter(|set| sets.len() == 1 && set.kind != SetKind::Unindexed);
    if let Some(only) = indexed
        && only.config()?.as_deref() == config
    {
        return Ok(only.dir.clone());
    }
    let sources: Vec<_> = sets.iter().map(|set| set.source.as_path()).collect();
    let mut stamp = sets.iter().map(ModuleSet::stamp).collect::<Result<String>>()?;
    stamp += &String::from_utf8_lossy(config.unwrap_or_default());
    cached_dir(paths, &sources, &stamp, |dir| {
        match indexed {
            Some(only) => mirror(only, dir, cancel)?,
            None => combine(sets, dir, cancel)?,
        }
        config.map_or(Ok(()), |config| write_atomic(&dir.join(package::CONFIG), config))
    })
}

/// Reproduces a set with its own indexes and links.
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

fn combine(sets: &[ModuleSet], dir: &Path, cancel: &Cancel) -> Result<()> {
    // Both maps have the path in `dir` as their key.
    let mut files = BTreeMap::<String, PathBuf>::new();
    let mut infos = ModuleInfos::new();
    for (place, set) in sets.iter().enumerate() {
        let names: BTreeSet<_> =
            set.files.iter().filter_map(|path| modules::name_from_path(path)).collect();
        if let Some(list) = files.get(BUILT_IN) {
            refuse_built_in(&set.source, &names, &given::read_allowing_empty(list)?)?;
        }
        let stays =
            |path: &str| modules::name_from_path(path).is_none_or(|name| !names.contains(&name));
        files.retain(|path, _| stays(path));
        infos.retain(|path, _| stays(path));

        // `make modules_install` puts out-of-tree modules into this directory, too.
        let is_addition = place > 0 && set.kind != SetKind::Package;
        let prefix = if is_addition && set.kind == SetKind::Unindexed { "updates/" } else { "" };
        for file in
            set.files.iter().filter(|file| !is_addition || modules::name_from_path(file).is_some())
        {
            files.insert(format!("{prefix}{file}"), set.dir.join(file));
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

/// modprobe reports success for a built-in driver, so a test would pass without ever running the caller's module.
pub(super) fn refuse_built_in(source: &Path, names: &BTreeSet<String>, list: &[u8]) -> Result<()> {
    let list = String::from_utf8_lossy(list);
    let Some(name) = list.lines().filter_map(modules::name_from_path).find(|it| names.contains(it))
    else {
        return Ok(());
    };
    Err(Error::refused(
        format!("the module {name:?} in {} is built into the kernel", source.display()),
        "rename the module, or use a kernel that has this driver as a module",
    ))
}

pub(super) fn link_or_copy(from: &Path, to: &Path, cancel: &Cancel) -> Result<()> {
    cancel.check()?;
    if nofollow::hard_link(from, to).is_ok() {
        Ok(())
    } else if from.metadata().is_ok_and(|file| file.is_file() && file.len() == 0) {
        write_atomic(to, b"")
    } else {
        HostFile::open(from)?.copy(to, cancel)
    }
}
