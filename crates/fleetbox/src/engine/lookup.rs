//! Lists the VMs of a state directory, and finds them by name or by cluster. Nothing here changes any state.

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

/// A VM's record, and the status of its holder (the process that runs its cluster), reduced to that VM. The status is
/// `None` if no holder is running.
pub(super) type ListedVm = Result<(VmRecord, Option<HolderStatus>)>;

/// Lists all VMs, and queries their holders concurrently. A problem with one VM only fails that VM's entry.
pub(super) async fn list(paths: &Paths) -> Result<Vec<ListedVm>> {
    let clusters = record::clusters(paths)?;
    let listed = clusters.iter().map(|cluster| list_cluster(paths.cluster(cluster)));
    Ok(try_join_all(listed).await?.into_iter().flatten().collect())
}

async fn list_cluster(cluster: ClusterPaths) -> Result<Vec<ListedVm>> {
    let mut records = record::members(&cluster)?;
    // Hide the temporary VMs that fleetbox boots to cache a first boot as a golden snapshot.
    records.retain(|record| !record.as_ref().is_ok_and(|record| record.golden));
    if records.is_empty() {
        return Ok(Vec::new());
    }

    // Only the holder knows whether a VM is running, so a failed query is an error for each VM. Converting the error to
    // a `WireError` makes it cloneable.
    let status = Client::new(cluster.socket()).find().await;
    let status = status.map_err(|e| WireError::from(&e));
    let with_status = |record: VmRecord| -> ListedVm {
        let mut status = status.clone().map_err(|e| Error::from(e).vm(record.name.as_str()))?;
        if let Some(status) = &mut status {
            status.members.retain(|member| member.vm == record.name);
        }
        Ok((record, status))
    };
    Ok(records.into_iter().map(|record| with_status(record?)).collect())
}

pub(super) fn find(paths: &Paths, name: &Name) -> Result<VmRecord> {
    place::find(paths, name)?.ok_or_else(|| place::not_found(paths, name))
}

/// The VM with this name, or else the members of the cluster with this name.
pub(super) fn resolve(paths: &Paths, name: &Name) -> Result<Vec<VmRecord>> {
    if let Some(vm) = place::find(paths, name)? {
        return Ok(vec![vm]);
    }
    let vms = readable_members(paths, name)?;
    if vms.is_empty() {
        return Err(place::not_found(paths, name));
    }
    Ok(vms)
}

/// The members of a cluster, which must exist.
pub(super) fn members(paths: &Paths, cluster: &Name) -> Result<Vec<VmRecord>> {
    let vms = readable_members(paths, cluster)?;
    if vms.is_empty() {
        return Err(no_cluster(cluster, &record::clusters(paths).unwrap_or_default()));
    }
    Ok(vms)
}

/// The members of a cluster in address order, or an empty list if there is no such cluster.
///
/// A member with an unreadable record is skipped with a warning. If no record is readable, the first error is returned.
fn readable_members(paths: &Paths, cluster: &Name) -> Result<Vec<VmRecord>> {
    let results = record::members(&paths.cluster(cluster))?;
    // One damaged record should not make the other members unusable. But an empty list would read as "no such cluster".
    let is_any_readable = results.iter().any(Result::is_ok);
    let mut records = Vec::new();
    for result in results {
        match result {
            Ok(record) => records.push(record),
            Err(e) if is_any_readable => log::warn!("skipping a cluster member: {}", e.line()),
            Err(e) => return Err(e),
        }
    }
    records.order_by_key(|record| record.index);
    Ok(records)
}

/// The cluster for VMs with these names. The VMs that already exist must all be in one cluster. If none exists, the
/// cluster is derived from the first name.
pub(super) fn cluster_of(paths: &Paths, names: &[Name]) -> Result<Name> {
    let mut existing: Vec<(&Name, Name)> = Vec::new();
    for name in names {
        if let Some(cluster) = place::cluster_of(paths, name)? {
            existing.push((name, cluster));
        }
    }
    let cluster = match (existing.first(), names.first()) {
        (Some((_, cluster)), _) => cluster.clone(),
        // This drops a trailing number, so `web-1` gives `web`.
        (None, Some(first)) => first.likely_cluster(),
        (None, None) => return Err(crate::model::request::nobody()),
    };
    if existing.iter().any(|(_, other)| *other != cluster) {
        return Err(different_clusters(&existing));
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
fn different_clusters(existing: &[(&Name, Name)]) -> Error {
    let places: Vec<String> =
        existing.iter().map(|(vm, cluster)| format!("{vm} is in {cluster}")).collect();
    Error::new(
        ErrorKind::Conflict,
        format!("the VMs are in different clusters: {}", places.join(", ")),
    )
    .hint("each cluster has its own network: start the members of each cluster separately")
}
