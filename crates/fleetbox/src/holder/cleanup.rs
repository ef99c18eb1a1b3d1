//! Owns removing what a dead holder left on disk. The kernel has already killed the holder's processes and removed its
//! interfaces. It must only touch a cluster whose locks it holds.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, Result};
use crate::model::record::VmRecord;
use crate::store::paths::{ClusterPaths, MemberPaths};
use crate::store::whole::{GONE, HALF_MADE};
use crate::store::{lock, optional};

/// Cleans up after a holder that has ended.
pub(super) fn after_holder_exit(dir: &ClusterPaths, label: &str) {
    // The warden does not write to the log any more, so errors are dropped; the next command sweeps again.
    drop(crate::holder::net::remove_host_links(label));
    drop(sweep_if_free(dir));
}

/// Sweeps the cluster, unless another process works on it and so sweeps it itself. Returns the removed paths.
pub(crate) fn sweep_if_free(dir: &ClusterPaths) -> Result<Vec<PathBuf>> {
    // Locking a cluster that is gone would create its directory again.
    if !dir.dir().exists() {
        return Ok(Vec::new());
    }
    // A directory that only the Go tool has used gets no lock files.
    if !dir.lock().exists() && !crate::store::go_tool::members(dir)?.is_empty() {
        return Ok(Vec::new());
    }
    let Some(_cluster) = lock::try_lock(&dir.lock())? else { return Ok(Vec::new()) };
    let Some(_holder) = lock::try_lock(&dir.holder_lock())? else { return Ok(Vec::new()) };
    let mut removed = remove_leftovers(dir)?;
    if has_no_members(dir)? {
        optional::remove_whole_dir(dir.dir())?;
        removed.push(dir.dir().to_owned());
    }
    Ok(removed)
}

/// Removes a dead holder's socket and ephemeral members, and half-made or half-removed member directories. The
/// caller holds the cluster's lock. What belongs to a living holder stays.
pub(crate) fn sweep(dir: &ClusterPaths) -> Result<()> {
    match lock::try_lock(&dir.holder_lock())? {
        Some(_holder) => remove_leftovers(dir).map(drop),
        None => remove_half_made(dir.dir()).map(drop),
    }
}

/// Removes the host's link to a dead holder's network: a socket that a program still has open keeps the network
/// alive, and with it the link. A failure is only logged: a process that may not remove the link did not make it.
fn remove_links(dir: &ClusterPaths) {
    if let Err(e) = crate::holder::net::remove_host_links(&dir.link_label()) {
        log::warn!("cannot remove the host's links to {}: {e}", dir.dir().display());
    }
}

/// Removes what a dead holder left. The caller holds both locks of the cluster.
fn remove_leftovers(dir: &ClusterPaths) -> Result<Vec<PathBuf>> {
    remove_links(dir);
    let mut removed = remove_half_made(dir.dir())?;
    if dir.socket().exists() {
        optional::remove_file(&dir.socket())?;
        removed.push(dir.socket());
    }
    for entry in member_dirs(dir.dir())? {
        if remove_if_done(&MemberPaths::at(entry.clone()))? {
            removed.push(entry);
        }
    }
    Ok(removed)
}

/// Removes a member that does not run, if it is not to outlive its VM, or if the start that made it was given up.
/// Returns whether it did. The caller holds the cluster's lock.
pub(super) fn remove_if_done(member: &MemberPaths) -> Result<bool> {
    let is_ephemeral = matches!(VmRecord::read(member), Ok(Some(record)) if record.ephemeral);
    let unfinished = member.unfinished();
    let is_given_up =
        || Ok::<_, Error>(unfinished.exists() && lock::try_lock(&unfinished)?.is_some());
    let is_done = is_ephemeral || is_given_up()?;
    if is_done {
        optional::remove_whole_dir(member.dir())?;
    }
    Ok(is_done)
}

/// Removes the directory of a cluster that has neither members nor a living holder (whose warden would remove it).
/// The caller holds the cluster's lock.
pub(crate) fn remove_if_empty(dir: &ClusterPaths) -> Result<()> {
    if !has_no_members(dir)? {
        return Ok(());
    }
    match lock::try_lock(&dir.holder_lock())? {
        Some(_holder) => optional::remove_whole_dir(dir.dir()),
        None => Ok(()),
    }
}

/// Removes what is half-made or half-removed in a directory of clusters or members. The caller holds the cluster's lock
/// for the latter.
pub(crate) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let half_made = name.starts_with(HALF_MADE) || name.starts_with(GONE);
        if half_made && entry.file_type().is_ok_and(|t| t.is_dir()) {
            let path = entry.path();
            optional::remove_dir(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Whether the cluster's directory has only files of its own, whose names have a dot. What a user put in a member's
/// place, such as a link, is left alone.
fn has_no_members(dir: &ClusterPaths) -> Result<bool> {
    let is_own = |name: OsString| name.as_encoded_bytes().contains(&b'.');
    Ok(optional::entries(dir.dir())?.into_iter().all(|entry| is_own(entry.file_name())))
}

/// The member directories of a cluster.
fn member_dirs(dir: &Path) -> Result<Vec<PathBuf>> {
    Ok(optional::subdirectories(dir)?.into_iter().map(|name| dir.join(name)).collect())
}
