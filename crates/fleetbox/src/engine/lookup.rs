//! Owns the list of VMs and the look-up by name or cluster. It must not change anything.

use futures_util::future::try_join_all;

use crate::base::erased::sort::Sort;
use crate::base::error::wire::WireError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::Client;
use crate::control::message::HolderStatus;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::{place, record};

/// A VM, and what its holder says of it.
pub(super) type ListedVm = Result<(VmRecord, Option<HolderStatus>)>;

pub(super) async fn list(paths: &Paths) -> Result<Vec<ListedVm>> {
    let clusters = record::clusters(paths)?;
    let listed = clusters.iter().map(|cluster| list_cluster(paths.cluster(cluster)));
    Ok(try_join_all(listed).await?.into_iter().flatten().collect())
}

async fn list_cluster(cluster: ClusterPaths) -> Result<Vec<ListedVm>> {
    let mut records = record::members(&cluster)?;
    records.retain(|record| !record.as_ref().is_ok_and(|record| record.golden));
    // A cluster without VMs has no holder to ask.
    let status =
        if records.is_empty() { Ok(None) } else { Client::new(cluster.socket()).find().await };
    let status = status.map_err(|e| WireError::from(&e));
    let listed = |record: VmRecord| {
        // Only the holder knows whether the VM runs, so the holder's error is the VM's error.
        let mut status = status.clone().map_err(|e| Error::from(e).vm(record.name.as_str()))?;
        if let Some(status) = &mut status {
            status.members.retain(|member| member.vm == record.name);
        }
        Ok((record, status))
    };
    Ok(records.into_iter().map(|record| listed(record?)).collect())
}

pub(super) fn find(paths: &Paths, name: &Name) -> Result<VmRecord> {
    place::find(paths, name)?.ok_or_else(|| place::not_found(paths, name))
}

/// The VM with this name, or else the members of the cluster with this name.
pub(super) fn resolve(paths: &Paths, name: &Name) -> Result<Vec<VmRecord>> {
    let vms = place::find(paths, name)?
        .map_or_else(|| readable_members(paths, name), |vm| Ok(vec![vm]))?;
    if vms.is_empty() { Err(place::not_found(paths, name)) } else { Ok(vms) }
}

pub(super) fn members(paths: &Paths, cluster: &Name) -> Result<Vec<VmRecord>> {
    let vms = Some(readable_members(paths, cluster)?).filter(|vms| !vms.is_empty());
    vms.ok_or_else(|| no_cluster(cluster, &record::clusters(paths).unwrap_or_default()))
}

/// The members of a cluster in the order of their addresses. The list is empty if there is no such cluster. A member whose
/// record cannot be read is left out with a warning; if there is no other, that is the error.
fn readable_members(paths: &Paths, cluster: &Name) -> Result<Vec<VmRecord>> {
    let cluster = paths.cluster(cluster);
    let read = record::members(&cluster)?;
    let has_others = read.iter().any(Result::is_ok);
    let mut records = Vec::new();
    for record in read {
        match record {
            Err(e) if has_others => log::warn!("skipping a cluster member: {}", e.line()),
            record => records.push(record?),
        }
    }
    records.order_by_key(|record| record.index);
    Ok(records)
}

/// The one cluster that VMs of these names are in, or would be.
pub(super) fn cluster_of(paths: &Paths, names: &[Name]) -> Result<Name> {
    let mut placed: Vec<(&Name, Name)> = Vec::new();
    for name in names {
        if let Some(cluster) = place::cluster_of(paths, name)? {
            placed.push((name, cluster));
        }
    }
    let cluster = match (placed.first(), names.first()) {
        (Some((_, cluster)), _) => cluster.clone(),
        (None, Some(first)) => first.likely_cluster(),
        (None, None) => return Err(crate::model::request::nobody()),
    };
    if placed.iter().any(|(_, other)| *other != cluster) {
        return Err(different_clusters(&placed));
    }
    Ok(cluster)
}

fn no_cluster(name: &Name, clusters: &[Name]) -> Error {
    let hint = match crate::base::text::nearest(name.as_str(), clusters.iter().map(Name::as_str)) {
        Some(nearest) => format!("did you mean {nearest}? `fleetbox ls` lists all VMs"),
        None => "`fleetbox ls` lists all VMs".to_owned(),
    };
    Error::new(ErrorKind::NotFound, format!("no cluster named \"{name}\"")).hint(hint)
}

/// The error for VMs that are in different clusters.
fn different_clusters(placed: &[(&Name, Name)]) -> Error {
    let places: Vec<String> =
        placed.iter().map(|(vm, cluster)| format!("{vm} is in {cluster}")).collect();
    Error::new(
        ErrorKind::Conflict,
        format!("the VMs are in different clusters: {}", places.join(", ")),
    )
    .hint("each cluster has its own network: start the members of each cluster separately")
}
