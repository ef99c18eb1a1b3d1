//! Creates the entries of an untrusted archive below a destination directory, so that none can reach outside it.
//!
//! An archive could create a symbolic link and then write a file through it. To prevent that, no whole path is ever
//! given to the kernel. Each component is opened relative to its parent's descriptor, starting at the destination, and
//! never through a link.
//!
//! Symbolic links that point outside the destination are not created at all. They do not fail the copy, because
//! ordinary directories such as `/etc` contain links to absolute paths. Hard links may only name files of the same
//! copy.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::hash::BuildHasher;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::{self, AtFlags, Mode};
use rustix::io::Errno;
use tar::{Entry, EntryType};

use super::{
    Attributes, CREATE_FLAGS, DIR_FLAGS, PATH_BYTES_MAX, UnpackFailure, UnpackProgress,
    UnpackResult, is_file, refuse, write_file,
};
use crate::ssh::copy::host_side::TargetDir;

/// The maximum depth of an entry. Returning to a directory reopens every component from the destination down.
const DEPTH_MAX: usize = 500;

/// The destination while it is being filled. Like a shell, it has a current directory, in which entries are created.
pub(super) struct DestinationTree {
    /// The path, for messages.
    path: PathBuf,
    root: OwnedFd,
    /// Whether this copy has created the root. Only then does the root get the archive's attributes.
    made: bool,
    root_attributes: Option<Attributes>,
    /// The directories from below the root down to the current one.
    levels: Vec<AncestorDir>,
    current: OwnedFd,
    /// The device and inode numbers of the files and links that this copy has created. `None` if it has created the
    /// root, which then contains no others.
    created_files: Option<HashSet<(i128, u64)>>,
    /// The paths of those files and links, exactly as the guest spells them, by which `replace` detects a
    /// case-insensitive file system. Only hashes are kept, since the guest can send very many long paths.
    created_path_hashes: HashSet<u64>,
}

/// The current directory or one of its parents.
struct AncestorDir {
    name: Vec<u8>,
    /// These are only applied when the copy leaves the directory, because its mode may forbid writing to it, and every
    /// new entry changes its modification time.
    attributes: Option<Attributes>,
}

/// Whether a hard link was created.
enum HardLinkOutcome {
    Created,
    /// The original was left out, or it is a symbolic link that would point outside from its new location. The value is
    /// the target, if the original is a symbolic link.
    Omitted(Option<Vec<u8>>),
}

impl DestinationTree {
    pub(super) fn new(dir: TargetDir) -> UnpackResult<Self> {
        let TargetDir { dir: root, made, path } = dir;
        let current = rustix::io::fcntl_dupfd_cloexec(&root, 0)
            .map_err(|e| UnpackFailure::Write { path: path.clone(), source: e.into() })?;
        let created_files = if made { None } else { Some(HashSet::new()) };
        Ok(Self {
            path,
            root,
            made,
            root_attributes: None,
            levels: Vec::new(),
            current,
            created_files,
            created_path_hashes: HashSet::new(),
        })
    }

    /// Creates one entry of the archive, leaves it out, or refuses it.
    pub(super) fn add<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        progress: &mut UnpackProgress,
    ) -> UnpackResult<()> {
        let entry_path = entry.path_bytes().into_owned();
        let names = components(&entry_path)?;
        let kind = entry.header().entry_type();
        // A pax global header describes the archive, and is not a file.
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }

        let Some((name, parent)) = names.split_last() else {
            // The entry is `.`, the destination itself.
            if kind != EntryType::Directory {
                return Err(refuse(entry, "would replace the destination"));
            }
            self.root_attributes = Some(Attributes::from_entry(entry, progress.mask)?);
            progress.report.entries += 1;
            return Ok(());
        };
        if names.len() > DEPTH_MAX {
            return Err(refuse(entry, "is nested deeper than 500 directories"));
        }

        self.enter(parent)?;
        match kind {
            EntryType::Directory => {
                self.add_dir(name, Attributes::from_entry(entry, progress.mask)?)?;
            }
            EntryType::Symlink => {
                let target = link_name(entry)?;
                if !stays_inside(&target, parent.len()) {
                    progress.leave_out(names.join(&b'/'), Some(target));
                    return Ok(());
                }
                self.add_symlink(name, &target, Attributes::from_entry(entry, progress.mask)?)?;
            }
            EntryType::Link => match self.add_hard_link(name, parent.len(), entry, progress)? {
                HardLinkOutcome::Created => {}
                HardLinkOutcome::Omitted(target) => {
                    progress.leave_out(names.join(&b'/'), target);
                    return Ok(());
                }
            },
            EntryType::Fifo | EntryType::Char | EntryType::Block => {
                progress.leave_out(names.join(&b'/'), None);
                return Ok(());
            }
            // `add_file` counts the entry itself.
            kind if is_file(kind) => return self.add_file(name, entry, progress),
            _ => return Err(refuse(entry, "is not a file, directory or link")),
        }
        progress.report.entries += 1;
        Ok(())
    }

    fn add_file<R: Read>(
        &mut self,
        name: &[u8],
        entry: &mut Entry<'_, R>,
        progress: &mut UnpackProgress,
    ) -> UnpackResult<()> {
        let create = |dir: &OwnedFd| fs::openat(dir, name, CREATE_FLAGS, Mode::RUSR | Mode::WUSR);
        let file = self.replace(name, create)?;
        self.record_created(name)?;
        write_file(entry, &mut File::from(file), &self.path(name), progress)
    }

    fn add_dir(&mut self, name: &[u8], attributes: Attributes) -> UnpackResult<()> {
        let mode = match fs::mkdirat(&self.current, name, Mode::RWXU) {
            Ok(()) => attributes.mode,
            // An existing directory keeps its mode.
            Err(Errno::EXIST) => None,
            Err(e) => return Err(self.failed(name, e)),
        };
        self.descend(name)?;
        if let Some(level) = self.levels.last_mut() {
            level.attributes = Some(Attributes { mode, ..attributes });
        }
        Ok(())
    }

    fn add_symlink(
        &mut self,
        name: &[u8],
        target: &[u8],
        attributes: Attributes,
    ) -> UnpackResult<()> {
        self.replace(name, |dir| {
            fs::symlinkat(target, dir, name)?;
            fs::utimensat(dir, name, &attributes.times(), AtFlags::SYMLINK_NOFOLLOW)
        })?;
        self.record_created(name)
    }

    /// Records that this copy has created the file or link `name`, so that later hard links may name it.
    fn record_created(&mut self, name: &[u8]) -> UnpackResult<()> {
        if self.created_files.is_some() {
            let stat = fs::statat(&self.current, name, AtFlags::SYMLINK_NOFOLLOW)
                .map_err(|e| self.failed(name, e))?;
            self.created_files.get_or_insert_default().insert(identity(&stat));
        }
        Ok(())
    }

    /// Whether this copy has created the file or link with this status.
    fn was_created_here(&self, stat: &fs::Stat) -> bool {
        match &self.created_files {
            Some(created_files) => created_files.contains(&identity(stat)),
            None => true,
        }
    }

    /// Creates a hard link to an earlier file or symbolic link of this copy. `depth` is the number of directories
    /// between the destination and the new name.
    fn add_hard_link<R: Read>(
        &mut self,
        name: &[u8],
        depth: usize,
        entry: &Entry<'_, R>,
        progress: &UnpackProgress,
    ) -> UnpackResult<HardLinkOutcome> {
        let target = link_name(entry)?;
        let names = components(&target)?;
        let Some((original, parent)) = names.split_last() else {
            return Err(refuse(entry, "links to the destination itself"));
        };
        if let Some(link_target) = progress.omitted.get(&names.join(&b'/')) {
            return Ok(HardLinkOutcome::Omitted(link_target.clone()));
        }

        // A file that existed before the copy must not get a new name. It may only be private because of its
        // directory's mode, and a link in another directory would expose it to other users.
        let original_dir = self.walk(parent.iter().copied()).map_err(|e| self.failed(name, e))?;
        let original_type = match fs::statat(&original_dir, *original, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if self.was_created_here(&stat) => {
                Some(fs::FileType::from_raw_mode(stat.st_mode))
            }
            _ => None,
        };
        match original_type {
            Some(fs::FileType::RegularFile) => {}
            Some(fs::FileType::Symlink) => {
                let link_target = fs::readlinkat(&original_dir, *original, Vec::new());
                let link_target = link_target.map_err(|e| self.failed(name, e))?.into_bytes();
                // The target is relative, so from another depth it may point outside the destination.
                if !stays_inside(&link_target, depth) {
                    return Ok(HardLinkOutcome::Omitted(Some(link_target)));
                }
            }
            _ => return Err(refuse(entry, "links to something other than a file in this copy")),
        }

        // If the entry links a file to itself, replacing it would delete the file.
        let current_names = self.levels.iter().map(|level| level.name.as_slice());
        let is_same_dir = current_names.eq(parent.iter().copied());
        if is_same_dir && *original == name {
            return Ok(HardLinkOutcome::Created);
        }

        // Without `AT_SYMLINK_FOLLOW`, the kernel links a symbolic link itself, not its target.
        self.replace(name, |current| {
            fs::linkat(&original_dir, *original, current, name, AtFlags::empty())
        })?;
        Ok(HardLinkOutcome::Created)
    }

    /// Calls `create` to make the file or link `name` in the current directory. If the name exists, this removes it and
    /// tries again, so an existing file is never opened or written through.
    fn replace<T>(
        &mut self,
        name: &[u8],
        create: impl Fn(&OwnedFd) -> Result<T, Errno>,
    ) -> UnpackResult<T> {
        let path_hash = self.created_path_hashes.hasher().hash_one(self.path(name));
        let is_new_spelling = self.created_path_hashes.insert(path_hash);

        let result = match create(&self.current) {
            // The archive has not used this path before, yet it leads to a file of this copy. So the file system treats
            // two names as one, such as `xt_MARK.h` and `xt_mark.h`, and replacing the file would silently lose it.
            Err(Errno::EXIST) if is_new_spelling && self.is_own_file(name) => {
                let rule = "would overwrite another copied entry, because the host file system is case-insensitive";
                return Err(self.refused(name, rule));
            }
            Err(Errno::EXIST) => fs::unlinkat(&self.current, name, AtFlags::empty())
                .and_then(|()| create(&self.current)),
            result => result,
        };
        result.map_err(|e| self.failed(name, e))
    }

    /// Whether `name` in the current directory is a file or link that this copy has created.
    fn is_own_file(&self, name: &[u8]) -> bool {
        fs::statat(&self.current, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|stat| {
            !fs::FileType::from_raw_mode(stat.st_mode).is_dir() && self.was_created_here(&stat)
        })
    }

    /// Makes the directory with these components the current one.
    fn enter(&mut self, names: &[&[u8]]) -> UnpackResult<()> {
        let common =
            self.levels.iter().zip(names).take_while(|(level, name)| level.name == **name).count();
        self.leave(common)?;
        for name in &names[common..] {
            self.descend(name)?;
        }
        Ok(())
    }

    fn descend(&mut self, name: &[u8]) -> UnpackResult<()> {
        self.current = fs::openat(&self.current, name, DIR_FLAGS, Mode::empty())
            .map_err(|e| self.failed(name, e))?;
        self.levels.push(AncestorDir { name: name.to_vec(), attributes: None });
        Ok(())
    }

    /// Leaves all but the first `keep` levels, the deepest first, and applies their attributes.
    fn leave(&mut self, keep: usize) -> UnpackResult<()> {
        while self.levels.len() > keep {
            let Some(level) = self.levels.pop() else {
                break;
            };
            if let Some(attributes) = level.attributes {
                attributes.apply(&self.current).map_err(|e| self.failed(&level.name, e))?;
            }
            // Only the root and the current directory are kept open, so the parent is opened again from the root.
            let names = self.levels.iter().map(|level| level.name.as_slice());
            self.current = self.walk(names).map_err(|e| self.failed(b"", e))?;
        }
        Ok(())
    }

    /// Opens the directory with these components, one at a time from the root, without following links.
    fn walk<'n>(&self, names: impl IntoIterator<Item = &'n [u8]>) -> Result<OwnedFd, Errno> {
        let mut dir = rustix::io::fcntl_dupfd_cloexec(&self.root, 0)?;
        for name in names {
            dir = fs::openat(&dir, name, DIR_FLAGS, Mode::empty())?;
        }
        Ok(dir)
    }

    /// Applies the attributes of the directories that the copy has not left yet.
    pub(super) fn finish(mut self) -> UnpackResult<()> {
        self.leave(0)?;
        match self.root_attributes {
            Some(attributes) if self.made => {
                attributes.apply(&self.root).map_err(|e| self.failed(b"", e))
            }
            _ => Ok(()),
        }
    }

    /// Returns the host path of `name` in the current directory. It is never opened.
    fn path(&self, name: &[u8]) -> PathBuf {
        let names = self.levels.iter().map(|level| level.name.as_slice()).chain([name]);
        self.path.join(names.map(OsStr::from_bytes).collect::<PathBuf>())
    }

    /// Describes an error. If a component that should be a directory is a link or a file, the kernel returns `ENOTDIR`
    /// or `ELOOP`.
    fn failed(&self, name: &[u8], errno: Errno) -> UnpackFailure {
        let rule = match errno {
            Errno::NOTDIR | Errno::LOOP => "has a path component that is not a directory",
            Errno::ISDIR => "would replace a directory",
            Errno::NOENT => "is in a directory that is not part of the copy",
            _ => return UnpackFailure::Write { path: self.path(name), source: errno.into() },
        };
        self.refused(name, rule)
    }

    fn refused(&self, name: &[u8], rule: &'static str) -> UnpackFailure {
        let path = self.path(name);
        let entry = path.strip_prefix(&self.path).unwrap_or(&path);
        UnpackFailure::Refused { entry: entry.as_os_str().as_bytes().to_vec(), rule }
    }
}

/// Whether a symbolic link stays inside the destination, provided that all other links do. `depth` is the number of
/// directories between the destination and the link.
fn stays_inside(target: &[u8], depth: usize) -> bool {
    if target.starts_with(b"/") {
        return false;
    }
    // `..` is only allowed at the start, where it climbs through real directories that can be counted. Later, its
    // effect cannot be known from the text: if `a` is a link to `.`, then `a/..` is outside.
    let leading_parents = split_path(target).take_while(|name| *name == b"..").count();
    let has_later_parent = split_path(target).skip(leading_parents).any(|name| name == b"..");
    leading_parents <= depth && !has_later_parent
}

/// Returns the components of a path, without empty ones and `.`.
fn split_path(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|b| *b == b'/').filter(|name| !name.is_empty() && *name != b".")
}

/// The device and inode number, which identify a file on the host. The type of the device number depends on the
/// platform.
fn identity(stat: &fs::Stat) -> (i128, u64) {
    (i128::from(stat.st_dev), stat.st_ino)
}

fn link_name<R: Read>(entry: &Entry<'_, R>) -> UnpackResult<Vec<u8>> {
    match entry.link_name_bytes() {
        Some(name) if name.len() > PATH_BYTES_MAX => {
            Err(refuse(entry, "leads to a path longer than 4096 bytes"))
        }
        Some(name) if !name.is_empty() && !name.contains(&0) => Ok(name.into_owned()),
        _ => Err(refuse(entry, "is a link without a valid target")),
    }
}

/// Splits an entry's name into components. Refuses a name that is absolute, or that contains `..` or NUL.
fn components(name: &[u8]) -> UnpackResult<Vec<&[u8]>> {
    let refused = |rule| Err(UnpackFailure::Refused { entry: name.to_vec(), rule });
    if name.starts_with(b"/") {
        return refused("has an absolute path");
    }
    if name.contains(&0) {
        return refused("has NUL in its name");
    }
    let names: Vec<&[u8]> = split_path(name).collect();
    if names.contains(&&b".."[..]) {
        return refused("has `..` in its name");
    }
    Ok(names)
}
