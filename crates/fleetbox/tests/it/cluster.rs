//! Tests cluster coordination on the fake backend: members start together or not at all, clusters grow and shrink, and
//! members keep their names and addresses. `conformance` tests what members see of each other.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use fleetbox::{Backend, Cluster, ClusterBuilder, ErrorKind, Progress, Result, Stage, State, Vm};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::unique;

/// The port on which the fake guest echoes.
const ECHO_PORT: u16 = 7;

fn fake(name: &str) -> ClusterBuilder {
    Cluster::builder(name).backend(Backend::Fake)
}

fn names(cluster: &Cluster) -> Vec<String> {
    cluster.iter().map(|vm| vm.name().to_owned()).collect()
}

fn addresses(cluster: &Cluster) -> Vec<IpAddr> {
    cluster.iter().map(|vm| vm.address()).collect()
}

async fn answers(vm: &Vm) -> bool {
    let Ok(mut stream) = vm.connect(ECHO_PORT).await else { return false };
    let mut back = [0; 2];
    stream.write_all(b"hi").await.is_ok()
        && stream.read_exact(&mut back).await.is_ok()
        && &back == b"hi"
}

#[tokio::test]
async fn members_have_one_holder_and_addresses_by_their_place() -> Result<()> {
    let name = unique("nodes");
    let cluster = fake(&name).size(3).start().await?;
    assert_eq!(names(&cluster), [1, 2, 3].map(|n| format!("{name}-{n}")));
    let before = addresses(&cluster);
    let mut holders = Vec::new();
    for vm in &cluster {
        let info = vm.info().await?;
        assert_eq!((info.cluster.as_str(), info.state), (name.as_str(), State::Running));
        assert!(answers(&vm).await);
        holders.push(info.holder_pid.expect("a holder"));
    }
    holders.dedup();
    assert_eq!(holders.len(), 1, "the members have different holders");

    cluster.stop().await?;
    drop(cluster);
    // A member keeps its address, even if it starts alone.
    let two = format!("{name}-2");
    let vm = Vm::start(two.as_str()).await?;
    assert_eq!(vm.address(), before[1]);
    let cluster = fake(&name).size(3).start().await?;
    assert_eq!(addresses(&cluster), before);
    cluster.destroy().await?;
    assert_eq!(Cluster::find(&name).unwrap_err().kind(), ErrorKind::NotFound);
    Ok(())
}

#[tokio::test]
async fn one_that_fails_takes_those_with_it_that_were_started_with_it() -> Result<()> {
    let name = unique("none");
    let before = fake(&name).members([format!("{name}-1")]).start().await?;
    let stopped = fake(&name).members([format!("{name}-2")]).start().await?;
    stopped.vm(&format!("{name}-2"))?.stop().await?;
    // No login can be that fast.
    let failing = format!("{name}-4");
    let late = |vm: fleetbox::VmBuilder| vm.timeout(Duration::from_nanos(1));
    let error = fake(&name).size(4).member(&failing, late).start().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::BootFailed);
    assert_eq!(error.vm_name(), Some(failing.as_str()));
    assert!(error.hint_text().is_some_and(|hint| hint.contains("alone")), "{}", error.report());

    let vm = before.vm(&format!("{name}-1"))?;
    assert_eq!(vm.state().await?, State::Running, "a member that ran before was stopped");
    assert_eq!(
        Vm::find(&format!("{name}-2"))?.state().await?,
        State::Stopped,
        "a stopped member was left running"
    );
    for n in [3, 4] {
        let error = Vm::find(&format!("{name}-{n}")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound, "a member that this start created is left");
    }
    Cluster::find(&name)?.destroy().await
}

#[tokio::test]
async fn a_running_cluster_grows_and_shrinks() -> Result<()> {
    let name = unique("grows");
    let cluster =
        fake(&name).members([format!("{name}-db"), format!("{name}-web")]).start().await?;
    let added = cluster.add(&format!("{name}-more")).await?;
    assert_eq!(cluster.len(), 3);
    assert!(answers(&added).await);
    assert_eq!(added.info().await?.cluster, name);
    // The next member gets the address of the removed one.
    let gone = cluster.vm(&format!("{name}-db"))?.address();
    cluster.remove(&format!("{name}-db")).await?;
    let next = cluster.add_with(&format!("{name}-next"), |vm| vm.memory_mib(256)).await?;
    assert_eq!((next.address(), next.info().await?.memory_mib), (gone, 256));
    assert_eq!(names(&cluster)[0], next.name(), "the members are not ordered by address");
    let nearest = cluster.vm(&format!("{name}-wed")).unwrap_err();
    assert_eq!(nearest.kind(), ErrorKind::NotFound);
    assert!(nearest.hint_text().is_some_and(|hint| hint.contains("-web")), "{nearest:?}");

    let other = cluster.clone();
    cluster.close().await;
    assert!(other.is_empty());
    let closed = other.add(&format!("{name}-late")).await.unwrap_err();
    assert_eq!(closed.kind(), ErrorKind::NotRunning);
    assert!(closed.hint_text().is_some());
    Cluster::find(&name)?.destroy().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_boot_side_by_side_and_each_tells_of_its_own() -> Result<()> {
    let name = unique("beside");
    let told = Arc::new(Mutex::new(Vec::new()));
    let sink = told.clone();
    let cluster = fake(&name)
        .size(6)
        .boots_at_once(6)
        .on_progress(move |member, event| sink.lock().unwrap().push((member.to_owned(), event)))
        .start()
        .await?;
    let told = std::mem::take(&mut *told.lock().unwrap());
    // If the members started one after the other, each would be ready before the next one begins.
    let mut begun = 0;
    let mut most_at_once = 0;
    for (_, event) in &told {
        match event {
            Progress::Begin(Stage::Prepare) => begun += 1,
            Progress::Ready => begun -= 1,
            _ => {}
        }
        most_at_once = most_at_once.max(begun);
    }
    assert!(most_at_once > 1, "{told:?}");
    for vm in &cluster {
        let ready = |(member, event): &&(String, Progress)| {
            member == vm.name() && matches!(event, Progress::Ready)
        };
        assert_eq!(told.iter().filter(ready).count(), 1, "{}", vm.name());
    }
    let waits = told.iter().filter(|(_, event)| matches!(event, Progress::Note(_))).count();
    assert_eq!(waits, 0, "a member waited for another: {told:?}");
    cluster.destroy().await
}

#[tokio::test]
async fn a_start_that_is_dropped_leaves_no_member_running() -> Result<()> {
    let name = unique("dropped");
    for delay_ms in [0, 20, 40, 80, 160, 320] {
        let start = fake(&name).size(3).detached(true).start();
        let Err(_) = tokio::time::timeout(Duration::from_millis(delay_ms), start).await else {
            break;
        };
        let began = Instant::now();
        loop {
            let mut running = 0;
            for vm in fleetbox::resolve(&name).unwrap_or_default() {
                running += usize::from(vm.state().await? != State::Stopped);
            }
            if running == 0 {
                break;
            }
            assert!(began.elapsed() < Duration::from_mins(2), "{running} members still run");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let cluster = fake(&name).size(3).start().await?;
    for vm in &cluster {
        assert!(answers(&vm).await);
    }
    cluster.destroy().await
}

#[tokio::test]
async fn a_bound_cluster_ends_with_its_last_handle_and_a_detached_one_does_not() -> Result<()> {
    let name = unique("ends");
    let stays = fake(&format!("{name}-stays")).size(2).detached(true).start().await?;
    stays.close().await;
    let bound = fake(&name).size(2).start().await?;
    let kept = bound.vm(&format!("{name}-2"))?;
    drop(bound);
    let first = Vm::find(&format!("{name}-1"))?;
    let began = Instant::now();
    while first.state().await? != State::Stopped {
        assert!(began.elapsed() < Duration::from_mins(2), "the member still runs");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(answers(&kept).await, "a member ended although a handle holds it");
    for cluster in [Cluster::find(&name)?, Cluster::find(&format!("{name}-stays"))?] {
        if cluster.name() != name {
            for vm in &cluster {
                assert!(answers(&vm).await, "a detached member ended");
            }
        }
        cluster.destroy().await?;
    }
    Ok(())
}

#[tokio::test]
async fn two_clusters_have_equal_addresses_and_do_not_meet() -> Result<()> {
    let one = unique("one");
    let two = unique("two");
    let both = tokio::join!(fake(&one).size(2).start(), fake(&two).size(2).start());
    let one = both.0?;
    let two = both.1?;
    assert_eq!(addresses(&one), addresses(&two));
    one.stop().await?;
    for vm in &two {
        assert!(answers(&vm).await, "a member ended with another cluster");
    }
    // Two VMs cannot have the same name, even in different clusters.
    let taken = two.add(one.vms()[0].name()).await.unwrap_err();
    assert_eq!(taken.kind(), ErrorKind::Conflict);
    assert!(taken.report().contains(one.name()), "{}", taken.report());
    let apart = Cluster::of([one.vms()[0].name(), two.vms()[0].name()]).expect_err("refused");
    assert_eq!(apart.kind(), ErrorKind::Conflict);
    assert!(apart.report().contains(two.name()), "{}", apart.report());
    one.destroy().await?;
    two.destroy().await
}

#[tokio::test]
async fn what_cannot_be_a_cluster_is_refused_before_any_work() {
    let name = unique("refused");
    let twice = [format!("{name}-a"), format!("{name}-a")];
    for (builder, kind) in [
        (fake(&name).size(0), ErrorKind::InvalidSpec),
        (fake(&name).size(300), ErrorKind::InvalidSpec),
        (fake(&name).members(twice), ErrorKind::InvalidSpec),
        (fake(&name).size(1).members(["a"]), ErrorKind::InvalidSpec),
        (fake(&name).size(1).boots_at_once(0), ErrorKind::InvalidSpec),
        (fake("").size(1), ErrorKind::InvalidName),
        (fake("../x").size(1), ErrorKind::InvalidName),
    ] {
        let error = builder.start().await.unwrap_err();
        assert_eq!(error.kind(), kind, "{}", error.report());
        assert!(error.hint_text().is_some(), "{}", error.report());
    }
    assert_eq!(Cluster::find(&name).unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn an_empty_cluster_grows_with_the_options_of_its_builder() -> Result<()> {
    let builder =
        Cluster::builder(unique("empty")).backend(Backend::Fake).memory_mib(320).ephemeral(true);
    assert_eq!(
        builder.clone().size(1).start_empty().await.unwrap_err().kind(),
        ErrorKind::InvalidSpec
    );
    let cluster = builder.start_empty().await?;
    assert!(cluster.is_empty());
    for name in ["web", "db"] {
        let info = cluster.add(&unique(name)).await?.info().await?;
        assert!(info.cluster == cluster.name() && info.memory_mib == 320, "{info:?}");
    }
    assert_eq!(Cluster::find(cluster.name())?.len(), 2);
    cluster.destroy().await
}
