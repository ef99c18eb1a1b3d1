//! Owns opening files and directories by paths that another user may have tampered with: names are opened one by one,
//! and no link that another user could have made is followed. It must not know what the files are for.
//!
//! A process of root may work in a directory tree of an ordinary user, as under sudo. That user can replace any name in
//! the tree at any time, so a check of a path before its use is worthless. Each name of a path is therefore opened
//! relative to the directory before it (openat(2), `O_NOFOLLOW`). A link in the path is followed only if root made it
//! in a directory that root owns, such as `/var/run`. A process of an ordinary user gains nothing by this and follows
//! links as usual: the user may keep a cache on another disk.
//!
//! What root makes under sudo in a directory of the invoking user belongs to that user from the start. VMMs run as
//! that user, and a file that has several names by then could not be given away safely.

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
/// How deep a tree may be that is removed. fleetbox's own directories are at most six levels deep.
const DEPTH_MAX: usize = 64;
/// How often a change is attempted that other processes interfere with.
const ATTEMPTS_MAX: usize = 100;

/// The flags to open a directory in order to reach its entries.
const TRAVERSE_DIR: OFlags =
    system::files::TRAVERSE.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens a directory as the head of this file describes.
pub(crate) fn open_dir(path: &Path) -> io::Result<OwnedFd> {
    if is_privileged() { open_dir_strict(path) } else { open_dir_following_links(path) }
}

/// Opens a file, or a directory if the flags have `DIRECTORY`. A new file is readable by its owner only.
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

/// Opens a file in a directory that a confined process can write to. The process may have put anything there, such as a
/// link to a file of the host, so the name is not trusted even if this process runs as an ordinary user.
pub(crate) fn open_strange_file(path: &Path, flags: OFlags) -> io::Result<File> {
    let (dir, name) = open_parent(path)?;
    open_checked(&dir, name, flags, |file, _| file.st_nlink == 1)
}

/// Opens a file for reading whose path is in a record below `root`. Whoever owns `root` may have written any path there.
/// So under sudo, a file that is not below `root` is opened with the rights of the invoking user.
pub(crate) fn open_recorded(root: &Path, path: &Path) -> io::Result<File> {
    if is_below(root, path) {
        return open_file(path, OFlags::RDONLY);
    }
    user::open_as_invoking(path)
}

/// Opens the directory of `file`, a relative path without `..` below `base`, and returns it with the file's name. No link below
/// `base` is followed, because a guest with a live mount may make one at any time. `make` makes missing directories.
pub(crate) fn parent_below<'f>(
    base: &Path,
    file: &'f Path,
    make: bool,
) -> io::Result<(OwnedFd, &'f OsStr)> {
    let mut dir = open_dir_following_links(base)?;
    for part in file.parent().unwrap_or(file).components() {
        let Component::Normal(name) = part else { return Err(io::ErrorKind::InvalidInput.into()) };
        if make
            && let Err(e) = rustix::fs::mkdirat(&dir, name, Mode::from_raw_mode(0o777))
            && e != Errno::EXIST
        {
            return Err(e.into());
        }
        dir = open_child_dir(&dir, name)?;
    }
    Ok((dir, file.file_name().ok_or(io::ErrorKind::InvalidInput)?))
}

/// Opens or makes a regular file below `base` in order to append to it. No link below `base` is followed.
pub fn append_below(base: &Path, file: &Path) -> io::Result<File> {
    let (dir, name) = parent_below(base, file, false)?;
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE;
    open_checked(&dir, name, flags, |file, _| file.st_nlink == 1)
}

/// Whether the path leads below `root` if there are no links in it.
pub(crate) fn is_below(root: &Path, path: &Path) -> bool {
    path.starts_with(root) && !path.components().any(|part| part == Component::ParentDir)
}

/// Opens a file by its name in the open directory `dir`, unless the name is a link, the file is of another kind, or
/// `is_fine` refuses the status of the file and of the directory.
fn open_checked(
    dir: &OwnedFd,
    name: &OsStr,
    flags: OFlags,
    is_fine: impl Fn(&Stat, &Stat) -> bool,
) -> io::Result<File> {
    // A pipe in the file's place would make open(2) wait.
    let safe = (flags - OFlags::TRUNC) | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = File::from(rustix::fs::openat(dir, name, safe, Mode::RUSR | Mode::WUSR)?);
    let (stat, above) = (rustix::fs::fstat(&file)?, rustix::fs::fstat(dir)?);
    let is_dir = flags.contains(OFlags::DIRECTORY);
    let kind = if is_dir { FileType::Directory } else { FileType::RegularFile };
    if FileType::from_raw_mode(stat.st_mode) != kind || !(is_dir || is_fine(&stat, &above)) {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "an unexpected file exists at this path",
        ));
    }
    if flags.contains(OFlags::CREATE) {
        chown_to_invoking_user(&file, &stat, &above);
    }
    if flags.contains(OFlags::TRUNC) {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Whether only root or the file's owner can have given the file this name. A user may be able to give a name of their
/// own to any file (`fs.protected_hardlinks`, `proc_sys_fs(5)`). The layers of disks have several names on purpose.
fn is_named_by_owner(file: &Stat, dir: &Stat) -> bool {
    let is_private = !Mode::from_raw_mode(dir.st_mode).intersects(Mode::WGRP | Mode::WOTH);
    file.st_nlink == 1 || is_private && [0, file.st_uid].contains(&dir.st_uid)
}

/// Gives what root made to the user who called sudo, if it is in a directory of that user.
fn chown_to_invoking_user(made: impl AsFd, stat: &Stat, dir: &Stat) {
    if stat.st_uid == 0 && dir.st_uid != 0 && user::invoking_uid() == Some(dir.st_uid) {
        let (uid, gid) = (Uid::from_raw(dir.st_uid), Gid::from_raw(dir.st_gid));
        // Some file systems have no owners. What stays root's is given away when the command ends, if possible.
        let _ = rustix::fs::fchown(made, Some(uid), Some(gid));
    }
}

/// Makes a directory for its owner only. It is an error if it exists.
pub(crate) fn make_dir(path: &Path) -> io::Result<()> {
    let (dir, name) = open_parent(path)?;
    Ok(make_child_dir(&dir, name)?)
}

fn make_child_dir(dir: &OwnedFd, name: &OsStr) -> rustix::io::Result<()> {
    rustix::fs::mkdirat(dir, name, Mode::RWXU)?;
    let made = open_child_dir(dir, name)?;
    chown_to_invoking_user(&made, &rustix::fs::fstat(&made)?, &rustix::fs::fstat(dir)?);
    Ok(())
}

/// Makes a directory and its missing parents, for their owner only. Another process may remove the directory meanwhile,
/// and at any time afterwards.
pub(crate) fn make_dirs(path: &Path) -> io::Result<()> {
    make_dirs_as(path, is_privileged())
}

fn make_dirs_as(path: &Path, strict: bool) -> io::Result<()> {
    // The name may exist when the directory is made, and be gone when it is opened.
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
    if let Some(above) = path.parent() {
        make_missing_dirs(above, strict)?;
    }
    let (dir, name) = open_parent(path)?;
    match make_child_dir(&dir, name) {
        // Another process may have made it meanwhile.
        Ok(()) | Err(Errno::EXIST) => open_dir_strict(path).map(drop),
        Err(e) => Err(e.into()),
    }
}

/// Repeats `change` while it fails in a way that another process's change at the same moment causes.
fn retry_on_race(
    is_race: impl Fn(&io::Error) -> bool,
    change: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    for _ in 1..ATTEMPTS_MAX {
        match change() {
            Err(e) if is_race(&e) => {}
            done => return done,
        }
    }
    change()
}

/// Renames a file or directory within one file system.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let ((from_dir, from), (to_dir, to)) = (open_parent(from)?, open_parent(to)?);
    Ok(rustix::fs::renameat(&from_dir, from, &to_dir, to)?)
}

/// Exchanges two names of one file system. Both names exist at every instant.
pub(crate) fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    use rustix::fs::{RenameFlags, renameat_with};
    let ((one_dir, one), (other_dir, other)) = (open_parent(one)?, open_parent(other)?);
    Ok(renameat_with(&one_dir, one, &other_dir, other, RenameFlags::EXCHANGE)?)
}

/// Gives a file a second name. If `from` is a symbolic link, the link itself gets the name.
pub(crate) fn hard_link(from: &Path, to: &Path) -> io::Result<()> {
    let ((from_dir, from), (to_dir, to)) = (open_parent(from)?, open_parent(to)?);
    Ok(rustix::fs::linkat(&from_dir, from, &to_dir, to, AtFlags::empty())?)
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

/// Removes a directory and everything in it, also what other processes add meanwhile. Links in it are removed, and their
/// targets stay.
pub(crate) fn remove_dir_all(path: &Path) -> io::Result<()> {
    let is_race = |e: &io::Error| e.kind() == io::ErrorKind::DirectoryNotEmpty;
    retry_on_race(is_race, || remove_dir_all_once(path))
}

fn remove_dir_all_once(path: &Path) -> io::Result<()> {
    if !is_privileged() {
        // The standard library holds each directory open and does not follow links, either.
        return std::fs::remove_dir_all(path);
    }
    let (dir, name) = open_parent(path)?;
    remove_below(&dir, &c_string(name)?)
}

/// Removes a directory by its name in the open directory `dir`, and everything in it. Links are not followed.
pub(crate) fn remove_below(dir: &OwnedFd, name: &CStr) -> io::Result<()> {
    remove_entries(&open_child_dir(dir, name)?, DEPTH_MAX)?;
    Ok(rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR)?)
}

fn remove_entries(dir: &OwnedFd, depth: usize) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if [c".", c".."].contains(&name) {
            continue;
        }
        match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
            // `unlink` of a directory fails with EISDIR on Linux, with EPERM elsewhere (unlink(2)).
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

/// Opens a directory by its name in the open directory `dir`, unless the name is a link.
pub(crate) fn open_child_dir(
    dir: impl AsFd,
    name: impl rustix::path::Arg,
) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(dir, name, flags, Mode::empty())
}

/// The open parent directory of a path, and the path's last name.
fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let above = path.parent().filter(|above| !above.as_os_str().is_empty());
    Ok((open_dir(above.unwrap_or(Path::new(".")))?, name))
}

fn open_dir_following_links(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::openat(CWD, path, TRAVERSE_DIR, Mode::empty())?)
}

/// Opens the directory that the path names.
fn open_dir_strict(path: &Path) -> io::Result<OwnedFd> {
    let path = std::path::absolute(path)?;
    let mut left: Vec<OsString> = reversed_components(&path);
    let mut here = open_dir_following_links(Path::new("/"))?;
    let mut links = 0;
    while let Some(name) = left.pop() {
        let name = name.as_os_str();
        match rustix::fs::openat(&here, name, TRAVERSE_DIR | OFlags::NOFOLLOW, Mode::empty()) {
            Ok(dir) => here = dir,
            // The name is a link: Linux returns ENOTDIR, other systems ELOOP (open(2)).
            Err(e @ (Errno::NOTDIR | Errno::LOOP)) => {
                let stat = rustix::fs::statat(&here, name, AtFlags::SYMLINK_NOFOLLOW)?;
                links += 1;
                if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink || links > LINKS_MAX {
                    return Err(e.into());
                }
                check_link(&path, name, &stat, &rustix::fs::fstat(&here)?)?;
                let target = rustix::fs::readlinkat(&here, name, Vec::new())?;
                let target = OsString::from_vec(target.into_bytes());
                if Path::new(&target).is_absolute() {
                    here = open_dir_following_links(Path::new("/"))?;
                }
                left.extend(reversed_components(Path::new(&target)));
            }
            Err(e) => return Err(e.into()),
        }
    }
    Ok(here)
}

/// The names of a path, the last one first.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let parts = path.components().rev();
    parts
        .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir))
        .map(|part| part.as_os_str().to_owned())
        .collect()
}

/// Refuses a link that an ordinary user made, or could have placed there.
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
