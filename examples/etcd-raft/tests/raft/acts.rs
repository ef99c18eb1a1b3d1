//! The faults that etcd must survive. The calls to etcd itself are in `etcd.rs`.

use std::time::Instant;

use fleetbox::{Cluster, Vm};
use tokio::task::JoinSet;

use crate::etcd::{
    ELECTION, Outcome, WRITES, Writer, check, has_all, leader_of, local, put, until,
};

/// Isolates the leader: the others elect a new leader and accept writes, and the old one catches up afterwards. Returns
/// the leader of all three.
pub(crate) async fn loses_its_leader(cluster: &Cluster, old: &Vm) -> Outcome<Vm> {
    let others: Vec<Vm> = cluster.iter().filter(|vm| vm.name() != old.name()).collect();
    let isolated = cluster.isolate(old.name()).await?;
    let began = Instant::now();
    let new = leader_of(&others).await?;
    let took = began.elapsed();
    println!("{} leads {:.1} s after {} was isolated", new.name(), took.as_secs_f64(), old.name());
    // An election takes up to two timeouts, and a second one may follow if the first has no winner.
    check(took < 5 * ELECTION, "no leader was elected in time")?;
    put(&new, "during", "2").await?;
    check(put(old, "alone", "3").await.is_err(), "the isolated member acknowledged a write")?;
    isolated.heal().await?;
    until("the old leader to catch up", async || Ok(local(old, "during").await? == "2")).await?;
    check(local(old, "alone").await?.is_empty(), "a write survived that only a minority had")?;
    println!("{} is back and has the writes that it missed", old.name());
    leader_of(&cluster.vms()).await
}

/// Cuts the leader's power while a client writes. Returns the acknowledged writes.
pub(crate) async fn one_loses_its_power(cluster: &Cluster, leader: &Vm) -> Outcome<Vec<String>> {
    let client = cluster.iter().find(|vm| vm.name() != leader.name()).ok_or("a follower")?;
    let mut writer = Writer::start(&client, "one").await?;
    let mut acknowledged = writer.acknowledged(WRITES).await?;
    leader.power_cut().await?;
    acknowledged.extend(writer.acknowledged(WRITES).await?);
    drop(writer);
    println!(
        "{} writes acknowledged before and after {} lost its power",
        acknowledged.len(),
        leader.name()
    );
    let back = cluster.add(leader.name()).await?;
    let last = acknowledged.last().cloned().ok_or("a write")?;
    until("the member that lost its power to catch up", async || {
        Ok(local(&back, &last).await? == last)
    })
    .await?;
    has_all(&back, &acknowledged).await?;
    println!("{} has all of them", back.name());
    Ok(acknowledged)
}

/// Cuts the power of all members at once. No memory is left, so each acknowledged write must be on a disk.
pub(crate) async fn all_lose_their_power(
    cluster: &Cluster,
    mut acknowledged: Vec<String>,
) -> Outcome<()> {
    let client = cluster.vms().into_iter().next().ok_or("a member")?;
    let mut writer = Writer::start(&client, "all").await?;
    acknowledged.extend(writer.acknowledged(WRITES).await?);
    let mut cuts = JoinSet::new();
    for vm in cluster {
        cuts.spawn(async move { vm.power_cut().await });
    }
    while let Some(cut) = cuts.join_next().await {
        cut??;
    }
    // These writes were acknowledged just before the power cut.
    acknowledged.extend(writer.rest().await);
    println!("all lost their power after {} writes", acknowledged.len());
    let again = Cluster::builder(cluster.name()).size(3).start().await?;
    let leader = leader_of(&again.vms()).await?;
    has_all(&leader, &acknowledged).await?;
    println!("{} leads, and has all of them", leader.name());
    Ok(())
}
