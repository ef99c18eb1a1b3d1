//! Starts a new *fork*, a copy of the cluster restored from a snapshot, for each run, and destroys it afterwards.
//!
//! Every run therefore begins in the same state, whatever earlier faults have done. This file also contains the
//! inspections that must happen while the fork still exists: the user's check, the guests' health check, and collecting
//! the logs for a *finding*, the stored report of a failed run.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::history::{GuestHealth, History};
use super::report::{Anomaly, RunFailure, SearchWarning, SearchWarningKind};
use super::servers::Servers;
use crate::api::cluster::Cluster;
use crate::api::health::check::{AllowedHealth, HealthCheck, health_report};
use crate::api::health::{Ailment, Finding};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::Result;
use crate::base::untrusted::console::harmless;
use crate::testing::machines::sealed::Take;
use crate::testing::start::TestStart;
use crate::testing::trial::{self, failure_of, overdue};

/// Prints the end of a guest's systemd journal, if it has one. Lines from sudo are left out, because clients may call
/// sudo for each operation, which logs three lines.
const JOURNAL: &str = r"[ ! -d /run/systemd/system ] || journalctl -q -o short-precise -n 5000 | grep -v ' sudo\[' | tail -n 500";
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(30);
const JOURNAL_BYTES_MAX: u64 = 4 << 20;

/// The end of the title of a [`MemberLog`] that contains a server's output.
pub(super) const SERVER_OUTPUT: &str = "server output";

/// The user's workload or check, which is called with a run's fork and history.
pub(super) type SearchCallback<'a> = &'a dyn Fn(Cluster, History) -> LocalBoxFuture<'a, Result<()>>;

/// Calls `work` with a temporary snapshot of the cluster.
pub(super) async fn with_snapshot<T>(
    cluster: &Cluster,
    work: impl AsyncFnOnce(&Snapshot) -> Result<T>,
) -> Result<T> {
    // The claim keeps the snapshot from being removed as a leftover while it is in use.
    let (name, _claim) = trial::claim(cluster.engine(), "search").await?;
    let snapshot = cluster.snapshot(name.as_str()).await?;
    let result = Box::pin(work(&snapshot)).await;
    trial::discard(&snapshot);
    result
}

/// Starts identical clusters on one host.
pub(super) struct ForkSource {
    /// Describes the VMs to start, and the snapshot to fork them from, if any.
    pub start: TestStart,
    /// A cluster that the caller has already started. The first run uses it instead of starting another.
    pub already_running: Cell<Option<Cluster>>,
}

impl ForkSource {
    pub(super) fn new(start: TestStart) -> Self {
        Self { start, already_running: Cell::default() }
    }

    /// Returns a source of ephemeral forks of the snapshot, whose VMs keep their labels.
    pub(super) fn from_snapshot(snapshot: &Snapshot) -> Self {
        let template = Vm::builder("fork").on(&snapshot.engine).ephemeral(true);
        let saved_members = snapshot.record().members.iter();
        let members = saved_members
            .map(|saved| template.clone().labelled(saved.record.label().clone()))
            .collect();
        // `every` contains the options that all members share. Setting it makes the VMs a cluster, even if there is
        // only one.
        Self::new(TestStart { every: Some(template), members, from: Some(snapshot.clone()) })
    }

    /// Calls `work` with a new cluster, and destroys that cluster afterwards.
    pub(super) async fn with_fork<T>(
        &self,
        work: impl AsyncFnOnce(&Cluster) -> Result<T>,
    ) -> Result<T> {
        let fork = match self.already_running.take() {
            Some(fork) => fork,
            // `fleet` starts the VMs, with names that are based on "search", and `take` converts them to a `Cluster`.
            None => Cluster::take(Box::pin(self.start.fleet("search")).await?),
        };
        log::debug!("{} is running", fork.name());
        let result = Box::pin(work(&fork)).await;

        // Returning this error would discard the run's result, which may be a finding. The VMs are ephemeral, so they
        // end anyway when their handles are dropped.
        log::debug!("destroying {}", fork.name());
        if let Err(e) = fork.destroy().await {
            log::warn!("cannot destroy {}: {}", fork.name(), e.report());
        }
        result
    }
}

/// Runs the user's check. Returns a failure if it returns an error, panics or times out.
pub(super) async fn run_check(
    check: SearchCallback<'_>,
    fork: &Cluster,
    history: &History,
    timeout: Duration,
) -> Result<Option<RunFailure>> {
    let checked =
        tokio::time::timeout(timeout, failure_of(check(fork.clone(), history.clone()))).await;
    let Ok(result) = checked else {
        return Ok(Some(RunFailure::new(Anomaly::Timeout, overdue("the check", timeout))));
    };
    Ok(result?.map(|message| RunFailure::new(Anomaly::Check, message)))
}

/// Runs the health check on every VM of the fork, and sorts the problems that are not `allowed` into four groups:
///
/// - `kernel_failures`: a panic, an oops or a `BUG`. These fail the run.
/// - `kernel_reports`: a kernel `WARNING`, any other stack trace, or an unexpected reset. These only cause a warning.
/// - `crashes`: a process has crashed or run out of memory. These fail a fault test's run.
/// - `unreadable`: a guest's logs could not be read, and may hide a problem. This makes a fault test's run
///   inconclusive.
///
/// A fault search, in which the user writes the workload and the check, only warns about the last two groups. All other
/// problems are dropped on purpose: the injected faults can cause I/O errors and failed systemd units, and a busy host
/// can cause lockups and stalls.
///
/// Crashes on the members in `damaged_labels` are ignored, because the test has corrupted their files, and a server may
/// answer that by crashing.
pub(super) async fn guest_health(
    fork: &Cluster,
    allowed: &AllowedHealth,
    damaged_labels: &[&str],
) -> Result<GuestHealth> {
    // No check was begun when the fork started, so read each console from its beginning. A guest that does not answer
    // within a short time is reported as `Ailment::Unreadable`.
    let check_vm =
        async |vm| HealthCheck::for_whole_console(&vm, allowed).findings_with_short_wait().await;
    let all_problems = try_join_all(fork.iter().map(check_vm)).await?.concat();
    let problems = allowed.unexpected(&all_problems);

    // The type `Finding` is one health problem, not a failed run's report.
    let report = |title: &str, is_in_group: &dyn Fn(&Finding) -> bool| {
        let group: Vec<_> =
            problems.iter().filter(|problem| is_in_group(problem)).cloned().collect();
        if group.is_empty() { None } else { Some(format!("{title}:\n{}", health_report(&group))) }
    };
    // No boot is involved here. `counts_during_boot` is used because it selects the same problems: the kernel's reports
    // and unexpected resets, without lockups and stalls.
    let is_kernel_report =
        |problem: &Finding| problem.counts_during_boot() && !problem.is_kernel_failure();
    let is_crash = |problem: &Finding| {
        matches!(problem.ailment, Ailment::Segfault | Ailment::OomKill)
            && !damaged_labels.contains(&problem.vm.as_str())
    };
    let is_unreadable = |problem: &Finding| problem.ailment == Ailment::Unreadable;

    Ok(GuestHealth {
        kernel_failures: report("a guest kernel failed", &Finding::is_kernel_failure),
        kernel_reports: report("a guest kernel has logged a report", &is_kernel_report),
        crashes: report("a process crashed", &is_crash),
        unreadable: report("a guest does not answer", &is_unreadable),
    })
}

pub(super) fn kernel_report_warning(message: String) -> SearchWarning {
    let hint = "if it is expected, match it with `allow_health` or --allow-health";
    SearchWarning::new(SearchWarningKind::UnhealthyGuest, message, hint)
}

pub(super) fn unhealthy_guest_warning(message: String) -> SearchWarning {
    let hint = "check that the VMs have enough memory, and that the host is not overloaded";
    SearchWarning::new(SearchWarningKind::UnhealthyGuest, message, hint)
}

/// One log of one VM, for a finding's page.
pub(super) struct MemberLog {
    pub title: String,
    pub text: String,
}

/// Collects each VM's server output, journal and console. Empty logs are left out.
pub(super) async fn member_logs(fork: &Cluster, servers: Option<&Servers>) -> Vec<MemberLog> {
    let logs_of_vm = async |vm: Vm| {
        let titled_log =
            |name: &str, text: String| MemberLog { title: format!("{}: {name}", vm.label()), text };
        let journal = read_journal(&vm).await;
        let output = servers.map_or_default(|servers| servers.output_of(vm.label()));
        [
            titled_log(SERVER_OUTPUT, output),
            titled_log("journal, on the guest's clock", journal),
            titled_log("console, on the guest's clock", vm.console_tail().await),
        ]
    };
    let logs = join_all(fork.iter().map(logs_of_vm)).await;
    logs.into_iter().flatten().filter(|log| !log.text.trim().is_empty()).collect()
}

/// Returns the end of the guest's journal, or the reason why it cannot be read.
async fn read_journal(vm: &Vm) -> String {
    // `prefer_agent` avoids SSH, which the test may have broken. `for_fleetbox` keeps the command out of the list of
    // the test's own commands.
    let mut command = vm.shell(JOURNAL);
    let output = command
        .sudo()
        .prefer_agent()
        .for_fleetbox()
        .timeout(JOURNAL_TIMEOUT)
        .output_limit_bytes(JOURNAL_BYTES_MAX)
        .output()
        .await;
    match output {
        // `harmless` makes the guest's text safe to print.
        Ok(output) => harmless(&output.stdout),
        Err(e) => format!("cannot read it: {}", e.line()),
    }
}
