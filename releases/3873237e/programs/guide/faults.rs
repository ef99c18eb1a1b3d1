//! Single faults.

use std::time::Duration;

use fleetbox::Cluster;

#[fleetbox::test(memory_mib = 1024, requires(disk_faults))]
async fn single_faults(nodes: Cluster) -> fleetbox::Result<()> {
    let [one, two, three] = [&nodes[0], &nodes[1], &nodes["node-3"]];
    let split = nodes.partition([vec![one], vec![two, three]]).await?;
    one.ssh("uptime").await?; // the host still reaches every member
    split.heal().await?; // dropping the guard also heals

    let late = Duration::from_millis(50);
    let slow = nodes.link_between(one, two).latency(late).loss(0.01).apply().await?;
    println!("seed {:?}", slow.seed()); // `.seed(n)` repeats the same losses

    let disk = three.disk("root").iops(50).apply().await?;
    disk.heal().await?;
    three.power_cut().await?;
    nodes.add("node-3").await?; // boots the same disk again
    assert_eq!(nodes[2].ssh("hostname -i").await?, three.address().to_string());
    Ok(())
}
