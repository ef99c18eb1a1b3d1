//! Tests etcd on three machines. The leader is isolated, then machines lose their power, and no acknowledged write may
//! be lost.
//!
//! ```console
//! $ cargo run -p fleetbox-cli -- image build debian-12 --include etcd-server,etcd-client --as debian-12-etcd
//! $ cargo test -p etcd-raft -- --ignored
//! ```

mod acts;
mod etcd;

use fleetbox::Cluster;

/// The disks are `durable`: a power cut keeps all writes that etcd synced, and loses all others.
#[fleetbox::test(
    image = "debian-12-etcd",
    vms = 3,
    cpus = 1,
    memory_mib = 768,
    durable,
    timeout = "40m"
)]
#[ignore = "needs the image debian-12-etcd"]
async fn nothing_acknowledged_is_lost(nodes: Cluster) -> etcd::Outcome<()> {
    etcd::form(&nodes).await?;
    let leader = etcd::leader_of(&nodes.vms()).await?;
    println!("{} leads", leader.name());
    etcd::put(&leader, "before", "1").await?;
    let leader = acts::loses_its_leader(&nodes, &leader).await?;
    let acknowledged = acts::one_loses_its_power(&nodes, &leader).await?;
    acts::all_lose_their_power(&nodes, acknowledged).await
}
