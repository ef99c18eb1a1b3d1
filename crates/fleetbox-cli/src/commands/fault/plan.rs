//! `fleetbox fault plan` generates a random schedule of faults and runs it, and `fault replay` runs a saved one.
//!
//! Only the generated plan goes to standard output, so that it can be saved for a replay. Progress goes to standard
//! error.

use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::path::{Path, PathBuf};

use fleetbox::{Cluster, FaultPlan, FaultPlanBuilder};

use crate::args::fault::{Plan, PlanOptions};
use crate::commands::{finish_output, net};
use crate::harness::nested;
use crate::harness::protocol::NestedAction;
use crate::{Outcome, plan_progress};

impl PlanOptions {
    pub(super) fn builder(&self, cluster: &Cluster) -> FaultPlanBuilder {
        // 32 random bits are enough, and make a seed that is easy to copy.
        let random_seed = || RandomState::new().hash_one(0) >> 32;
        FaultPlan::builder(self.seed.unwrap_or_else(random_seed))
            .over(self.over)
            .kinds(self.kinds.clone().unwrap_or_else(|| cluster.plan_kinds()))
            .mean_gap(self.mean_gap)
            .mean_length(self.mean_length)
    }
}

pub(super) async fn run(args: Plan) -> Outcome {
    let cluster = net::find_cluster(&args.name).await?;
    let members = cluster.iter().map(|vm| vm.name().to_owned());
    let plan = args.options.builder(&cluster).members(members).build()?;
    let code = finish_output(write!(std::io::stdout(), "{plan}"));
    // `code` is nonzero if printing has failed. The plan could then not be replayed, so it is not run either.
    if args.dry_run || code != 0 {
        return Ok(code);
    }
    run_plan(&cluster, &plan).await
}

pub(super) async fn replay(name: &str, file: &Path) -> Outcome {
    let path = if file == "-" { PathBuf::from("/dev/stdin") } else { file.to_owned() };
    // Reading from a terminal may block forever. It runs on another thread, so that Ctrl-C can still end the command.
    let read = tokio::task::spawn_blocking(|| FaultPlan::from_file(path)).await;
    let plan = read.map_err(std::io::Error::other)??;
    run_plan(&net::find_cluster(name).await?, &plan).await
}

/// Runs the plan here or, if the cluster belongs to a test, in the enclosing `fleetbox test` process, which owns the
/// VMs.
async fn run_plan(cluster: &Cluster, plan: &FaultPlan) -> Outcome {
    match cluster.iter().find(|vm| nested::is_test_vm(vm.name())) {
        Some(vm) => nested::ask(&vm, NestedAction::RunPlan { plan: plan.to_string() }).await?,
        None => plan_progress::run_plan(cluster, plan).await?,
    }
    Ok(0)
}
