//! Lists the kernel modules in one of the caller's sources: a package, a build tree, a directory or a single file.
//!
//! Each becomes a [`ModuleSet`], a directory with a list of files in it, so that later steps can treat them alike. A
//! directory is recognized by what it contains: `modules.dep` if depmod has indexed it, and `.config` if it is a kernel
//! build tree, whose `modules.order` lists the modules. The source is never modified.

use std::fmt::Write;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::cache::cached_dir;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::disk::kernel::depmod::{self, ModuleInfos};
use crate::disk::kernel::{given, modules, package};
use crate::model::kernel::CONFIG_BYTES_MAX;
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_json};

/// Lists the drivers that are compiled into the kernel. Only a build of the whole kernel writes it.
pub(super) const BUILT_IN: &str = "modules.builtin";
/// Caches the metadata of a package's modules. Without it, each rebuild of one added module would have to decompress
/// thousands of others to index them again.
const INFOS_FILE: &str = "modules.json";

pub(super) struct ModuleSet {
    /// The path that the caller gave.
    pub source: PathBuf,
    /// Where the modules are: in the cache for a package, and otherwise in or beside `source`.
    pub dir: PathBuf,
    /// The modules and the files that go with them, relative to `dir` and sorted.
    pub files: Vec<String>,
    pub kind: SetKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetKind {
    /// A package, which was indexed when it was unpacked.
    Package,
    /// A directory that depmod has indexed.
    Installed,
    /// A build tree, or loose `.ko` files.
    Unindexed,
}

/// Unpacks and indexes a package, unless that is cached. Returns the directory that [`package::unpack`] has filled.
pub(super) fn unpack_package(paths: &Paths, source: &Path, cancel: &Cancel) -> Result<PathBuf> {
    cached_dir(paths, &[source], &HostFile::open(source)?.stamp, |dir| {
        let modules = dir.join(package::MODULES);
        make_private_dir(&modules)?;
        let files = package::unpack(source, dir, cancel)?;
        let infos = depmod::scan(&modules, &files, cancel)?;
        write_json(&dir.join(INFOS_FILE), &infos)?;
        depmod::write(&modules, &infos)
    })
}

impl ModuleSet {
    fn new(source: &Path, dir: &Path, mut files: Vec<String>, kind: SetKind) -> Self {
        // For this kind, `files` contains only modules. Add the lists of built-in drivers, unless they are missing or
        // empty.
        if kind == SetKind::Unindexed {
            for list in [BUILT_IN, "modules.builtin.modinfo"] {
                if HostFile::open(&dir.join(list)).is_ok() {
                    files.push(list.to_owned());
                }
            }
        }
        files.sort();
        files.dedup();
        Self { source: source.to_owned(), dir: dir.to_owned(), files, kind }
    }

    pub(super) fn from_package(paths: &Paths, source: &Path, cancel: &Cancel) -> Result<Self> {
        let dir = unpack_package(paths, source, cancel)?.join(package::MODULES);
        Ok(Self::new(source, &dir, list_files(&dir)?, SetKind::Package))
    }

    /// A set with a single module. Returns `None` if the file is not named like a module.
    pub(super) fn from_file(source: &Path) -> Option<Self> {
        let file =
            source.file_name()?.to_str().filter(|file| modules::name_from_path(file).is_some())?;
        Some(Self {
            source: source.to_owned(),
            dir: source.parent()?.to_owned(),
            files: vec![file.to_owned()],
            kind: SetKind::Unindexed,
        })
    }

    /// The modules for `release` in an installed directory, a build tree, or a directory of loose `.ko` files.
    pub(super) fn from_directory(source: &Path, release: &str) -> Result<Self> {
        // The caller may name the module directory itself, its parent, or the root of an installation.
        let candidates =
            ["lib/modules", "usr/lib/modules", ""].map(|prefix| source.join(prefix).join(release));
        let dir = candidates.iter().find(|dir| dir.is_dir()).map_or(source, PathBuf::as_path);

        if dir.join("modules.dep").exists() {
            return Ok(Self::new(source, dir, list_files(dir)?, SetKind::Installed));
        }
        if dir.join(".config").exists() {
            return Ok(Self::new(source, dir, built_modules(dir)?, SetKind::Unindexed));
        }

        let mut files = list_files(dir)?;
        files.retain(|path| modules::name_from_path(path).is_some());
        if files.is_empty() {
            return Err(no_modules(dir));
        }
        Ok(Self::new(source, dir, files, SetKind::Unindexed))
    }

    /// The modules that have been built in a kernel's tree, which may be none. Unlike `from_directory`, this leaves out
    /// modules that the tree lists but has not built yet.
    pub(super) fn built_so_far(tree: &Path) -> Result<Self> {
        let has_list = tree.join("modules.order").exists();
        let mut files = if has_list { built_modules(tree)? } else { Vec::new() };
        files.retain(|file| tree.join(file).exists());
        Ok(Self::new(tree, tree, files, SetKind::Unindexed))
    }

    pub(super) fn first_module(&self) -> Option<PathBuf> {
        let first = self.files.iter().find(|path| modules::name_from_path(path).is_some())?;
        Some(self.dir.join(first))
    }

    /// Whether this set holds all the modules of a kernel, rather than a few additions. The list of built-in drivers
    /// tells them apart, because an out-of-tree build does not write one.
    pub(super) fn is_complete(&self) -> bool {
        self.first_module().is_some()
            && self.files.iter().any(|file| file == BUILT_IN)
            && HostFile::open(&self.dir.join(BUILT_IN)).is_ok()
    }

    /// The kernel configuration, if the source contains one.
    pub(super) fn config(&self) -> Result<Option<Vec<u8>>> {
        for path in [".config", package::CONFIG].map(|name| self.dir.join(name)) {
            if !path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0) {
                continue;
            }
            let mut text = Vec::new();
            let mut file = HostFile::open(&path)?.file.take(CONFIG_BYTES_MAX + 1);
            file.read_to_end(&mut text).map_err(|e| Error::io("read", &path, e))?;

            // The caller did not ask for this file, and an unrelated one with the same name could hold secrets. It only
            // goes to the guest if it looks like a kernel configuration.
            let mut lines = text.split(|byte| *byte == b'\n');
            if !lines.any(|line| line.starts_with(b"CONFIG_")) {
                continue;
            }
            if text.len() as u64 > CONFIG_BYTES_MAX {
                let source = self.source.display();
                let message = format!("the kernel configuration in {source} is too large");
                return Err(Error::refused(message, "build or download the kernel again"));
            }
            return Ok(Some(text));
        }
        Ok(None)
    }

    /// The metadata of the modules, for indexing them.
    pub(super) fn infos(&self, cancel: &Cancel) -> Result<ModuleInfos> {
        if self.kind == SetKind::Package
            && let Some(infos) = optional::read_json(&self.dir.with_file_name(INFOS_FILE))
        {
            return Ok(infos);
        }
        depmod::scan(&self.dir, &self.files, cancel)
    }

    /// A text that changes whenever one of the files does. It keys the cached results for this set, and is made from
    /// metadata alone, so that an unchanged set is never read.
    pub(super) fn stamp(&self) -> Result<String> {
        let mut stamp = format!("{}\n", self.dir.display());
        for file in &self.files {
            let path = self.dir.join(file);
            match self.kind {
                // The name of the cache directory, on the first line, already depends on the package's stamp.
                SetKind::Package => break,
                SetKind::Unindexed => {
                    _ = writeln!(stamp, "{file} {}", HostFile::open(&path)?.stamp);
                }
                // An installed directory also contains empty files and dangling links, which `HostFile` refuses.
                SetKind::Installed => {
                    let metadata =
                        path.symlink_metadata().map_err(|e| Error::io("find", &path, e))?;
                    let modified = metadata.modified()?;
                    _ = writeln!(
                        stamp,
                        "{file} {} {} {modified:?}",
                        metadata.ino(),
                        metadata.len()
                    );
                }
            }
        }
        Ok(stamp)
    }
}

pub(super) fn no_modules(source: &Path) -> Error {
    Error::new(ErrorKind::InvalidPath, format!("no modules found in {}", source.display()))
        .hint("specify a directory with .ko files, a build tree or a package")
}

/// Returns the modules of a tree's last build, from `modules.order`. Searching the tree instead would also find modules
/// left over from an earlier configuration.
fn built_modules(tree: &Path) -> Result<Vec<String>> {
    let order = given::read_allowing_empty(&tree.join("modules.order"))
        .map_err(|e| e.hint("run `make modules`"))?;

    let mut files = Vec::new();
    for line in String::from_utf8_lossy(&order).lines() {
        let may_leave_tree = line.starts_with('/') || line.contains("..");
        if !may_leave_tree {
            // Since Linux 6.2, the list names each module's `.o` file rather than its `.ko`.
            files.push(Path::new(line).with_extension("ko").display().to_string());
        }
    }
    Ok(files)
}

/// Returns the relative paths of all files below `top`. Symbolic links are listed but not followed, because an
/// installed directory has a `build` link to the whole kernel tree.
fn list_files(top: &Path) -> Result<Vec<String>> {
    const ENTRIES_MAX: usize = 10 * package::FILES_MAX;
    let mut files = Vec::new();
    // The directories still to be listed, each as a prefix that is empty or ends with a slash.
    let mut pending = vec![String::new()];
    let mut entry_count = 0;

    while let Some(prefix) = pending.pop() {
        let dir = top.join(&prefix);
        let list_failed = |e| Error::io("list", &dir, e);
        for entry in dir.read_dir().map_err(list_failed)? {
            let entry = entry.map_err(list_failed)?;
            entry_count += 1;
            if entry_count > ENTRIES_MAX {
                return Err(Error::refused(
                    format!("{} contains too many files", top.display()),
                    "specify the directory that contains the modules",
                ));
            }

            let path = format!("{prefix}{}", entry.file_name().display());
            if entry.file_type()?.is_dir() {
                pending.push(path + "/");
            } else {
                files.push(path);
            }
        }
    }
    Ok(files)
}
