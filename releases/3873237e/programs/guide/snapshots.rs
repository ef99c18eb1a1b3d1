//! Warm starts, snapshots and forks.

use fleetbox::Cluster;

#[fleetbox::test(memory_mib = 1024, vms = 2, requires(snapshot))]
async fn a_fork_begins_where_its_machine_was(nodes: Cluster) -> fleetbox::Result<()> {
    // VM and snapshot names must be unique on a host.
    let name = |part: &str| format!("{}-{part}", nodes.name());
    let vm = &nodes.vms()[0];
    vm.ssh("echo prepared > state").await?;
    let ready = vm.snapshot(&name("ready")).await?;
    let fork = ready.fork(name("fork"))?.ephemeral(true).start().await?;
    fork.ssh("rm state").await?;
    fork.revert().await?; // back to the snapshot that it came from
    assert_eq!(fork.ssh("cat state").await?, "prepared");
    fork.destroy().await?;
    ready.remove()?; // allowed once no fork of it is running

    let formed = nodes.snapshot(&name("formed")).await?; // all members, at one instant
    let other = formed.fork_cluster(name("other"))?.ephemeral(true); // a ClusterBuilder
    let other = other.start().await?; // same addresses, still connected
    other.destroy().await?;
    formed.remove()
}
