//! Owns the destination of a directory while it is filled. It must not open more than one component of a path at a
//! time, or follow a link.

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

/// The maximum depth of a directory. To return to a directory, the tree opens every component from the destination on.
const DEPTH_MAX: usize = 500;

/// The destination while it is filled. The directory of the last entry is kept open.
pub(super) struct DestinationTree {
    /// The path, for messages.
    path: PathBuf,
    root: OwnedFd,
    /// Whether this copy has made the root. Only then does the root get its attributes.
    made: bool,
    root_attributes: Option<Attributes>,
    levels: Vec<AncestorDir>,
    current: OwnedFd,
    /// The files of this copy. `None` if this copy has made the root, which then has no other files.
    created_files: Option<HashSet<(i128, u64)>>,
    /// The hashes of the paths of this copy's files and links, as the guest spells them.
    created_path_hashes: HashSet<u64>,
}

/// A directory on the way to the open one. Its attributes are set when the copy leaves it, because its mode may forbid
/// writing to it, and every new entry changes its time.
struct AncestorDir {
    name: Vec<u8>,
    attributes: Option<Attributes>,
}

/// Whether a hard link was made.
enum HardLinkOutcome {
    Created,
    /// What it names was left out, or is a symbolic link with this target, which would lead out of the destination.
    Omitted(Option<Vec<u8>>),
}

impl DestinationTree {
    pub(super) fn new(dir: TargetDir) -> UnpackResult<Self> {
        let TargetDir { dir: root, made, path } = dir;
        let current = rustix::io::fcntl_dupfd_cloexec(&root, 0)
            .map_err(|e| UnpackFailure::Write { path: path.clone(), source: e.into() })?;
        let created_files = (!made).then(HashSet::new);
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

    pub(super) fn add<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        tally: &mut UnpackProgress,
    ) -> UnpackResult<()> {
        let full = entry.path_bytes().into_owned();
        let names = components(&full)?;
        let kind = entry.header().entry_type();
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let Some((name, parent)) = names.split_last() else {
            if kind != EntryType::Directory {
                return Err(refuse(entry, "would replace the destination"));
            }
            self.root_attributes = Some(Attributes::from_entry(entry, tally.mask)?);
            tally.report.entries += 1;
            return Ok(());
        };
        if names.len() > DEPTH_MAX {
            return Err(refuse(entry, "is nested deeper than 500 directories"));
        }
        self.enter(parent)?;
        match kind {
            EntryType::Directory => {
                self.add_dir(name, Attributes::from_entry(entry, tally.mask)?)?
            }
            EntryType::Symlink => {
                let target = link_name(entry)?;
                if !stays_inside(&target, parent.len()) {
                    tally.leave_out(names.join(&b'/'), Some(target));
                    return Ok(());
                }
                self.add_symlink(name, &target, Attributes::from_entry(entry, tally.mask)?)?;
            }
            EntryType::Link => match self.add_hard_link(name, parent.len(), entry, tally)? {
                HardLinkOutcome::Created => {}
                HardLinkOutcome::Omitted(target) => {
                    tally.leave_out(names.join(&b'/'), target);
                    return Ok(());
                }
            },
            EntryType::Fifo | EntryType::Char | EntryType::Block => {
                tally.leave_out(names.join(&b'/'), None);
                return Ok(());
            }
            // `add_file` counts the entry itself.
            kind if is_file(kind) => return self.add_file(name, entry, tally),
            _ => return Err(refuse(entry, "is not a file, directory or link")),
        }
        tally.report.entries += 1;
        Ok(())
    }

    fn add_file<R: Read>(
        &mut self,
        name: &[u8],
        entry: &mut Entry<'_, R>,
        tally: &mut UnpackProgress,
    ) -> UnpackResult<()> {
        let create = |dir: &OwnedFd| fs::openat(dir, name, CREATE_FLAGS, Mode::RUSR | Mode::WUSR);
        let file = self.replace(name, create)?;
        self.record_created(name)?;
        write_file(entry, &mut File::from(file), &self.path(name), tally)
    }

    fn add_dir(&mut self, name: &[u8], attributes: Attributes) -> UnpackResult<()> {
        let mode = match fs::mkdirat(&self.current, name, Mode::RWXU) {
            Ok(()) => attributes.mode,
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

    /// Notes that the file or link was made by this copy, so that it may get more names.
    fn record_created(&mut self, name: &[u8]) -> UnpackResult<()> {
        if self.created_files.is_some() {
            let stat = fs::statat(&self.current, name, AtFlags::SYMLINK_NOFOLLOW)
                .map_err(|e| self.failed(name, e))?;
            self.created_files.get_or_insert_default().insert(identity(&stat));
        }
        Ok(())
    }

    /// Adds another name for a file or link of this copy, which is found without following links. Files that existed
    /// before get no new names: in their old directory, fewer users may be able to read them. `depth` is the number of
    /// directories above the new name.
    fn add_hard_link<R: Read>(
        &mut self,
        name: &[u8],
        depth: usize,
        entry: &Entry<'_, R>,
        tally: &UnpackProgress,
    ) -> UnpackResult<HardLinkOutcome> {
        let target = link_name(entry)?;
        let names = components(&target)?;
        let Some((old, parent)) = names.split_last() else {
            return Err(refuse(entry, "links to the destination itself"));
        };
        if let Some(left_out) = tally.omitted.get(&names.join(&b'/')) {
            return Ok(HardLinkOutcome::Omitted(left_out.clone()));
        }
        let dir = self.walk(parent.iter().copied()).map_err(|e| self.failed(name, e))?;
        let kind = fs::statat(&dir, *old, AtFlags::SYMLINK_NOFOLLOW).ok().and_then(|stat| {
            let is_ours = self
                .created_files
                .as_ref()
                .is_none_or(|created_files| created_files.contains(&identity(&stat)));
            is_ours.then_some(fs::FileType::from_raw_mode(stat.st_mode))
        });
        match kind {
            Some(fs::FileType::RegularFile) => {}
            Some(fs::FileType::Symlink) => {
                let link = fs::readlinkat(&dir, *old, Vec::new());
                let link = link.map_err(|e| self.failed(name, e))?.into_bytes();
                // At another depth, the same target may lead out.
                if !stays_inside(&link, depth) {
                    return Ok(HardLinkOutcome::Omitted(Some(link)));
                }
            }
            _ => return Err(refuse(entry, "links to something other than a file in this copy")),
        }
        let same = self.levels.iter().map(|level| level.name.as_slice()).eq(parent.iter().copied());
        if same && *old == name {
            return Ok(HardLinkOutcome::Created);
        }
        // Without `AT_SYMLINK_FOLLOW`, the kernel links the name itself, not the target of a link.
        self.replace(name, |current| fs::linkat(&dir, *old, current, name, AtFlags::empty()))?;
        Ok(HardLinkOutcome::Created)
    }

    /// Makes a new file or link called `name`, and first removes an existing one of this name.
    fn replace<T>(
        &mut self,
        name: &[u8],
        make: impl Fn(&OwnedFd) -> Result<T, Errno>,
    ) -> UnpackResult<T> {
        let is_new = self
            .created_path_hashes
            .insert(self.created_path_hashes.hasher().hash_one(self.path(name)));
        let made = match make(&self.current) {
            Err(Errno::EXIST) if is_new && self.is_own_file(name) => {
                let rule = "would overwrite another copied entry, because the host file system is case-insensitive";
                return Err(self.refused(name, rule));
            }
            Err(Errno::EXIST) => fs::unlinkat(&self.current, name, AtFlags::empty())
                .and_then(|()| make(&self.current)),
            made => made,
        };
        made.map_err(|e| self.failed(name, e))
    }

    fn is_own_file(&self, name: &[u8]) -> bool {
        fs::statat(&self.current, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|stat| {
            !fs::FileType::from_raw_mode(stat.st_mode).is_dir()
                && self
                    .created_files
                    .as_ref()
                    .is_none_or(|created_files| created_files.contains(&identity(&stat)))
        })
    }

    /// Opens the directory with these components, and leaves those that are not on its path.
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

    /// Leaves all but the first `keep` levels, the deepest first.
    fn leave(&mut self, keep: usize) -> UnpackResult<()> {
        while self.levels.len() > keep {
            let Some(level) = self.levels.pop() else {
                break;
            };
            if let Some(attributes) = level.attributes {
                attributes.apply(&self.current).map_err(|e| self.failed(&level.name, e))?;
            }
            let names = self.levels.iter().map(|level| level.name.as_slice());
            self.current = self.walk(names).map_err(|e| self.failed(b"", e))?;
        }
        Ok(())
    }

    fn walk<'n>(&self, names: impl IntoIterator<Item = &'n [u8]>) -> Result<OwnedFd, Errno> {
        let mut dir = rustix::io::fcntl_dupfd_cloexec(&self.root, 0)?;
        for name in names {
            dir = fs::openat(&dir, name, DIR_FLAGS, Mode::empty())?;
        }
        Ok(dir)
    }

    pub(super) fn finish(mut self) -> UnpackResult<()> {
        self.leave(0)?;
        match self.root_attributes {
            Some(attributes) if self.made => {
                attributes.apply(&self.root).map_err(|e| self.failed(b"", e))
            }
            _ => Ok(()),
        }
    }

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

/// Whether a link stays inside the destination, provided that all other links do. `depth` is the number of directories
/// between the destination and the link. Only the beginning of a target may contain `..`: `a/..` would lead out of the
/// destination if `a` is itself a link.
fn stays_inside(link: &[u8], depth: usize) -> bool {
    let parts = || link.split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".");
    let climbs = parts().take_while(|part| *part == b"..").count();
    !link.starts_with(b"/") && climbs <= depth && parts().skip(climbs).all(|part| part != b"..")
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

/// The components of a name, without empty ones and `.`.
fn components(name: &[u8]) -> UnpackResult<Vec<&[u8]>> {
    let refused = |rule| Err(UnpackFailure::Refused { entry: name.to_vec(), rule });
    if name.starts_with(b"/") {
        return refused("has an absolute path");
    }
    if name.contains(&0) {
        return refused("has NUL in its name");
    }
    let names: Vec<&[u8]> =
        name.split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
    if names.contains(&&b".."[..]) {
        return refused("has `..` in its name");
    }
    Ok(names)
}
