use std::time::Duration;

use fleetbox::testing::{Anomaly, Availability, FaultScenario, FaultTest, SearchOutcome};
use fleetbox::{Cluster, DamageKind, FaultPlan, Result};

fn store() -> FaultTest {
    FaultTest::new("store add $FLEETBOX_VALUE", String::from("store list")).start("store serve").leader("store is-leader")
}

#[fleetbox::test(vms = 3, lean, durable)]
async fn scenarios(cluster: Cluster) -> Result<()> {
    let test = store()
        .members(["node-1", "node-2", "node-3"])
        .clients(2)
        .interval(Duration::from_millis(100))
        .allow_stale(true)
        .allow_duplicates(true)
        .allow_health("I/O error")
        .availability(Availability::Majority)
        .scenarios([FaultScenario::Blackout, FaultScenario::DamageLeader])
        .damage("/var/lib/store")
        .damage_kinds([DamageKind::Truncate])
        .max_plans(1)
        .seed(7)
        .max_time(Duration::from_secs(600))
        .recovery_timeout(Duration::from_secs(60))
        .operation_timeout(Duration::from_secs(5))
        .strict(true)
        .on_progress(|line| eprintln!("{line}"));
    test.run(&cluster).await?.assert_passed();
    Ok(())
}

#[fleetbox::test(vms = 3)]
async fn a_stored_plan_with_a_check(cluster: Cluster) -> Result<()> {
    let report = store()
        .register(true)
        .cas("store swap")
        .plan(FaultPlan::from_file("plan.txt")?)
        .shrink_runs(0)
        .repeats(3)
        .check_timeout(Duration::from_secs(60))
        .run_with_check(&cluster, async |fork, history| {
            std::fs::write("history.json", history.to_json())?;
            fork.vm("node-1")?.ssh("store verify").await.map(drop)
        })
        .await?;
    assert_eq!(report.outcome(), SearchOutcome::Failed, "{}", report.summary());
    assert!(report.coverage.faults > 0 && report.inconclusive.is_empty());
    let finding = report.finding.unwrap();
    assert_eq!(finding.kind, Anomaly::NotLinearizable, "{}: {:?}", finding.origin, finding.plan_file);
    Ok(())
}
