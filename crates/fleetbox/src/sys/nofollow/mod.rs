//! File operations that stay safe when another user, or a guest, can plant symbolic links along the path.
//!
//! Under sudo, root works in a directory tree that belongs to an ordinary user. That user can replace any name in the
//! tree with a link at any time, so checking a path before using it proves nothing. A *privileged* process (real root,
//! not root of a single-user namespace) therefore uses *strict* mode: [`open_dir_strict`] opens one component at a
//! time, relative to the previous directory (openat(2) with `O_NOFOLLOW`), and the operation then acts on the last name
//! relative to the open parent. A link is only followed if root owns both the link and its directory, as with
//! `/var/run`.
//!
//! An unprivileged process gains nothing from this, and follows links as usual, so that a user can keep a cache on
//! another disk. The exception is a directory that a guest or a confined process can write to: see
//! [`open_untrusted_file`] and [`parent_below`].
//!
//! Whatever root creates in a directory of the invoking user (who ran sudo) is given to that user immediately. VMMs run
//! as that user, and by the time one starts, the file may have several hard links and could not be given away safely.

use std::ffi::{CStr, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Stat, Uid};
use rustix::io::Errno;

use super::system;
use crate::base::absent::absent_is_none;
use crate::sys::user::{self, is_privileged};

/// The number of links that Linux follows in one path (`path_resolution(7)`).
const LINKS_MAX: usize = 40;
/// The deepest tree that can be removed. fleetbox's own directories are at most six levels deep.
const DEPTH_MAX: usize = 64;
/// How many times an operation is attempted if it keeps racing with other processes.
const ATTEMPTS_MAX: usize = 100;

/// The flags for opening a directory only to reach its entries.
const TRAVERSE_DIR: OFlags =
    system::files::TRAVERSE.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens a directory, in strict mode if this process is privileged.
pub(crate) fn open_dir(path: &Path) -> io::Result<OwnedFd> {
    if is_privileged() { open_dir_strict(path) } else { open_dir_following_links(path) }
}

/// Opens a file, or a directory if the flags contain `DIRECTORY`. A new file is accessible to its owner only.
pub(crate) fn open_file(path: &Path, flags: OFlags) -> io::Result<File> {
    open_file_as(path, flags, is_privileged())
}

fn open_file_as(path: &Path, flags: OFlags, strict: bool) -> io::Result<File> {
    if strict {
        let (dir, name) = open_parent(path)?;
        return open_checked(&dir, name, flags, is_named_by_owner);
    }
    let mode = Mode::RUSR | Mode::WUSR;
    Ok(rustix::fs::openat(CWD, path, flags | OFlags::CLOEXEC, mode)?.into())
}

/// Opens a file in a directory that a confined process can write to. That process may have put anything there, such as
/// a symbolic or hard link to a host file, so both are refused even if this process is unprivileged.
pub(crate) fn open_untrusted_file(path: &Path, flags: OFlags) -> io::Result<File> {
    let (dir, name) = open_parent(path)?;
    open_checked(&dir, name, flags, has_one_name)
}

/// Opens a file for reading whose path was read from a record stored below `root`. The owner of `root` can write any
/// path into a record, so under sudo a file outside `root` is opened with the invoking user's permissions. Inside
/// `root`, the state directory, strict mode is enough, and the invoking user may be unable to open files that were
/// created under sudo.
pub(crate) fn open_recorded(root: &Path, path: &Path) -> io::Result<File> {
    if is_below(root, path) {
        return open_file(path, OFlags::RDONLY);
    }
    user::open_as_invoking(path)
}

/// Opens the parent directory of `file`, and returns it with the file's name. `file` is relative to `base` and must not
/// contain `..`. With `create_missing`, missing directories are created.
///
/// No link below `base` is followed, because a guest that has the directory mounted can create one at any time.
pub(crate) fn parent_below<'f>(
    base: &Path,
    file: &'f Path,
    create_missing: bool,
) -> io::Result<(OwnedFd, &'f OsStr)> {
    let mut dir = open_dir_following_links(base)?;
    for part in file.parent().unwrap_or(file).components() {
        let Component::Normal(name) = part else { return Err(io::ErrorKind::InvalidInput.into()) };
        // These are the user's own directories, not private state, so the umask decides their mode.
        if create_missing
            && let Err(e) = rustix::fs::mkdirat(&dir, name, Mode::from_raw_mode(0o777))
            && e != Errno::EXIST
        {
            return Err(e.into());
        }
        dir = open_child_dir(&dir, name)?;
    }
    Ok((dir, file.file_name().ok_or(io::ErrorKind::InvalidInput)?))
}

/// Opens a regular file below `base` for appending, and creates it if necessary. No link below `base` is followed.
pub fn append_below(base: &Path, file: &Path) -> io::Result<File> {
    let (dir, name) = parent_below(base, file, false)?;
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE;
    open_checked(&dir, name, flags, has_one_name)
}

/// Whether `path` lies below `root`, judging by its text alone. Links are not resolved.
pub(crate) fn is_below(root: &Path, path: &Path) -> bool {
    path.starts_with(root) && !path.components().any(|part| part == Component::ParentDir)
}

/// Opens the entry `name` of `dir`. Fails if it is a symbolic link, or is not the kind that `flags` asks for (a regular
/// file or a directory). A regular file must also pass `is_trusted`, which receives the status of the file and of
/// `dir`.
fn open_checked(
    dir: &OwnedFd,
    name: &OsStr,
    flags: OFlags,
    is_trusted: impl Fn(&Stat, &Stat) -> bool,
) -> io::Result<File> {
    // The file can only be checked reliably once it is open, so opening must be harmless. Truncation is postponed until
    // after the check, and `NONBLOCK` keeps open(2) from hanging if the name is a FIFO.
    let safe_flags =
        (flags - OFlags::TRUNC) | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = File::from(rustix::fs::openat(dir, name, safe_flags, Mode::RUSR | Mode::WUSR)?);

    let file_stat = rustix::fs::fstat(&file)?;
    let dir_stat = rustix::fs::fstat(dir)?;
    let file_type = FileType::from_raw_mode(file_stat.st_mode);
    let is_acceptable = if flags.contains(OFlags::DIRECTORY) {
        file_type == FileType::Directory
    } else {
        file_type == FileType::RegularFile && is_trusted(&file_stat, &dir_stat)
    };
    if !is_acceptable {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "an unexpected file exists at this path",
        ));
    }

    if flags.contains(OFlags::CREATE) {
        chown_to_invoking_user(&file, &file_stat, &dir_stat);
    }
    if flags.contains(OFlags::TRUNC) {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Whether the file has no other hard links.
fn has_one_name(file: &Stat, _dir: &Stat) -> bool {
    file.st_nlink == 1
}

/// Whether only root or the file's owner can have put the file in this directory.
///
/// Depending on `fs.protected_hardlinks` (`proc_sys_fs(5)`), a user can hard-link anyone's file into their own
/// directory. Refusing all hard links is not an option, because disk layers are shared that way. So a file with several
/// names is accepted if nobody but root or its owner can write to the directory.
fn is_named_by_owner(file: &Stat, dir: &Stat) -> bool {
    let others_can_write = Mode::from_raw_mode(dir.st_mode).intersects(Mode::WGRP | Mode::WOTH);
    let has_trusted_owner = dir.st_uid == 0 || dir.st_uid == file.st_uid;
    file.st_nlink == 1 || (has_trusted_owner && !others_can_write)
}

/// Gives a root-owned file or directory to the invoking user, if its parent `dir` belongs to that user.
fn chown_to_invoking_user(created: impl AsFd, stat: &Stat, dir: &Stat) {
    if stat.st_uid == 0 && dir.st_uid != 0 && user::invoking_uid() == Some(dir.st_uid) {
        let uid = Uid::from_raw(dir.st_uid);
        let gid = Gid::from_raw(dir.st_gid);
        // This can fail, because some file systems have no owners. Whatever still belongs to root when the command ends
        // is given away then, if possible.
        let _ = rustix::fs::fchown(created, Some(uid), Some(gid));
    }
}

/// Creates a directory that only its owner can access. Fails if it already exists.
pub(crate) fn make_dir(path: &Path) -> io::Result<()> {
    let (dir, name) = open_parent(path)?;
    Ok(make_child_dir(&dir, name)?)
}

fn make_child_dir(dir: &OwnedFd, name: &OsStr) -> rustix::io::Result<()> {
    rustix::fs::mkdirat(dir, name, Mode::RWXU)?;
    let created = open_child_dir(dir, name)?;
    chown_to_invoking_user(&created, &rustix::fs::fstat(&created)?, &rustix::fs::fstat(dir)?);
    Ok(())
}

/// Creates a directory and its missing parents, accessible to their owner only. It tolerates another process removing
/// the directory at the same time, which can of course also happen right afterwards.
pub(crate) fn make_dirs(path: &Path) -> io::Result<()> {
    make_dirs_as(path, is_privileged())
}

fn make_dirs_as(path: &Path, strict: bool) -> io::Result<()> {
    // With a concurrent removal, mkdir can find that the name exists, and the following open can find it gone.
    let is_race =
        |e: &io::Error| matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists);
    retry_on_race(is_race, || make_missing_dirs(path, strict))
}

fn make_missing_dirs(path: &Path, strict: bool) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    if !strict {
        return std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    }
    if absent_is_none(open_dir_strict(path))?.is_some() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        make_missing_dirs(parent, strict)?;
    }
    let (dir, name) = open_parent(path)?;
    match make_child_dir(&dir, name) {
        // Another process may have made it meanwhile.
        Ok(()) | Err(Errno::EXIST) => open_dir_strict(path).map(drop),
        Err(e) => Err(e.into()),
    }
}

/// Repeats `change`, up to [`ATTEMPTS_MAX`] times, while it fails with an error that `is_race` attributes to another
/// process.
fn retry_on_race(
    is_race: impl Fn(&io::Error) -> bool,
    change: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    for _ in 1..ATTEMPTS_MAX {
        match change() {
            Err(e) if is_race(&e) => {}
            result => return result,
        }
    }
    change()
}

/// Renames a file or directory within one file system.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let (from_dir, from_name) = open_parent(from)?;
    let (to_dir, to_name) = open_parent(to)?;
    Ok(rustix::fs::renameat(&from_dir, from_name, &to_dir, to_name)?)
}

/// Atomically swaps two entries of one file system. Both names exist at every instant.
pub(crate) fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    use rustix::fs::{RenameFlags, renameat_with};
    let (one_dir, one_name) = open_parent(one)?;
    let (other_dir, other_name) = open_parent(other)?;
    Ok(renameat_with(&one_dir, one_name, &other_dir, other_name, RenameFlags::EXCHANGE)?)
}

/// Creates a hard link. If `from` is a symbolic link, it is linked itself and not followed.
pub(crate) fn hard_link(from: &Path, to: &Path) -> io::Result<()> {
    let (from_dir, from_name) = open_parent(from)?;
    let (to_dir, to_name) = open_parent(to)?;
    Ok(rustix::fs::linkat(&from_dir, from_name, &to_dir, to_name, AtFlags::empty())?)
}

/// Makes a symbolic link to `target`.
pub(crate) fn symlink(target: &Path, link: &Path) -> io::Result<()> {
    let (dir, name) = open_parent(link)?;
    Ok(rustix::fs::symlinkat(target, &dir, name)?)
}

/// Removes a file or a link.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    let (dir, name) = open_parent(path)?;
    Ok(rustix::fs::unlinkat(&dir, name, AtFlags::empty())?)
}

/// Removes a directory and everything in it, including entries that other processes add meanwhile. Links are removed
/// without touching their targets.
pub(crate) fn remove_dir_all(path: &Path) -> io::Result<()> {
    let is_race = |e: &io::Error| e.kind() == io::ErrorKind::DirectoryNotEmpty;
    retry_on_race(is_race, || remove_dir_all_once(path))
}

fn remove_dir_all_once(path: &Path) -> io::Result<()> {
    if !is_privileged() {
        // The standard library also holds each directory open and follows no links inside the tree.
        return std::fs::remove_dir_all(path);
    }
    let (dir, name) = open_parent(path)?;
    remove_below(&dir, &c_string(name)?)
}

/// Removes the subdirectory `name` of `dir`, and everything in it. Links are not followed.
pub(crate) fn remove_below(dir: &OwnedFd, name: &CStr) -> io::Result<()> {
    remove_entries(&open_child_dir(dir, name)?, DEPTH_MAX)?;
    Ok(rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR)?)
}

/// Empties `dir`, descending at most `depth` more levels.
fn remove_entries(dir: &OwnedFd, depth: usize) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if [c".", c".."].contains(&name) {
            continue;
        }
        match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
            // The entry is a directory: `unlink` then fails with EISDIR on Linux, and with EPERM elsewhere (unlink(2)).
            Err(Errno::ISDIR | Errno::PERM) if depth > 0 => {
                remove_entries(&open_child_dir(dir, name)?, depth - 1)?;
                rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR)?;
            }
            Err(e) if e != Errno::NOENT => return Err(e.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Opens the subdirectory `name` of `dir`. Fails if it is a link.
pub(crate) fn open_child_dir(
    dir: impl AsFd,
    name: impl rustix::path::Arg,
) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(dir, name, flags, Mode::empty())
}

/// Opens the parent directory of `path`, and returns it with the path's last component.
fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    Ok((open_dir(parent)?, name))
}

fn open_dir_following_links(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::openat(CWD, path, TRAVERSE_DIR, Mode::empty())?)
}

/// Opens a directory one component at a time, and only follows links that [`check_link`] accepts.
///
/// The kernel can either follow a link or refuse it, but cannot decide by its owner, so this resolves links itself.
/// Each step starts from an open descriptor, so replacing a component that was already passed has no effect.
fn open_dir_strict(path: &Path) -> io::Result<OwnedFd> {
    let path = std::path::absolute(path)?;
    // A stack of the components that remain to be opened, with the next one on top.
    let mut pending = reversed_components(&path);
    let mut current = open_dir_following_links(Path::new("/"))?;
    let mut links_seen = 0;

    while let Some(name) = pending.pop() {
        let name = name.as_os_str();
        match rustix::fs::openat(&current, name, TRAVERSE_DIR | OFlags::NOFOLLOW, Mode::empty()) {
            Ok(dir) => current = dir,
            // For a link, Linux returns ENOTDIR and other systems return ELOOP (open(2)). An ordinary file also causes
            // ENOTDIR, so check what the entry is.
            Err(e @ (Errno::NOTDIR | Errno::LOOP)) => {
                let stat = rustix::fs::statat(&current, name, AtFlags::SYMLINK_NOFOLLOW)?;
                let is_link = FileType::from_raw_mode(stat.st_mode) == FileType::Symlink;
                links_seen += 1;
                if !is_link || links_seen > LINKS_MAX {
                    return Err(e.into());
                }
                check_link(&path, name, &stat, &rustix::fs::fstat(&current)?)?;

                // Continue with the components of the link's target, which get the same checks.
                let target = rustix::fs::readlinkat(&current, name, Vec::new())?;
                let target = OsString::from_vec(target.into_bytes());
                if Path::new(&target).is_absolute() {
                    current = open_dir_following_links(Path::new("/"))?;
                }
                pending.extend(reversed_components(Path::new(&target)));
            }
            Err(e) => return Err(e.into()),
        }
    }
    Ok(current)
}

/// The components of a path from last to first, without the root and `.`.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let parts = path.components().rev();
    parts
        .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir))
        .map(|part| part.as_os_str().to_owned())
        .collect()
}

/// Refuses a link that an ordinary user owns, or could have moved into place because they own its directory.
fn check_link(path: &Path, name: &OsStr, link: &Stat, dir: &Stat) -> io::Result<()> {
    if link.st_uid == 0 && dir.st_uid == 0 {
        return Ok(());
    }
    let name = name.to_string_lossy();
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        format!(
            "refusing to follow the link {} in the path {} as root: it belongs to user {}",
            name.escape_debug(),
            path.display(),
            if link.st_uid == 0 { dir.st_uid } else { link.st_uid }
        ),
    ))
}

fn c_string(name: &OsStr) -> io::Result<std::ffi::CString> {
    Ok(std::ffi::CString::new(name.as_bytes())?)
}

#[cfg(test)]
mod tests;
