//! `fault test`: a [`FaultTest`] on new VMs, or on forks of a running cluster.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use fleetbox::__private::{is_strict, run_fault_test};
use fleetbox::testing::{FaultTest, History, SearchReport, SearchWarning, SearchWarningKind, Test};
use fleetbox::{Cluster, FaultPlan, Result};

use super::search_report::print_report;
use crate::args::Output;
use crate::args::fault_test::FaultTestArgs;
use crate::commands::net;
use crate::commands::test_vms::{TestVms, on_own_thread};
use crate::harness::scope::{CommandScope, ScopeOptions};
use crate::harness::variables;
use crate::{Outcome, render};

pub(super) async fn run(args: FaultTestArgs) -> Outcome {
    let options = ScopeOptions { is_strict: args.strict || is_strict(), ..ScopeOptions::default() };
    let test = build_test(&args)?.strict(options.is_strict);
    let mut interrupted =
        InterruptedReport { latest: Some(test.latest_report()), output: args.output.clone() };
    let outcome = run_to_end(test, args, options).await;
    interrupted.latest = None;
    outcome
}

/// Prints what the test has covered so far when it is dropped, which is how Ctrl-C ends a command.
struct InterruptedReport {
    /// `None` once the test has ended by itself.
    latest: Option<Arc<Mutex<Option<SearchReport>>>>,
    output: Output,
}

impl Drop for InterruptedReport {
    fn drop(&mut self) {
        let report = self.latest.take().and_then(|latest| latest.lock().ok()?.take());
        let Some(mut report) = report else { return };
        let hint = "to end a test early with a verdict, use --max-time";
        let kind = SearchWarningKind::Unfinished;
        report.inconclusive.push(SearchWarning::new(kind, "the test was interrupted", hint));
        print_report(&report, &report.summary(), &self.output);
    }
}

async fn run_to_end(test: FaultTest, args: FaultTestArgs, mut options: ScopeOptions) -> Outcome {
    if let Some(name) = &args.cluster {
        let cluster = net::find_cluster(name).await?;
        options.original = Some(cluster.name().to_owned());
        let report = test.run_with_check(&cluster, host_check(args.check, options)).await?;
        return Ok(print_report(&report, &report.summary(), &args.output));
    }
    on_own_thread(move || {
        let default_labels = &["node-1", "node-2", "node-3"];
        let vms =
            TestVms { labels: args.vms, default_labels, source: args.source, setup: &args.setup };
        let vms = vms.add_to(Test::new("fault-test"), &options);
        let report = run_fault_test(
            vms,
            Some(render::own_command_line()),
            &test,
            &host_check(args.check, options),
        )?;
        Ok(print_report(&report, &report.summary(), &args.output))
    })
    .await
}

fn build_test(args: &FaultTestArgs) -> Result<FaultTest> {
    let began = Instant::now();
    let test = match &args.client {
        Some(client) => FaultTest::with_client(client),
        None => FaultTest::new(
            args.write.clone().unwrap_or_default(),
            args.read.clone().unwrap_or_default(),
        ),
    };
    let test = test
        .client_cas(args.client_cas)
        .preload(args.preload)
        .fresh_servers(args.fresh_servers)
        .register(args.register)
        .allow_stale(args.allow_stale)
        .allow_duplicates(args.allow_duplicates)
        .allow_divergence(args.allow_divergence)
        .allow_exit(args.allow_exit.iter().copied())
        .require_all_reads(args.require_all_reads)
        // The cluster of an enclosing test is gone by the time that anybody reads the page.
        .command_line(
            std::env::var_os(variables::TEST_DIR).is_none().then(render::own_command_line),
        )
        .availability(args.availability)
        .members(&args.members)
        .clients(args.clients)
        .max_plans(args.max_plans)
        .shrink_runs(args.shrink_runs)
        .repeats(args.repeats)
        .recovery_timeout(args.recovery_timeout)
        .check_timeout(args.check_timeout)
        .on_progress(move |line| {
            drop(writeln!(std::io::stderr(), "{line} ({} s)", began.elapsed().as_secs()));
        });
    let test = args.start.iter().fold(test, FaultTest::start);
    let test = args.interval.into_iter().fold(test, FaultTest::interval);
    let test = args.jobs.into_iter().fold(test, FaultTest::jobs);
    let test = args.preload_command.iter().fold(test, FaultTest::preload_command);
    let test = args.step.iter().fold(test, |test, step| test.step(&step.name, &step.command));
    let test = args.leader.iter().fold(test, FaultTest::leader);
    let test = args.cas.iter().fold(test, FaultTest::cas);
    let test = args.scenarios.iter().cloned().fold(test, FaultTest::scenarios);
    let test = if args.no_scenarios { test.scenarios([]) } else { test };
    let test = args.ready.iter().fold(test, FaultTest::ready);
    let test = args.damage.iter().fold(test, FaultTest::damage);
    let test = args.damage_kinds.iter().cloned().fold(test, FaultTest::damage_kinds);
    let test = args.seed.into_iter().fold(test, FaultTest::seed);
    let test = args.max_time.into_iter().fold(test, FaultTest::max_time);
    let test = args.operation_timeout.into_iter().fold(test, FaultTest::operation_timeout);
    let test = args.allow_health.iter().fold(test, FaultTest::allow_health);
    let plan = args.plan.as_ref().map(FaultPlan::from_file).transpose()?;
    Ok(plan.into_iter().fold(test, FaultTest::plan))
}

fn host_check(
    line: Option<String>,
    options: ScopeOptions,
) -> impl AsyncFn(&Cluster, &History) -> Result<()> {
    async move |fork, history| match &line {
        Some(line) => run_check(fork, history, line, options.clone(), None).await,
        None => Ok(()),
    }
}

pub(super) async fn run_check(
    fork: &Cluster,
    history: &History,
    line: &str,
    options: ScopeOptions,
    acknowledged: Option<&[u64]>,
) -> Result<()> {
    let scope = CommandScope::open(fork, options).await?;
    let mut command = scope.shell(line).await?;
    let mut provide = |variable: &str, name: &str, content: String| {
        command.env(variable, scope.file(name));
        std::fs::write(scope.file(name), content)
    };
    provide(variables::HISTORY, "history.json", history.to_json())?;
    if let Some(numbers) = acknowledged {
        let lines: Vec<_> = numbers.iter().map(|number| format!("{number}\n")).collect();
        provide(variables::ACKNOWLEDGED, "acknowledged", lines.concat())?;
    }
    let code = scope.run(&mut command).await?;
    scope.conclude("the check", code).await
}
