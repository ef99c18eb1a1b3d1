//! Owns the list of VMs and the look-up by name or cluster. It must not change anything.

use futures_util::future::try_join_all;

use crate::api::vm::Vm;
use crate::api::vm::info::{VmInfo, info};
use crate::base::error::{Error, Result};
use crate::control::client::Client;
use crate::control::message::{HolderStatus, WireError};
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::place::{self, FoundVm, not_found};
use crate::store::record;

/// Lists all VMs of the state root, sorted by cluster and name.
///
/// If a VM's record cannot be read, or its holder does not answer, the list has an error in that VM's place.
/// [`unusable`](crate::unusable) can remove the former.
///
/// # Errors
/// If the state root cannot be read.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for vm in fleetbox::list().await? {
///     let vm = vm?;
///     println!("{} {}", vm.name, vm.state);
/// }
/// # Ok(())
/// # }
/// ```
pub async fn list() -> Result<Vec<Result<VmInfo>>> {
    let paths = Paths::from_env()?;
    let clusters = record::clusters(&paths)?;
    let listed = clusters.iter().map(|cluster| list_cluster(paths.cluster(cluster)));
    Ok(try_join_all(listed).await?.into_iter().flatten().collect())
}

async fn list_cluster(cluster: ClusterPaths) -> Result<Vec<Result<VmInfo>>> {
    let records = record::members(&cluster)?;
    // A cluster without VMs has no holder to ask.
    let status =
        if records.is_empty() { Ok(None) } else { Client::new(cluster.socket()).find().await };
    let is_golden = |record: &Result<VmRecord>| record.as_ref().is_ok_and(|r| r.golden);
    let shown = records.into_iter().filter(|record| !is_golden(record));
    Ok(shown.map(|record| described(&record?, &status)).collect())
}

/// Describes a VM. Only the holder knows whether the VM runs, so the holder's error is the VM's error.
fn described(record: &VmRecord, status: &Result<Option<HolderStatus>>) -> Result<VmInfo> {
    match status {
        Ok(status) => Ok(info(record, status.as_ref())),
        Err(error) => Err(Error::from(WireError::from(error)).vm(record.name.as_str())),
    }
}

/// Returns the VMs that a name stands for: the VM with exactly this name or, if there is none, all members of the
/// cluster with this name.
///
/// # Errors
/// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if there is neither; the hint has the nearest names.
pub fn resolve(name: &str) -> Result<Vec<Vm>> {
    let checked = Name::new(name)?;
    let paths = Paths::from_env()?;
    if let Some(FoundVm { cluster, record }) = place::find(&paths, &checked)? {
        return Ok(vec![Vm::placed(&paths, cluster, record)?]);
    }
    let vms = members(&paths, &checked)?;
    if vms.is_empty() { Err(not_found(&paths, &checked)) } else { Ok(vms) }
}

/// The members of a cluster in the order of their addresses. The list is empty if there is no such cluster. A member whose
/// record cannot be read is left out with a warning; if there is no other, that is the error.
pub(crate) fn members(paths: &Paths, cluster: &Name) -> Result<Vec<Vm>> {
    let cluster = paths.cluster(cluster);
    let read = record::members(&cluster)?;
    let has_others = read.iter().any(Result::is_ok);
    let mut records = Vec::new();
    for record in read {
        match record {
            Err(e) if has_others => log::warn!("a member is left out: {}", e.line()),
            record => records.push(record?),
        }
    }
    records.sort_by_key(|record| record.index);
    records.into_iter().map(|record| Vm::placed(paths, cluster.clone(), record)).collect()
}
