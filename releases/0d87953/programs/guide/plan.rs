//! A schedule of faults.

use std::time::Duration;

use fleetbox::{Cluster, FaultPlan, PlanKind};

#[fleetbox::test(memory_mib = 1024)]
async fn a_schedule_of_faults(nodes: Cluster) -> fleetbox::Result<()> {
    let names = nodes.vms().into_iter().map(|vm| vm.name().to_owned());
    let plan = FaultPlan::builder(7)
        .members(names)
        .over(Duration::from_secs(20))
        .kinds([PlanKind::Isolate, PlanKind::Pause])
        .build()?;
    println!("{plan}"); // the text that `fleetbox fault replay` and `parse` read
    nodes.run_plan(&plan).await?;
    Ok(())
}
