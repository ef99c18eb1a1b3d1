//! A cluster, and what its members may reach.

use fleetbox::{Cluster, Egress};

async fn example() -> fleetbox::Result<()> {
    let cluster = Cluster::builder("node")
        .size(3)
        .memory_mib(1024)
        .host_port(5432)
        .member("node-1", |vm| vm.memory_mib(2048))
        .start()
        .await?;
    cluster.vm("node-1")?.ssh("getent hosts node-2").await?;

    let allowed = cluster.egress(Egress::only(["deb.debian.org"])).await?;
    let capture = cluster.capture("cluster.pcap").await?;
    cluster.vm("node-2")?.ssh("sudo apt-get update").await?;
    drop((allowed, capture)); // ends the policy and the capture
    cluster.destroy().await
}
