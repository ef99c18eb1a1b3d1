//! Decides where failure bundles (the directories of logs that failed tests leave) are stored, and deletes old ones. It
//! knows nothing about their content.
//!
//! Each test has a directory, which contains one bundle for each recent failure. A bundle is written under a temporary
//! name and then renamed, so it appears complete or not at all.
//!
//! The location may be writable by other users, who could plant links or directories there. So the test's directory is
//! opened once and its owner is checked, all later calls are relative to that open directory, and only directories with
//! fleetbox's marker file are ever deleted.

use std::ffi::{CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::tree::BundleTree;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::Engine;
use crate::sys::nofollow::{make_dirs, open_child_dir, open_dir, remove_below};
use crate::sys::{random, user};

/// The number of bundles that are kept per test.
const BUNDLES_KEPT: usize = 5;
/// A file that marks cargo's target directory, wherever that is (Cache Directory Tagging Specification).
const TARGET_DIR_MARKER: &str = "CACHEDIR.TAG";
/// A file that marks a bundle: a directory without it is never removed.
const BUNDLE_MARKER: &str = ".fleetbox-bundle";
/// Starts the temporary name of a bundle. The leading dot hides it from [`BundleDir::list_bundles`].
const UNFINISHED_PREFIX: &str = ".half-";
const NAME_CHARS_MAX: usize = 150;
/// The longest file name that Linux allows.
const NAME_BYTES_MAX: usize = 255;

/// The open directory of one test's bundles, which is known to belong to this user.
#[derive(Debug)]
pub(super) struct BundleDir {
    dir: OwnedFd,
    /// The path, only for the caller and for errors: files are created relative to the open directory.
    path: PathBuf,
}

/// A bundle that is being written. Dropping it deletes it, unless it is finished.
#[derive(Debug)]
pub(super) struct UnfinishedBundle<'a> {
    parent: &'a BundleDir,
    /// The temporary name, or an empty string once the bundle is finished.
    name: String,
    pub tree: BundleTree,
}

impl BundleDir {
    /// Opens the test's directory, and creates it if necessary.
    pub(super) fn for_test(test: &str) -> Result<Self> {
        let root = if let Some(configured) = env::path(env::BUNDLE_DIR) {
            configured
        } else if let Some(target_dir) = cargo_target_dir() {
            open_private_dir(&target_dir, OsStr::new("fleetbox"))?.path
        } else {
            // This is in the state directory.
            Engine::bundle_dir()?
        };
        open_private_dir(&root, OsStr::new(&dir_name(test)))
    }

    /// Creates a temporary directory for a new bundle.
    pub(super) fn begin(&self) -> Result<UnfinishedBundle<'_>> {
        let name = format!("{UNFINISHED_PREFIX}{}", random::hex::<8>()?);
        let path = self.path.join(&name);
        let io_error = |e: Errno| Error::io("create", &path, e.into());
        rustix::fs::mkdirat(&self.dir, &name, Mode::RWXU).map_err(io_error)?;
        let dir = open_child_dir(&self.dir, &name).map_err(io_error)?;

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        rustix::fs::openat(&dir, BUNDLE_MARKER, flags, Mode::RUSR | Mode::WUSR)
            .map_err(io_error)?;
        Ok(UnfinishedBundle { parent: self, name, tree: BundleTree::new(dir, path) })
    }

    /// Names the bundle after the current time, and deletes the oldest bundles that are named this way.
    pub(super) fn finish(&self, bundle: UnfinishedBundle<'_>) -> Result<PathBuf> {
        let now = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
        let timestamp: String = now.chars().filter(char::is_ascii_alphanumeric).collect();
        let path = self.finish_as(bundle, &format!("{timestamp}-{}", std::process::id()))?;

        // Names with a timestamp begin with a digit, and sort from oldest to newest. The other bundles were named by
        // their callers, and do not expire here.
        let mut names = self.list_bundles();
        names.retain(|name| name.to_bytes().first().is_some_and(u8::is_ascii_digit));
        names.sort();
        let excess = names.len().saturating_sub(BUNDLES_KEPT);
        for old in &names[..excess] {
            self.remove(old);
        }
        Ok(path)
    }

    /// Gives the bundle its final name, and returns its path.
    pub(super) fn finish_as(
        &self,
        mut bundle: UnfinishedBundle<'_>,
        name: &str,
    ) -> Result<PathBuf> {
        bundle.tree.finish()?;
        let path = self.path.join(name);
        rustix::fs::renameat(&self.dir, &bundle.name, &self.dir, name)
            .map_err(|e| Error::io("create", &path, e.into()))?;
        // The temporary name no longer exists, so there is nothing to delete on drop.
        bundle.name.clear();
        Ok(path)
    }

    /// The names of the finished bundles. Entries that cannot be read are skipped.
    pub(super) fn list_bundles(&self) -> Vec<CString> {
        let Ok(entries) = Dir::read_from(&self.dir) else { return Vec::new() };
        let mut names = Vec::new();
        for entry in entries.flatten() {
            let name = entry.file_name().to_owned();
            let is_hidden = name.to_bytes().starts_with(b".");
            if !is_hidden && self.is_bundle(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Deletes a bundle. An error is only logged, because the next failure of the test tries again.
    pub(super) fn remove(&self, bundle: &CString) {
        if let Err(e) = remove_below(&self.dir, bundle) {
            log::warn!("cannot remove {bundle:?} in {}: {e}", self.path.display());
        }
    }

    /// Whether this is a directory that belongs to this user and contains this user's marker file. No link is followed.
    fn is_bundle(&self, name: &CString) -> bool {
        let Ok(dir) = open_child_dir(&self.dir, name.as_c_str()) else { return false };
        let Ok(marker) = rustix::fs::statat(&dir, BUNDLE_MARKER, AtFlags::SYMLINK_NOFOLLOW) else {
            return false;
        };
        let is_file = FileType::from_raw_mode(marker.st_mode) == FileType::RegularFile;
        is_file && is_ours(&marker) && rustix::fs::fstat(&dir).is_ok_and(|stat| is_ours(&stat))
    }
}

impl Drop for UnfinishedBundle<'_> {
    fn drop(&mut self) {
        if self.name.is_empty() {
            return;
        }
        let removed = CString::new(self.name.as_bytes())
            .map_err(std::io::Error::from)
            .and_then(|name| remove_below(&self.parent.dir, &name));
        if let Err(e) = removed {
            log::warn!("cannot remove {} in {}: {e}", self.name, self.parent.path.display());
        }
    }
}

/// Opens or creates a directory in `root`, and ensures that it belongs to this user and that nobody else can write to
/// it. `root` itself is not checked, because it may be a shared directory such as `/tmp`.
fn open_private_dir(root: &Path, name: &OsStr) -> Result<BundleDir> {
    let root = std::path::absolute(root).map_err(|e| Error::io("find", root, e))?;
    make_dirs(&root).map_err(|e| Error::io("create", &root, e))?;
    let root_dir = open_dir(&root).map_err(|e| Error::io("open", &root, e))?;

    let path = root.join(name);
    let io_error = |e: Errno| Error::io("create", &path, e.into());
    match rustix::fs::mkdirat(&root_dir, name.as_bytes(), Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(e) => return Err(io_error(e)),
    }

    // If the name already existed, another user may have prepared it. Inspect the open directory rather than the path,
    // so that it cannot be swapped after the check.
    let dir = open_child_dir(&root_dir, name.as_bytes()).map_err(|_| {
        unusable_dir_error(&path, "it is not a directory, or it is a symbolic link")
    })?;
    let stat = rustix::fs::fstat(&dir).map_err(io_error)?;
    if !is_ours(&stat) {
        return Err(unusable_dir_error(&path, &format!("it belongs to user {}", stat.st_uid)));
    }

    let mode = Mode::from_raw_mode(stat.st_mode);
    if mode.intersects(Mode::WGRP | Mode::WOTH) {
        // Earlier versions created the directory with the mode that the umask allowed, so fix the mode instead of
        // refusing it. Whatever others have put inside fails the owner check in `is_bundle`.
        rustix::fs::fchmod(&dir, mode - Mode::WGRP - Mode::WOTH).map_err(io_error)?;
    }
    Ok(BundleDir { dir, path })
}

/// Whether the file belongs to this user or, under sudo, to the invoking user.
fn is_ours(stat: &Stat) -> bool {
    stat.st_uid == rustix::process::geteuid().as_raw() || Some(stat.st_uid) == user::invoking_uid()
}

fn unusable_dir_error(path: &Path, reason: &str) -> Error {
    Error::new(
        ErrorKind::InvalidPath,
        format!("cannot store failure bundles in {}", path.display()),
    )
    .because(reason)
    .hint("set FLEETBOX_BUNDLE_DIR to a directory that you own")
}

/// The target directory into which cargo built this executable.
fn cargo_target_dir() -> Option<PathBuf> {
    let exe = std::env::current_exe().ok()?;
    exe.ancestors().find(|dir| dir.join(TARGET_DIR_MARKER).exists()).map(Path::to_owned)
}

/// Turns a test's name into a single path component, which can be neither hidden nor `..`.
fn dir_name(test: &str) -> String {
    let name: String = test
        .replace("::", ".")
        .chars()
        .map(|c| if c.is_alphanumeric() || "._-".contains(c) { c } else { '_' })
        .take(NAME_CHARS_MAX)
        .collect();
    let name = name.trim_matches('.');
    let name = name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
    if name.is_empty() { "test".to_owned() } else { name }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::super::tree::FileName;
    use super::*;

    fn place(root: &Path) -> BundleDir {
        open_private_dir(root, OsStr::new("test")).unwrap()
    }

    #[test]
    fn names_of_tests_are_names_of_directories() {
        assert_eq!(dir_name("it::attribute::boots"), "it.attribute.boots");
        assert_eq!(dir_name("../../etc"), "_.._etc");
        assert_eq!(dir_name("::"), "test");
        assert_eq!(
            dir_name(&"試".repeat(100)),
            "試".repeat(85),
            "a file name has at most 255 bytes"
        );
        assert_eq!(dir_name(&"x".repeat(1000)).len(), NAME_CHARS_MAX);
    }

    #[test]
    fn a_bundle_appears_whole_and_only_the_newest_stay() {
        let root = tempfile::tempdir().unwrap();
        let place = place(root.path());
        let count = || std::fs::read_dir(root.path().join("test")).unwrap().count();
        drop(place.begin().unwrap());
        assert_eq!(count(), 0);
        for _ in 0..BUNDLES_KEPT + 3 {
            let mut half = place.begin().unwrap();
            half.tree.write_file(&FileName::fixed("x"), &"x".into()).unwrap();
            let path = place.finish(half).unwrap();
            assert!(path.join("x").exists());
        }
        assert_eq!(count(), BUNDLES_KEPT);
    }

    #[test]
    fn only_what_fleetbox_marked_is_removed_and_no_link_is_followed() {
        let root = tempfile::tempdir().unwrap();
        let place = place(root.path());
        let dir = root.path().join("test");
        let outside = root.path().join("outside");
        std::fs::create_dir_all(dir.join("0-not-ours/sub")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join(BUNDLE_MARKER), "").unwrap();
        symlink(&outside, dir.join("1-link")).unwrap();
        std::fs::create_dir(dir.join("2-marked-by-a-link")).unwrap();
        let mark = dir.join("2-marked-by-a-link").join(BUNDLE_MARKER);
        symlink(outside.join(BUNDLE_MARKER), mark).unwrap();
        for _ in 0..=BUNDLES_KEPT {
            let half = place.begin().unwrap();
            let path = place.finish(half).unwrap();
            symlink(&outside, path.join("link")).unwrap();
        }
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), BUNDLES_KEPT + 3);
        assert!(dir.join("0-not-ours/sub").exists() && outside.join(BUNDLE_MARKER).exists());
    }

    #[test]
    fn a_directory_that_somebody_else_prepared_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("test");
        symlink("/tmp", &dir).unwrap();
        let refused = open_private_dir(root.path(), OsStr::new("test")).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidPath);
        assert!(refused.hint_text().is_some());
        std::fs::remove_file(&dir).unwrap();

        std::fs::create_dir(&dir).unwrap();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o777)).unwrap();
        place(root.path());
        assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o755);

        if !rustix::process::geteuid().is_root() {
            crate::base::skip::skipped("only root can make another user's directory");
            return;
        }
        chown(&dir, Some(54_321), None).unwrap();
        let refused = open_private_dir(root.path(), OsStr::new("test")).unwrap_err();
        assert!(refused.report().contains("54321"), "{}", refused.report());
    }

    #[test]
    fn tests_find_cargos_target_directory() {
        let target = cargo_target_dir().expect("cargo builds tests into one");
        assert!(std::env::current_exe().unwrap().starts_with(target));
    }
}
