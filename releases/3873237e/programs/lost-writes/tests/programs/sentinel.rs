//! A Redis master that is cut off accepts writes, and drops them when it learns of its successor (Redis' Sentinel guide,
//! "Consistency under partitions"). No setting prevents that, so the control is a client that waits for both replicas.

use std::time::Duration;

use fleetbox::testing::{FaultSearch, SearchReport};
use fleetbox::{Cluster, FaultPlan, PlanKind, Result};

const START: &str = r#"sudo systemctl stop etcd redis-server redis-sentinel
redis-server --port 7000 --protected-mode no --save '' --repl-diskless-sync-delay 0 --daemonize yes $2
printf '%s\n' 'port 7001' 'protected-mode no' 'daemonize yes' "sentinel monitor main $1 7000 2" \
    'sentinel down-after-milliseconds main 3000' 'sentinel failover-timeout main 6000' > sentinel.conf
redis-sentinel sentinel.conf"#;

const KNOWS_ALL: &str = "until redis-cli -p 7001 info sentinel | grep -q 'status=ok.*slaves=2,sentinels=3'; do sleep 0.5; done";

/// A sentinel whose clock has jumped, as that of a fork has, does nothing for 30 s.
const UNTILTED: &str =
    "while redis-cli -p 7001 info sentinel | grep -q sentinel_tilt:1; do sleep 1; done";

/// Waits until two servers follow the third, and prints the set of that one. A deposed master still lists its replicas.
const READ: &str = r#"while sleep 0.5; do
    masters=$(for n in 1 2 3; do redis-cli -h node-$n -p 7000 role | xargs; done | awk '$1 == "slave" && $4 == "connected" { print $2 }')
    set -- $masters
    [ $# != 2 ] || [ $1 != $2 ] || exec redis-cli -h $1 -p 7000 smembers set
done"#;

/// Writes to the first master. A write counts if `then` gives the `acknowledgement`.
async fn search(cluster: &Cluster, then: &str, acknowledgement: &str) -> Result<SearchReport> {
    let master = cluster.vm("node-1")?.address().to_string();
    for vm in cluster.iter() {
        let role = if vm.label() == "node-1" {
            String::new()
        } else {
            format!("--replicaof {master} 7000")
        };
        vm.command("sh").args(["-ec", START, "sh", &master, &role]).run().await?;
    }
    for vm in cluster.iter() {
        vm.ssh(KNOWS_ALL).await?;
    }

    let seconds = Duration::from_secs;
    // A third of all partitions cut the master off. The first plan of this seed has one.
    let plans = FaultPlan::builder(3)
        .kinds([PlanKind::Partition])
        .over(seconds(40))
        .mean_gap(seconds(15))
        .mean_length(seconds(20));
    let report =
        FaultSearch::new(plans).ready(UNTILTED).max_plans(2).shrink_runs(2).repeats(2).run(
            cluster,
            async |cluster, history| {
                for number in (0..).take_while(|_| !history.faults_are_over()) {
                    let add = history.invoke(0, "add", number.to_string());
                    let line = format!(
                        "sleep 0.5; printf 'sadd set {number}\\n{then}' | redis-cli -p 7000"
                    );
                    if cluster
                        .vm("node-1")?
                        .ssh(&line)
                        .await
                        .is_ok_and(|answer| answer == acknowledgement)
                    {
                        add.ok();
                    }
                }
                Ok(())
            },
            async |cluster, history| {
                let present = cluster.vm("node-2")?.ssh(READ).await?;
                assert!(!history.lost("add", [""]).is_empty(), "no write was acknowledged");
                let lost = history.lost("add", present.lines());
                assert!(lost.is_empty(), "{} acknowledged writes are lost", lost.len());
                Ok(())
            },
        );
    report.await.inspect(|report| println!("{report}"))
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1, vms = 3)]
#[ignore = "needs its image"]
async fn a_partition_drops_acknowledged_writes(cluster: Cluster) -> Result<()> {
    let finding = search(&cluster, "", "1").await?.finding.expect("no plan fails");
    assert!(finding.message.contains("acknowledged writes are lost"));
    Ok(())
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1, vms = 3)]
#[ignore = "needs its image"]
async fn writes_that_all_replicas_have_stay(cluster: Cluster) -> Result<()> {
    search(&cluster, "wait 2 1000\\n", "1\n2").await?.assert_passed();
    Ok(())
}
