//! `fleetbox fault test` tests a replicated system under faults.
//!
//! The library's [`FaultTest`] does the work. This file builds it from the options, runs it on new VMs or on forks of a
//! running cluster, and supplies the optional `--check`, which is a host command.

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
    // The test has ended by itself, so the drop must not print a partial report.
    interrupted.latest = None;
    outcome
}

/// Prints what the test has covered so far if it is interrupted. Ctrl-C ends a command by dropping its future, so this
/// has to happen in `drop`.
struct InterruptedReport {
    /// The library's partial report, which it updates as the test runs. `None` once the test has ended by itself.
    latest: Option<Arc<Mutex<Option<SearchReport>>>>,
    output: Output,
}

impl Drop for InterruptedReport {
    fn drop(&mut self) {
        let Some(latest) = self.latest.take() else { return };
        let report = latest.lock().ok().and_then(|mut report| report.take());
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
        // Each run uses a fork of this cluster. If the check names the original, it must reach that fork instead.
        options.original = Some(cluster.name().to_owned());
        let report = test.run_with_check(&cluster, host_check(args.check, options)).await?;
        return Ok(print_report(&report, &report.summary(), &args.output));
    }
    // Without a cluster, the library's `Test` starts the VMs and runs their setup. It blocks on an async runtime of its
    // own, which is not possible inside ours.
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

    // The failure page suggests this command line for a rerun. Inside `fleetbox test`, that would be useless, because
    // the enclosing test's cluster is gone by the time that anybody reads the page.
    let is_nested = std::env::var_os(variables::TEST_DIR).is_some();
    let command_line = if is_nested { None } else { Some(render::own_command_line()) };

    let mut test = test
        .client_cas(args.client_cas)
        .preload(args.preload)
        .fresh_servers(args.fresh_servers)
        .register(args.register)
        .allow_stale(args.allow_stale)
        .allow_duplicates(args.allow_duplicates)
        .allow_divergence(args.allow_divergence)
        .allow_exit(args.allow_exit.iter().copied())
        .require_all_reads(args.require_all_reads)
        .command_line(command_line)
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
    if let Some(interval) = args.interval {
        test = test.interval(interval);
    }
    if let Some(jobs) = args.jobs {
        test = test.jobs(jobs);
    }
    if let Some(timeout) = args.operation_timeout {
        test = test.operation_timeout(timeout);
    }
    for pattern in &args.allow_health {
        test = test.allow_health(pattern);
    }
    add_faults(add_guest_commands(test, args), args)
}

/// Adds the optional commands that run in the members.
fn add_guest_commands(mut test: FaultTest, args: &FaultTestArgs) -> FaultTest {
    if let Some(line) = &args.start {
        test = test.start(line);
    }
    if let Some(line) = &args.preload_command {
        test = test.preload_command(line);
    }
    for step in &args.step {
        test = test.step(&step.name, &step.command);
    }
    if let Some(line) = &args.leader {
        test = test.leader(line);
    }
    if let Some(line) = &args.cas {
        test = test.cas(line);
    }
    if let Some(line) = &args.ready {
        test = test.ready(line);
    }
    test
}

/// Adds the options that choose the faults. Fails if the plan file cannot be read.
fn add_faults(mut test: FaultTest, args: &FaultTestArgs) -> Result<FaultTest> {
    if let Some(scenarios) = &args.scenarios {
        test = test.scenarios(scenarios.clone());
    }
    if args.no_scenarios {
        test = test.scenarios([]);
    }
    for pattern in &args.damage {
        test = test.damage(pattern);
    }
    if let Some(kinds) = &args.damage_kinds {
        test = test.damage_kinds(kinds.clone());
    }
    if let Some(seed) = args.seed {
        test = test.seed(seed);
    }
    if let Some(time) = args.max_time {
        test = test.max_time(time);
    }
    if let Some(path) = &args.plan {
        test = test.plan(FaultPlan::from_file(path)?);
    }
    Ok(test)
}

/// The check that the library calls after each run. It runs the command of `--check`, if there is one.
fn host_check(
    line: Option<String>,
    options: ScopeOptions,
) -> impl AsyncFn(&Cluster, &History) -> Result<()> {
    async move |fork, history| match &line {
        Some(line) => run_check(fork, history, line, options.clone(), None).await,
        None => Ok(()),
    }
}

/// Runs a host shell command that checks one run, and fails if that command does. The command gets the run's history in
/// a file, and for `fault search` also the numbers of the acknowledged operations.
pub(super) async fn run_check(
    fork: &Cluster,
    history: &History,
    line: &str,
    options: ScopeOptions,
    acknowledged: Option<&[u64]>,
) -> Result<()> {
    // The scope describes the fork's VMs in the command's environment. `conclude` kills whatever the command has left
    // running, and turns a nonzero exit code into an error.
    let scope = CommandScope::open(fork, options).await?;
    let mut command = scope.shell(line).await?;

    // Writes a file for the command, and names it in a variable.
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
