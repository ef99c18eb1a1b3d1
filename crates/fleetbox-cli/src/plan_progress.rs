//! Runs a fault plan, which is a schedule of faults, and prints each fault on standard error as it begins and heals.

use std::io::Write;
use std::time::Duration;

use fleetbox::{Cluster, FaultPlan, PlanEvent};

use crate::report;

pub(crate) async fn run_plan(cluster: &Cluster, plan: &FaultPlan) -> fleetbox::Result<()> {
    let report = cluster.run_plan_with(plan, print_event).await?;
    for late in report.late() {
        report::warning(&format!(
            "`{}` started {:.1} s late",
            late.step,
            late.delay().as_secs_f64()
        ));
    }
    let count = report.outcomes.len();
    print_line(&format!("{}  done: {count} faults, all healed", format_offset(report.took)));
    Ok(())
}

fn print_event(event: &PlanEvent) {
    match event {
        PlanEvent::Began { step, at, .. } => {
            print_line(&format!("{}  {}", format_offset(*at), step.fault));
        }
        PlanEvent::Healed { step, at, .. } => {
            print_line(&format!("{}  healed: {}", format_offset(*at), step.fault));
        }
        _ => {}
    }
}

/// Formats the time since the start of the plan, at a fixed width.
fn format_offset(offset: Duration) -> String {
    format!("{:>9.3} s", offset.as_secs_f64())
}

fn print_line(text: &str) {
    // Writing fails if nobody reads standard error any more; the work itself goes on.
    drop(writeln!(std::io::stderr(), "{text}"));
}
