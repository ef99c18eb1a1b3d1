//! Gives each run a new cluster, and reads its health and logs before it is destroyed.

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

/// Clients may call sudo for each operation, which logs three lines.
const JOURNAL: &str = r"[ ! -d /run/systemd/system ] || journalctl -q -o short-precise -n 5000 | grep -v ' sudo\[' | tail -n 500";
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(30);
const JOURNAL_BYTES_MAX: u64 = 4 << 20;

pub(super) const SERVER_OUTPUT: &str = "server output";

/// The user's workload or check.
pub(super) type SearchCallback<'a> = &'a dyn Fn(Cluster, History) -> LocalBoxFuture<'a, Result<()>>;

/// Saves the cluster for as long as `work` runs.
pub(super) async fn with_snapshot<T>(
    cluster: &Cluster,
    work: impl AsyncFnOnce(&Snapshot) -> Result<T>,
) -> Result<T> {
    let (name, _claim) = trial::claim(cluster.engine(), "search").await?;
    let snapshot = cluster.snapshot(name.as_str()).await?;
    let result = Box::pin(work(&snapshot)).await;
    trial::discard(&snapshot);
    result
}

pub(super) struct ForkSource {
    pub start: TestStart,
    /// A cluster that is already running, for the first run.
    pub already_running: Cell<Option<Cluster>>,
}

impl ForkSource {
    pub(super) fn new(start: TestStart) -> Self {
        Self { start, already_running: Cell::default() }
    }

    pub(super) fn from_snapshot(snapshot: &Snapshot) -> Self {
        let every = Vm::builder("fork").on(&snapshot.engine).ephemeral(true);
        let saved = snapshot.record().members.iter();
        let members =
            saved.map(|saved| every.clone().labelled(saved.record.label().clone())).collect();
        Self::new(TestStart { every: Some(every), members, from: Some(snapshot.clone()) })
    }

    pub(super) async fn with_fork<T>(
        &self,
        work: impl AsyncFnOnce(&Cluster) -> Result<T>,
    ) -> Result<T> {
        let fork = match self.already_running.take() {
            Some(fork) => fork,
            None => Cluster::take(Box::pin(self.start.fleet("search")).await?),
        };
        log::debug!("{} is running", fork.name());
        let result = Box::pin(work(&fork)).await;
        log::debug!("destroying {}", fork.name());
        // This must not cost a finding. The VMs are ephemeral, so they also end with their handles.
        if let Err(e) = fork.destroy().await {
            log::warn!("cannot destroy {}: {}", fork.name(), e.report());
        }
        result
    }
}

pub(super) async fn run_check(
    check: SearchCallback<'_>,
    fork: &Cluster,
    history: &History,
    timeout: Duration,
) -> Result<Option<RunFailure>> {
    match tokio::time::timeout(timeout, failure_of(check(fork.clone(), history.clone()))).await {
        Ok(why) => Ok(why?.map(|why| RunFailure::new(Anomaly::Check, why))),
        Err(_) => Ok(Some(RunFailure::new(Anomaly::Timeout, overdue("the check", timeout)))),
    }
}

/// Processes may crash on the members with `damaged` files.
pub(super) async fn guest_health(
    fork: &Cluster,
    allowed: &AllowedHealth,
    damaged: &[&str],
) -> Result<GuestHealth> {
    let look = async |vm| HealthCheck::of_whole_console(&vm, allowed).findings_at_hand().await;
    let findings = allowed.unexpected(&try_join_all(fork.iter().map(look)).await?.concat());
    let report = |title: &str, is_meant: &dyn Fn(&Finding) -> bool| {
        let meant: Vec<_> = findings.iter().filter(|finding| is_meant(finding)).cloned().collect();
        (!meant.is_empty()).then(|| format!("{title}:\n{}", health_report(&meant)))
    };
    Ok(GuestHealth {
        kernel_failures: report("a guest kernel failed", &Finding::is_kernel_failure),
        kernel_reports: report("a guest kernel has logged a report", &|it| {
            it.counts_during_boot() && !it.is_kernel_failure()
        }),
        crashes: report("a process crashed", &|it| {
            matches!(it.ailment, Ailment::Segfault | Ailment::OomKill)
                && !damaged.contains(&it.vm.as_str())
        }),
        unreadable: report("a guest does not answer", &|it| it.ailment == Ailment::Unreadable),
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

pub(super) struct MemberLog {
    pub title: String,
    pub text: String,
}

pub(super) async fn member_logs(fork: &Cluster, servers: Option<&Servers>) -> Vec<MemberLog> {
    let of_member = async |vm: Vm| {
        let log =
            |what: &str, text: String| MemberLog { title: format!("{}: {what}", vm.label()), text };
        let mut journal = vm.shell(JOURNAL);
        let journal = match journal
            .sudo()
            .prefer_agent()
            .for_fleetbox()
            .timeout(JOURNAL_TIMEOUT)
            .output_limit_bytes(JOURNAL_BYTES_MAX)
            .output()
            .await
        {
            Ok(output) => harmless(&output.stdout),
            Err(e) => format!("cannot read it: {}", e.line()),
        };
        let output = servers.map_or_default(|servers| servers.output_of(vm.label()));
        [
            log(SERVER_OUTPUT, output),
            log("journal, on the guest's clock", journal),
            log("console, on the guest's clock", vm.console_tail().await),
        ]
    };
    let logs = join_all(fork.iter().map(of_member)).await;
    logs.into_iter().flatten().filter(|log| !log.text.trim().is_empty()).collect()
}
