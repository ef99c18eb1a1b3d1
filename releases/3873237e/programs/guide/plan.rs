//! A schedule of faults.

use std::time::Duration;

use fleetbox::{Cluster, FaultPlan, PlanKind};

#[fleetbox::test(memory_mib = 1024)]
async fn a_schedule_of_faults(nodes: Cluster) -> fleetbox::Result<()> {
    let plan = FaultPlan::builder(7)
        .members(&nodes)
        .over(Duration::from_secs(20))
        .kinds([PlanKind::Isolate, PlanKind::Pause])
        .build()?;
    println!("{plan}"); // the text that `fleetbox fault replay` and `parse` read
    let report = nodes.run_plan(&plan).await?;
    let healed = report.outcomes.iter().filter(|step| step.healed > step.began);
    assert!(!plan.steps().is_empty() && healed.count() == plan.steps().len());
    for node in &nodes {
        node.ssh("ping -c 1 -W 60 node-1").await?; // every fault is healed
    }
    Ok(())
}
