//! `fault search`: a [`FaultSearch`] whose workload and check are host commands.

use std::cell::{Cell, RefCell};
use std::io::Write;

use fleetbox::__private::new_error;
use fleetbox::testing::{FaultSearch, History, SearchReport};
use fleetbox::{Cluster, ErrorKind, Result};
use serde_json::{Value, json};

use crate::args::Format;
use crate::args::fault::SearchArgs;
use crate::commands::{net, printed};
use crate::harness::scope::{CommandScope, ScopeOptions, check_network_access};
use crate::harness::variables;
use crate::{Outcome, render, report};

pub(super) async fn run(args: SearchArgs) -> Outcome {
    check_network_access(args.in_network)?;
    let cluster = net::clusters(&args.name).await?;
    let search = FaultSearch::new(args.options.builder(&cluster))
        .max_plans(args.max_plans)
        .shrink_runs(args.shrink_runs)
        .repeats(args.repeats)
        .timeout(args.timeout)
        .on_progress(|line| eprintln!("{line}"));
    let search = args.max_time.into_iter().fold(search, FaultSearch::max_time);
    let search = args.ready.iter().fold(search, FaultSearch::ready);
    let search = args.allow_health.iter().fold(search, FaultSearch::allow_health);

    let commands = SearchCommands {
        args: &args,
        acknowledged: RefCell::default(),
        is_baseline: Cell::new(true),
    };
    let report = Box::pin(search.run(
        &cluster,
        async |fork, history| commands.workload(fork, history).await,
        async |fork, _| commands.check(fork).await,
    ))
    .await?;
    let written = match args.output.output {
        Format::Text => writeln!(std::io::stdout(), "{}", report.to_string().trim_end()),
        Format::Json => render::json(&to_json(&report)),
    };
    Ok(printed(written).max(report.finding.is_some().into()))
}

struct SearchCommands<'a> {
    args: &'a SearchArgs,
    /// The operations of the latest workload that succeeded.
    acknowledged: RefCell<Vec<u64>>,
    /// The first run has no faults.
    is_baseline: Cell<bool>,
}

impl SearchCommands<'_> {
    async fn scope(&self, fork: &Cluster) -> Result<CommandScope> {
        let options = ScopeOptions { in_network: self.args.in_network, ..ScopeOptions::default() };
        CommandScope::open(fork, options).await
    }

    async fn workload(&self, fork: &Cluster, history: &History) -> Result<()> {
        let scope = self.scope(fork).await?;
        let mut acknowledged = Vec::new();
        for number in 1..=u64::MAX {
            // One last operation runs on the healed cluster, so even a very short plan has one.
            let is_last = history.faults_are_over();
            let mut command = scope.shell(&self.args.workload).await?;
            command.env(variables::OPERATION, number.to_string());
            if scope.run(&mut command).await? == 0 {
                acknowledged.push(number);
            }
            if is_last {
                break;
            }
        }
        self.acknowledged.replace(acknowledged);
        scope.close().await
    }

    async fn check(&self, fork: &Cluster) -> Result<()> {
        let mut acknowledged = self.acknowledged.take();
        self.check_with(fork, &acknowledged).await?;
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
        if self.check_with(fork, &acknowledged).await.is_ok() {
            report::warning("the check passed that control, so it cannot detect lost operations");
        }
        Ok(())
    }

    async fn check_with(&self, fork: &Cluster, acknowledged: &[u64]) -> Result<()> {
        let scope = self.scope(fork).await?;
        let list = scope.file("acknowledged");
        let lines: Vec<_> = acknowledged.iter().map(|number| format!("{number}\n")).collect();
        std::fs::write(&list, lines.concat())?;
        let mut command = scope.shell(&self.args.check).await?;
        let code = scope.run(command.env(variables::ACKNOWLEDGED, list)).await?;
        scope.conclude("the check", code).await
    }
}

fn to_json(report: &SearchReport) -> Value {
    let finding = report.finding.as_ref().map(|finding| {
        json!({
            "plan": finding.plan.to_string(),
            "seed": finding.drawn.seed(),
            "message": finding.message,
            "repeats": finding.repeats,
            "failures": finding.failures,
        })
    });
    json!({ "plans": report.plans, "finding": finding })
}
