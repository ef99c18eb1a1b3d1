//! Recognizes the VMs of the Go fleetbox (github.com/pilat/fleetbox), a separate tool that uses the same state
//! directory and layout. Its VMs are left out of listings, and are never changed or removed.

use serde_json::Value;

use super::optional;
use super::paths::{ClusterPaths, MemberPaths, Paths};
use crate::base::error::{Error, ErrorKind, Result};

/// Whether the VM in this directory belongs to the Go tool.
pub(crate) fn owns(member: &MemberPaths) -> bool {
    let record = optional::read_json::<Value>(&member.config()).unwrap_or_default();
    // Our own records always contain a format number.
    if record.get("format").is_some() {
        return false;
    }
    // Only the Go tool uses this field name and this file name. Either is enough, so that a VM with a damaged or
    // unreadable record is protected too.
    record.get("memory_mb").is_some() || member.dir().join("seed.iso").exists()
}

/// Returns an error if the VM belongs to the Go tool. The hint explains how to migrate it.
pub(crate) fn refuse(member: &MemberPaths) -> Result<()> {
    if !owns(member) {
        return Ok(());
    }
    let name = member.dir().file_name().unwrap_or_default().to_string_lossy();
    let disk = member.dir().join("disk.raw");
    let hint = format!(
        "use another name. To migrate its disk, stop it with the Go tool, then run `fleetbox image import {} \
         go-{name}` and `fleetbox up NEW --image go-{name}`",
        disk.display()
    );
    Err(Error::new(
        ErrorKind::Conflict,
        "this VM belongs to the Go fleetbox and will not be modified",
    )
    .vm(name)
    .hint(hint))
}

/// The names of the Go tool's VMs in one cluster.
pub(crate) fn members(cluster: &ClusterPaths) -> Result<Vec<String>> {
    let mut names = optional::subdirectories(cluster.dir())?;
    names.retain(|name| owns(&MemberPaths::at(cluster.dir().join(name))));
    Ok(names)
}

/// The names of the Go tool's VMs in the local state directory.
pub fn go_vms() -> Result<Vec<String>> {
    let paths = Paths::from_env()?.open()?;
    let mut names = Vec::new();
    for cluster in optional::subdirectories(&paths.clusters())? {
        names.extend(members(&ClusterPaths::at(paths.clusters().join(cluster)))?);
    }
    Ok(names)
}
