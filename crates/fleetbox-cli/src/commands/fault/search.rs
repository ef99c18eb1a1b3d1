//! `fault search`: a [`FaultSearch`] whose workload and check are host commands.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use fleetbox::__private::{is_strict, new_error};
use fleetbox::testing::{FaultSearch, History, SearchWarning, SearchWarningKind};
use fleetbox::{Cluster, ErrorKind, FaultPlan, Result};

use super::search_report::print_report;
use super::test::run_check;
use crate::Outcome;
use crate::args::fault::SearchArgs;
use crate::commands::net;
use crate::harness::scope::{CommandScope, ScopeOptions, check_network_access};
use crate::harness::variables;

/// How long the workload goes on after healing, unless an operation is acknowledged.
const RECOVERY_WAIT: Duration = Duration::from_secs(30);

pub(super) async fn run(args: SearchArgs) -> Outcome {
    check_network_access(args.in_network)?;
    let cluster = net::find_cluster(&args.name).await?;
    let search = FaultSearch::new(args.options.builder(&cluster))
        .max_plans(args.max_plans)
        .shrink_runs(args.shrink_runs)
        .repeats(args.repeats)
        .timeout(args.timeout)
        .strict(args.strict || is_strict())
        .control(true)
        .on_progress(|line| eprintln!("{line}"));
    let search = args.max_time.into_iter().fold(search, FaultSearch::max_time);
    let search = args.ready.iter().fold(search, FaultSearch::ready);
    let search = args.start.iter().fold(search, FaultSearch::start);
    let plan = args.plan.as_ref().map(FaultPlan::from_file).transpose()?;
    let search = plan.into_iter().fold(search, FaultSearch::plan);
    let search = args.allow_health.iter().fold(search, FaultSearch::allow_health);

    let commands = SearchCommands {
        args: &args,
        acknowledged: RefCell::default(),
        is_baseline: Cell::new(true),
        check_ignores_loss: Cell::new(false),
        options: ScopeOptions {
            in_network: args.in_network,
            original: Some(cluster.name().to_owned()),
            ..ScopeOptions::default()
        },
    };
    let mut report = Box::pin(search.run(
        &cluster,
        async |fork, history| commands.workload(fork, history).await,
        async |fork, history| commands.check(fork, history).await,
    ))
    .await?;
    if commands.check_ignores_loss.get() {
        report.warnings.push(SearchWarning::new(
            SearchWarningKind::CheckIgnoresLoss,
            "the check accepts an operation that never ran, so it cannot detect lost operations",
            "look up each number in the file $FLEETBOX_ACKNOWLEDGED",
        ));
    }
    // Standard output stays a plan file.
    eprintln!("{}", report.summary());
    Ok(print_report(&report, &report.to_string(), &args.output))
}

struct SearchCommands<'a> {
    args: &'a SearchArgs,
    /// The operations of the latest workload that succeeded.
    acknowledged: RefCell<Vec<u64>>,
    /// The first run has no faults.
    is_baseline: Cell<bool>,
    check_ignores_loss: Cell<bool>,
    options: ScopeOptions,
}

impl SearchCommands<'_> {
    async fn workload(&self, fork: &Cluster, history: &History) -> Result<()> {
        let scope = CommandScope::open(fork, self.options.clone()).await?;
        let mut acknowledged = Vec::new();
        let mut healed = None;
        // Waiting for the recovery must not run into the timeout of the workload.
        let recovery = if self.is_baseline.get() {
            Duration::ZERO
        } else {
            RECOVERY_WAIT.min(self.args.timeout / 4)
        };
        for number in 1..=u64::MAX {
            // At least one operation runs on the healed cluster, so even a very short plan has one.
            healed = healed.or(history.faults_are_over().then(Instant::now));
            let mut command = scope.shell(&self.args.workload).await?;
            command.env(variables::OPERATION, number.to_string());
            let operation = history.invoke(0, "add", number);
            let is_acknowledged = scope.run(&mut command).await? == 0;
            if is_acknowledged {
                operation.ok();
                acknowledged.push(number);
            }
            if healed.is_some_and(|at| is_acknowledged || at.elapsed() >= recovery) {
                break;
            }
        }
        self.acknowledged.replace(acknowledged);
        scope.close().await
    }

    async fn check(&self, fork: &Cluster, history: &History) -> Result<()> {
        let mut acknowledged = self.acknowledged.take();
        let check = async |acknowledged: &[u64]| {
            run_check(fork, history, &self.args.check, self.options.clone(), Some(acknowledged))
                .await
        };
        check(&acknowledged).await?;
        if !self.is_baseline.replace(false) {
            return Ok(());
        }
        // Two controls, for a search that could never fail.
        if acknowledged.is_empty() {
            let message = "the workload never exited with code 0".to_owned();
            return Err(new_error(ErrorKind::CommandFailed, message, None));
        }
        eprintln!("control: the check should fail for operation 0, which never ran");
        acknowledged.insert(0, 0);
        self.check_ignores_loss.set(check(&acknowledged).await.is_ok());
        Ok(())
    }
}
