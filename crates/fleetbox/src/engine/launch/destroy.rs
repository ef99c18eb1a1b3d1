//! Owns ending a VM and removing all its files. It must not check whether anybody holds it.

use crate::base::error::{ErrorKind, Result};
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::holder::cleanup;
use crate::model::spec::Name;
use crate::store::paths::ClusterPaths;
use crate::store::{lock, optional};

/// Cuts the power of the VM and deletes it with its disk. Does nothing if the VM is gone already.
pub(crate) async fn destroy(cluster: &ClusterPaths, client: &Client, vm: &Name) -> Result<()> {
    let starter = match lock::lock(&cluster.lock(), || ()).await {
        // Without the directory there is nothing to destroy.
        Err(_) if !cluster.dir().exists() => return Ok(()),
        lock => lock?,
    };
    match client.act(vm, MemberAction::POWER_CUT).await {
        // The machine does not run.
        Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => {}
        killed => killed?,
    }
    optional::remove_whole_dir(cluster.member(vm).dir())?;
    drop(starter);
    // The holder may have ended meanwhile, and found the cluster's lock taken.
    cleanup::sweep_if_free(cluster).map(drop)
}
