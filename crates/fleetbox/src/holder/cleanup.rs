//! Cleans up after a dead holder, the process that runs a cluster's VMs and network. It removes the holder's socket,
//! its ephemeral VMs, half-created directories, and the holder's interfaces in the host's network. This is called
//! *sweeping* a cluster. The holder's processes are already dead by then.
//!
//! The holder sweeps as it exits, then its parent process (the *warden*) does, and later commands sweep in case both
//! were killed. Two locks make this safe, and nothing is removed without the lock that guards it. The *cluster lock* is
//! held by whoever creates, boots or removes members. The *holder lock* is held by a running holder, so acquiring it
//! proves that there is none.
//!
//! The file operations in `optional` treat a missing file or directory as empty or already removed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::base::error::Result;
use crate::model::record::VmRecord;
use crate::store::paths::{ClusterPaths, MemberPaths};
use crate::store::whole::{GONE, STAGING_PREFIX};
use crate::store::{lock, optional};

/// The warden's cleanup. `label` identifies the holder's interfaces in the host's network.
pub(super) fn after_holder_exit(dir: &ClusterPaths, label: &str) {
    // The warden no longer writes to the log, so errors are dropped. The next command sweeps again.
    drop(crate::holder::net::remove_host_links(label));
    drop(sweep_if_free(dir));
}

/// Sweeps the cluster, and removes its directory if no members remain. Returns the removed paths. If another process
/// holds either lock, this does nothing, because that process will sweep the cluster itself.
pub(crate) fn sweep_if_free(dir: &ClusterPaths) -> Result<Vec<PathBuf>> {
    // Locking a cluster that is gone would create its directory again.
    if !dir.dir().exists() {
        return Ok(Vec::new());
    }
    // The Go fleetbox, a separate tool, uses the same state directory and layout. Do not create lock files in a cluster
    // that only it has used.
    if !dir.lock().exists() && !crate::store::go_tool::members(dir)?.is_empty() {
        return Ok(Vec::new());
    }

    let Some(_cluster) = lock::try_lock(&dir.lock())? else { return Ok(Vec::new()) };
    let Some(_holder) = lock::try_lock(&dir.holder_lock())? else { return Ok(Vec::new()) };
    let mut removed = remove_leftovers(dir)?;
    if has_no_members(dir)? {
        optional::remove_dir_atomically(dir.dir())?;
        removed.push(dir.dir().to_owned());
    }
    Ok(removed)
}

/// Sweeps a cluster whose cluster lock the caller already holds. If a holder is running, its socket and members stay,
/// and only half-created or half-removed member directories go.
pub(crate) fn sweep(dir: &ClusterPaths) -> Result<()> {
    match lock::try_lock(&dir.holder_lock())? {
        Some(_holder) => remove_leftovers(dir).map(drop),
        None => remove_half_made(dir.dir()).map(drop),
    }
}

/// Removes the host's network interface (its *link*) to a dead holder's network. The kernel normally does that, but a
/// socket that some program still has open keeps the network namespace alive, and with it the interface.
///
/// A failure is only logged: a process that lacks the privileges to remove the interface cannot have created it.
fn remove_links(dir: &ClusterPaths) {
    if let Err(e) = crate::holder::net::remove_host_links(&dir.link_label()) {
        log::warn!("cannot remove the host's links to {}: {e}", dir.dir().display());
    }
}

/// Removes what a dead holder left, and returns the removed paths. The caller must hold both locks.
fn remove_leftovers(dir: &ClusterPaths) -> Result<Vec<PathBuf>> {
    remove_links(dir);
    let mut removed = remove_half_made(dir.dir())?;
    if dir.socket().exists() {
        optional::remove_file(&dir.socket())?;
        removed.push(dir.socket());
    }
    for member_dir in member_dirs(dir.dir())? {
        if remove_if_done(&MemberPaths::at(member_dir.clone()))? {
            removed.push(member_dir);
        }
    }
    Ok(removed)
}

/// Removes a stopped member if it is ephemeral, or if the start that created it was abandoned. Returns whether it was
/// removed. The caller must hold the cluster lock.
pub(super) fn remove_if_done(member: &MemberPaths) -> Result<bool> {
    // An unreadable record does not count as ephemeral, because the VM may be one that a user wants to keep.
    let is_ephemeral = matches!(VmRecord::read(member), Ok(Some(record)) if record.ephemeral);
    let should_remove = is_ephemeral || is_start_abandoned(member)?;
    if should_remove {
        optional::remove_dir_atomically(member.dir())?;
    }
    Ok(should_remove)
}

/// Whether the process that was starting this member died or gave up. That process locks a marker file until all the
/// members that it starts are up, so a marker that exists but is not locked was abandoned.
fn is_start_abandoned(member: &MemberPaths) -> Result<bool> {
    let marker = member.unfinished();
    Ok(marker.exists() && lock::try_lock(&marker)?.is_some())
}

/// Removes a cluster's directory if it has no members and no running holder. A running holder's warden will remove it
/// later. The caller must hold the cluster lock.
pub(crate) fn remove_if_empty(dir: &ClusterPaths) -> Result<()> {
    if !has_no_members(dir)? {
        return Ok(());
    }
    match lock::try_lock(&dir.holder_lock())? {
        Some(_holder) => optional::remove_dir_atomically(dir.dir()),
        None => Ok(()),
    }
}

/// Removes the subdirectories of `dir` whose creation or removal was interrupted, and returns their paths. Both
/// operations go through a rename, so these are recognizable by their temporary names, which begin with
/// `STAGING_PREFIX` or `GONE`. If `dir` is a cluster's directory, the caller must hold the cluster lock.
pub(crate) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let has_temporary_name = name.starts_with(STAGING_PREFIX) || name.starts_with(GONE);
        if has_temporary_name && entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
            let path = entry.path();
            optional::remove_dir(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Whether the directory contains only the cluster's own files. Their names always contain a dot, and VM names never
/// do. Going by name also protects anything that a user has put in a member's place, such as a symbolic link.
fn has_no_members(dir: &ClusterPaths) -> Result<bool> {
    let is_cluster_file = |name: OsString| name.as_encoded_bytes().contains(&b'.');
    Ok(optional::entries(dir.dir())?.into_iter().all(|entry| is_cluster_file(entry.file_name())))
}

/// The member directories of a cluster.
fn member_dirs(dir: &Path) -> Result<Vec<PathBuf>> {
    Ok(optional::subdirectories(dir)?.into_iter().map(|name| dir.join(name)).collect())
}
