//! `fleetbox fault search` looks for a fault plan under which a cluster fails the user's check.
//!
//! The library's [`FaultSearch`] forks the cluster for each run, and runs the workload while it injects faults. It then
//! heals them and runs the check. The first run, the *baseline*, has no faults. This file supplies the workload and the
//! check, which are both host shell commands. Each runs in a [`CommandScope`], which describes the fork's VMs in the
//! command's environment, and kills whatever the command leaves running.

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

/// After the faults are healed, the workload keeps trying for this long to get one more operation acknowledged.
const RECOVERY_WAIT: Duration = Duration::from_secs(30);

pub(super) async fn run(args: SearchArgs) -> Outcome {
    check_network_access(args.in_network)?;
    let cluster = net::find_cluster(&args.name).await?;
    let mut search = FaultSearch::new(args.options.builder(&cluster))
        .max_plans(args.max_plans)
        .shrink_runs(args.shrink_runs)
        .repeats(args.repeats)
        .timeout(args.timeout)
        .strict(args.strict || is_strict())
        // Also run the workload on a paused fork. If it succeeds there, it is talking to some other cluster.
        .control(true)
        .on_progress(|line| eprintln!("{line}"));
    if let Some(time) = args.max_time {
        search = search.max_time(time);
    }
    if let Some(line) = &args.ready {
        search = search.ready(line);
    }
    if let Some(line) = &args.start {
        search = search.start(line);
    }
    if let Some(path) = &args.plan {
        search = search.plan(FaultPlan::from_file(path)?);
    }
    for pattern in &args.allow_health {
        search = search.allow_health(pattern);
    }

    let commands = SearchCommands {
        args: &args,
        acknowledged: RefCell::default(),
        is_baseline: Cell::new(true),
        check_ignores_loss: Cell::new(false),
        options: ScopeOptions {
            in_network: args.in_network,
            // If a command names the original cluster, it must reach the fork that has the faults instead.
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

    // The summary goes to standard error, so that standard output can be saved as a plan file.
    eprintln!("{}", report.summary());
    Ok(print_report(&report, &report.to_string(), &args.output))
}

/// The user's workload and check, with the state that passes between them. They run one after the other.
struct SearchCommands<'a> {
    args: &'a SearchArgs,
    /// The numbers of the operations that succeeded in the current run.
    acknowledged: RefCell<Vec<u64>>,
    /// Whether this is still the first run, which has no faults.
    is_baseline: Cell<bool>,
    /// Whether the check has accepted an operation that never ran.
    check_ignores_loss: Cell<bool>,
    options: ScopeOptions,
}

impl SearchCommands<'_> {
    /// Repeats the workload command, with increasing operation numbers, until the cluster has recovered from the
    /// faults.
    async fn workload(&self, fork: &Cluster, history: &History) -> Result<()> {
        let scope = CommandScope::open(fork, self.options.clone()).await?;
        // The baseline has nothing to recover from. In other runs, the wait must end well before `--timeout` does.
        let recovery_wait = if self.is_baseline.get() {
            Duration::ZERO
        } else {
            RECOVERY_WAIT.min(self.args.timeout / 4)
        };

        let mut acknowledged = Vec::new();
        let mut healed_at: Option<Instant> = None;
        for number in 1..=u64::MAX {
            // Look for the end of the faults before the operation, not after it. That way, at least one operation runs
            // on the healed cluster, however short the plan is.
            if healed_at.is_none() && history.faults_are_over() {
                healed_at = Some(Instant::now());
            }

            let mut command = scope.shell(&self.args.workload).await?;
            command.env(variables::OPERATION, number.to_string());
            // The history gets the operation as an `add` by client 0, the only client. A failed command may still have
            // had an effect, so its operation is dropped with an unknown outcome.
            let operation = history.invoke(0, "add", number);
            let is_acknowledged = scope.run(&mut command).await? == 0;
            if is_acknowledged {
                operation.ok();
                acknowledged.push(number);
            }

            if let Some(healed_at) = healed_at
                && (is_acknowledged || healed_at.elapsed() >= recovery_wait)
            {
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
        let was_baseline = self.is_baseline.replace(false);
        if !was_baseline {
            return Ok(());
        }

        // After the baseline, make sure that the search is able to fail at all. First, the workload must succeed at
        // least once, or there is nothing to lose.
        if acknowledged.is_empty() {
            let message = "the workload never exited with code 0".to_owned();
            return Err(new_error(ErrorKind::CommandFailed, message, None));
        }

        // Second, the check must notice a loss. Operations are numbered from 1, so claiming operation 0 simulates one.
        // If the check passes, the search goes on, and `run` adds a warning to its report.
        eprintln!("control: the check should fail for operation 0, which never ran");
        acknowledged.insert(0, 0);
        let has_passed = check(&acknowledged).await.is_ok();
        self.check_ignores_loss.set(has_passed);
        Ok(())
    }
}
