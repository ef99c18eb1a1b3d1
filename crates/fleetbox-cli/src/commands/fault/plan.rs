//! Owns `fault plan` and `fault replay`: they print a schedule of faults so that it can be replayed, and carry it out.
//! Only the schedule goes to standard output; progress goes to standard error.

use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use fleetbox::{Cluster, FaultPlan, PlanEvent};

use crate::args::fault::Plan;
use crate::commands::{net, printed};
use crate::{Outcome, report};

pub(super) async fn run(args: Plan) -> Outcome {
    let cluster = net::clusters(&args.name).await?;
    let members = cluster.iter().map(|vm| vm.name().to_owned());
    // Half of the bits are enough, and make a seed that is easy to copy.
    let drawn = || RandomState::new().hash_one(0) >> 32;
    let plan = FaultPlan::builder(args.seed.unwrap_or_else(drawn))
        .members(members)
        .over(args.over)
        .kinds(args.kinds.unwrap_or_else(|| cluster.plan_kinds()))
        .mean_gap(args.mean_gap)
        .mean_length(args.mean_length)
        .build()?;
    let code = printed(write!(std::io::stdout(), "{plan}"));
    if args.dry_run || code != 0 {
        return Ok(code);
    }
    carry_out(&cluster, &plan).await
}

pub(super) async fn replay(name: &str, file: &Path) -> Outcome {
    let from = if file == "-" { Path::new("/dev/stdin") } else { file }.to_owned();
    // Reading from a terminal may never end, so it runs on a thread of its own: Ctrl-C still ends the command.
    let read = tokio::task::spawn_blocking(|| FaultPlan::from_file(from)).await;
    let plan = read.map_err(std::io::Error::other)??;
    carry_out(&net::clusters(name).await?, &plan).await
}

async fn carry_out(cluster: &Cluster, plan: &FaultPlan) -> Outcome {
    let report = cluster.run_plan_with(plan, tell).await?;
    for late in report.late() {
        report::warning(&format!(
            "`{}` started {:.1} s late",
            late.step,
            late.delay().as_secs_f64()
        ));
    }
    let count = report.outcomes.len();
    say(&format!("{}  done: {count} faults, all healed", time(report.took)));
    Ok(0)
}

fn tell(event: &PlanEvent) {
    match event {
        PlanEvent::Began { step, at, .. } => say(&format!("{}  {}", time(*at), step.fault)),
        PlanEvent::Healed { step, at, .. } => {
            say(&format!("{}  healed: {}", time(*at), step.fault));
        }
        _ => {}
    }
}

fn time(at: Duration) -> String {
    format!("{:>9.3} s", at.as_secs_f64())
}

fn say(text: &str) {
    // Writing fails if nobody reads standard error any more; the work itself goes on.
    drop(writeln!(std::io::stderr(), "{text}"));
}
