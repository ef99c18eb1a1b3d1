//! Supplies the names of existing VMs, clusters, images and snapshots for the shell's Tab completion.
//!
//! Each function gets `current`, the part of the word that has been typed so far. Completion never reports an error:
//! names that cannot be read are left out.

use std::ffi::OsStr;

use clap_complete::CompletionCandidate;
use fleetbox::{ImageState, VmInfo};

/// Names of VMs.
pub(crate) fn vms(current: &OsStr) -> Vec<CompletionCandidate> {
    matching_prefix(current, vm_candidates(&list_vms()))
}

/// Names of VMs, and of clusters whose name is not also a VM's.
pub(crate) fn names(current: &OsStr) -> Vec<CompletionCandidate> {
    let infos = list_vms();
    let mut clusters: Vec<&str> = infos.iter().map(|vm| vm.cluster.as_str()).collect();
    // The listing keeps the members of a cluster together, so this needs no sort.
    clusters.dedup();
    let clusters = clusters
        .into_iter()
        .filter(|cluster| infos.iter().all(|vm| vm.name != *cluster))
        .map(|cluster| CompletionCandidate::new(cluster).help(Some("cluster".into())));
    matching_prefix(current, vm_candidates(&infos).chain(clusters))
}

/// One candidate for each VM, with its state as the description.
fn vm_candidates(infos: &[VmInfo]) -> impl Iterator<Item = CompletionCandidate> {
    infos.iter().map(|vm| CompletionCandidate::new(&vm.name).help(Some(vm.state.as_str().into())))
}

/// The candidates that begin with the typed part of the word.
fn matching_prefix(
    current: &OsStr,
    candidates: impl Iterator<Item = CompletionCandidate>,
) -> Vec<CompletionCandidate> {
    let prefix = current.to_string_lossy();
    candidates
        .filter(|candidate| candidate.get_value().to_string_lossy().starts_with(&*prefix))
        .collect()
}

/// Images on this host, and aliases that can be fetched.
pub(crate) fn images(current: &OsStr) -> Vec<CompletionCandidate> {
    let typed = current.to_string_lossy();
    let images = block_on(fleetbox::images::list()).and_then(Result::ok).unwrap_or_default();
    images
        .into_iter()
        .filter(|image| image.reference.starts_with(&*typed))
        .map(|image| {
            let help = match image.state {
                ImageState::Available => "available for download",
                _ => "on this host",
            };
            CompletionCandidate::new(image.reference).help(Some(help.into()))
        })
        .collect()
}

/// Names of snapshots, without the golden snapshots that fleetbox takes by itself to cache a first boot.
pub(crate) fn snapshots(current: &OsStr) -> Vec<CompletionCandidate> {
    let snapshots = fleetbox::snapshots().unwrap_or_default();
    let named = snapshots.iter().flatten().filter(|snapshot| !snapshot.is_golden());
    let candidates = named.map(|snapshot| {
        let members = snapshot.members().join(" ");
        CompletionCandidate::new(snapshot.name()).help(Some(members.into()))
    });
    matching_prefix(current, candidates)
}

/// `NAME:/` for each VM, as a source or destination of `fleetbox cp`. The shell itself completes host paths.
pub(crate) fn copy_endpoints(current: &OsStr) -> Vec<CompletionCandidate> {
    let endpoints = list_vms().into_iter().map(|vm| format!("{}:/", vm.name));
    matching_prefix(current, endpoints.map(CompletionCandidate::new))
}

fn list_vms() -> Vec<VmInfo> {
    let listed = block_on(fleetbox::list()).and_then(Result::ok).unwrap_or_default();
    listed.into_iter().flatten().collect()
}

/// Completion runs before `main` creates its runtime, so each lookup uses a temporary one.
fn block_on<F: Future>(future: F) -> Option<F::Output> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    Some(runtime.block_on(future))
}
