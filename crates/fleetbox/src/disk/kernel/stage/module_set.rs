//! Owns listing the modules of one source: a package, a build tree or a directory. It must not change the source.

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

pub(super) const BUILT_IN: &str = "modules.builtin";
/// Keeps what a package's modules say about themselves. Without it, each rebuild of one added module would have to
/// decompress thousands of others.
const INFOS_FILE: &str = "modules.json";

pub(super) struct ModuleSet {
    /// The caller's package or directory.
    pub source: PathBuf,
    pub dir: PathBuf,
    /// The modules and the files that go with them, relative to `dir` and sorted.
    pub files: Vec<String>,
    pub kind: SetKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetKind {
    Package,
    /// A directory that depmod has indexed.
    Installed,
    /// A build tree, or loose `.ko` files.
    Unindexed,
}

/// The cached directory with the content of a package.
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
        if kind == SetKind::Unindexed {
            let lists = [BUILT_IN, "modules.builtin.modinfo"].map(str::to_owned);
            files.extend(lists.into_iter().filter(|it| HostFile::open(&dir.join(it)).is_ok()));
        }
        files.sort();
        files.dedup();
        Self { source: source.to_owned(), dir: dir.to_owned(), files, kind }
    }

    pub(super) fn from_package(paths: &Paths, source: &Path, cancel: &Cancel) -> Result<Self> {
        let dir = unpack_package(paths, source, cancel)?.join(package::MODULES);
        Ok(Self::new(source, &dir, list_files(&dir)?, SetKind::Package))
    }

    /// `None` if the file's name is not a module's.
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

    pub(super) fn from_directory(source: &Path, release: &str) -> Result<Self> {
        let inner =
            ["lib/modules", "usr/lib/modules", ""].map(|prefix| source.join(prefix).join(release));
        let dir = inner.iter().find(|dir| dir.is_dir()).map_or(source, PathBuf::as_path);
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

    /// The modules that have been built in a kernel's tree, which may be none.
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

    /// Whether these are all modules of a kernel. An out-of-tree build writes no list of built-in modules.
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
            // The caller has not named this file, so no unrelated file of that name may reach the guest.
            if !text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"CONFIG_")) {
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

    pub(super) fn infos(&self, cancel: &Cancel) -> Result<ModuleInfos> {
        if self.kind == SetKind::Package
            && let Some(infos) = optional::read_json(&self.dir.with_file_name(INFOS_FILE))
        {
            return Ok(infos);
        }
        depmod::scan(&self.dir, &self.files, cancel)
    }

    /// A text that changes whenever one of the files does.
    pub(super) fn stamp(&self) -> Result<String> {
        let mut stamp = format!("{}\n", self.dir.display());
        for file in &self.files {
            let path = self.dir.join(file);
            match self.kind {
                // The name of its directory already depends on the package's stamp.
                SetKind::Package => break,
                SetKind::Unindexed => {
                    _ = writeln!(stamp, "{file} {}", HostFile::open(&path)?.stamp);
                }
                // Here there are also empty files and dangling links.
                SetKind::Installed => {
                    let found = path.symlink_metadata().map_err(|e| Error::io("find", &path, e))?;
                    let modified = found.modified()?;
                    _ = writeln!(stamp, "{file} {} {} {modified:?}", found.ino(), found.len());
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

/// The modules that a tree's last build lists. The tree may also contain those of an earlier configuration.
fn built_modules(tree: &Path) -> Result<Vec<String>> {
    let order = given::read_allowing_empty(&tree.join("modules.order"))
        .map_err(|e| e.hint("run `make modules`"))?;
    Ok(String::from_utf8_lossy(&order)
        .lines()
        .filter(|line| !line.starts_with('/') && !line.contains(".."))
        // Since Linux 6.2 the list has the names of objects.
        .map(|line| Path::new(line).with_extension("ko").display().to_string())
        .collect())
}

/// The files below a directory. This follows no link, such as `build`.
fn list_files(top: &Path) -> Result<Vec<String>> {
    let mut files = Vec::new();
    let mut pending = vec![String::new()];
    let mut entries = 0;
    while let Some(below) = pending.pop() {
        let dir = top.join(&below);
        let unlisted = |e| Error::io("list", &dir, e);
        for entry in dir.read_dir().map_err(unlisted)? {
            let entry = entry.map_err(unlisted)?;
            entries += 1;
            if entries > 10 * package::FILES_MAX {
                let message = format!("{} contains too many files", top.display());
                return Err(Error::refused(
                    message,
                    "specify the directory that contains the modules",
                ));
            }
            let path = format!("{below}{}", entry.file_name().display());
            if entry.file_type()?.is_dir() {
                pending.push(path + "/");
            } else {
                files.push(path);
            }
        }
    }
    Ok(files)
}
