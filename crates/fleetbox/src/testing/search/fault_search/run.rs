//! The runs of a [`FaultSearch`], and the doubts about those that pass.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::FaultSearch;
use crate::api::cluster::{Cluster, FaultPlan, PlanEvent, PlanKind, PlanServers};
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, Result};
use crate::testing::search::explore::{Exploration, NamedPlan, RunResult};
use crate::testing::search::forks::{
    ForkSource, SearchCallback, guest_health, kernel_report_warning, member_logs, run_check,
    unhealthy_guest_warning,
};
use crate::testing::search::history::{History, OperationOutcome, OperationRecord, ServerTrouble};
use crate::testing::search::report::{
    ACKNOWLEDGEMENTS_MIN, Anomaly, RunFailure, SearchReport, SearchWarning, SearchWarningKind,
};
use crate::testing::search::server_state::start_error;
use crate::testing::search::servers::{ServerRules, Servers};
use crate::testing::trial::{failure_of, overdue};

const CONTROL_MIN: Duration = Duration::from_secs(2);
const PORTS_TIMEOUT: Duration = Duration::from_secs(30);
/// Linux gives clients their ports from here on.
const FIRST_CLIENT_PORT: u16 = 32768;
const DHCP_CLIENT_PORTS: [u16; 2] = [68, 546];

pub(super) struct SearchRuns<'a> {
    pub search: &'a FaultSearch,
    pub allowed: AllowedHealth,
    pub forks: ForkSource,
    pub labels: Vec<String>,
    pub workload: SearchCallback<'a>,
    pub check: SearchCallback<'a>,
}

impl SearchRuns<'_> {
    pub(super) async fn run_all(&self) -> Result<SearchReport> {
        let began = Instant::now();
        let FaultSearch { plans, settings, .. } = self.search;
        let drawn = (0..settings.plans_max as u64).map(|number| plans.nth(number, &self.labels));
        let drawn = drawn.filter(|plan| !plan.as_ref().is_ok_and(|plan| plan.steps().is_empty()));
        let first =
            settings.plan.clone().map(Ok).or_else(|| drawn.clone().next()).ok_or_else(|| {
                Error::refused(
                    "none of the generated plans contains a fault",
                    "generate more plans, or longer ones",
                )
            })??;
        let mut report = SearchReport::new(settings.is_strict);
        settings.progress.say("running once without faults");
        report.warnings.extend(
            self.forks.with_fork(async |fork| self.baseline(fork, first.span()).await).await?,
        );

        let run = async |plan: FaultPlan| {
            plan.refuse_fault_test_steps()?;
            self.forks
                .with_fork(async |fork| self.run_plan(fork, &plan, Duration::ZERO).await)
                .await
        };
        let mut named = drawn.zip(1..).map(|(plan, number)| {
            plan.map(|plan| NamedPlan::random(number, plan.seed().unwrap_or_default(), plan))
        });
        Exploration::new(settings, &|plan, _| Box::pin(run(plan)), began, report)
            .run_all(&mut named)
            .await
    }

    async fn baseline(&self, fork: &Cluster, length: Duration) -> Result<Option<SearchWarning>> {
        let result = self.run_plan(fork, &FaultPlan::of([])?, length).await?;
        if let Some(failure) = result.failure {
            let hint = "make sure that the workload and the check pass on a healthy cluster";
            return Err(
                Error::refused("the run without faults fails", hint).detail(failure.message)
            );
        }
        let acknowledged = result.history.log().count(OperationOutcome::Ok) as u32;
        let has_control = self.search.has_control || self.search.settings.is_strict;
        if !has_control || acknowledged == 0 || !fork.plan_kinds().contains(&PlanKind::Pause) {
            return Ok(None);
        }
        self.search.settings.progress.say("control: a paused cluster should acknowledge nothing");
        try_join_all(fork.vms().iter().map(Vm::pause)).await?;
        let history = History::new();
        let three_operations = length * 3 / acknowledged;
        // The workload is expected to fail or hang.
        let workload = failure_of((self.workload)(fork.clone(), history.clone()));
        drop(tokio::time::timeout(three_operations.max(CONTROL_MIN), workload).await);
        let acknowledged = history.log().count(OperationOutcome::Ok);
        Ok((acknowledged > 0).then(|| {
            SearchWarning::new(
                SearchWarningKind::WrongCluster,
                "an operation was acknowledged while all VMs of the fork were paused",
                "send each operation to the fork, not to a port or handle of the original cluster, and wait for its answer",
            )
        }))
    }

    /// Runs the plan, and lets the workload go on for the `calm` time after it.
    async fn run_plan(
        &self,
        fork: &Cluster,
        plan: &FaultPlan,
        calm: Duration,
    ) -> Result<RunResult> {
        if let Some(line) = &self.search.ready {
            let ready =
                fork.iter().map(async |vm| vm.shell(line).timeout(self.search.timeout).run().await);
            try_join_all(ready)
                .await
                .map_err(|e| e.within("the ready command failed in a fork"))?;
        }
        let vms = fork.vms();
        let ports = join_all(vms.iter().map(listening_ports)).await;
        let mut result = RunResult::new(History::new());
        let servers = self.search.start.clone().map(|start| {
            let rules = ServerRules {
                start,
                allowed_exits: Vec::new(),
                allowed_health: self.allowed.clone(),
                profiles: Vec::new(),
                will_move_clocks: false,
                may_be_upgraded: false,
            };
            Servers::new(fork, &vms, rules, &result.history)
        });
        self.run_workload(fork, plan, calm, servers.as_ref(), &mut result).await?;
        if result.failure.is_none() {
            result.failure =
                run_check(self.check, fork, &result.history, self.search.timeout).await?;
        }
        servers.iter().for_each(Servers::log_output_tail);
        let trouble = result.history.log().troubles().next();
        match trouble {
            Some(ServerTrouble::Crashed(why) | ServerTrouble::Exited(why)) => {
                result.failure = Some(RunFailure::new(Anomaly::Crash, why));
            }
            Some(ServerTrouble::CannotRun(why)) => return Err(start_error(&why)),
            Some(ServerTrouble::AgentLost(why) | ServerTrouble::BadClient(why)) => {
                result.warnings.push(unhealthy_guest_warning(why));
            }
            None => {}
        }
        if result.failure.is_none() {
            let health = guest_health(fork, &self.allowed, &[]).await?;
            result.failure =
                health.kernel_failures.map(|why| RunFailure::new(Anomaly::Kernel, why));
            result.warnings.extend(health.kernel_reports.map(kernel_report_warning));
            result.warnings.extend(
                health.crashes.into_iter().chain(health.unreadable).map(unhealthy_guest_warning),
            );
        }
        if result.failure.is_some() {
            result.logs = member_logs(fork, servers.as_ref()).await;
            return Ok(result);
        }
        result.warnings.extend(progress_warnings(&result.history));
        for (vm, before) in vms.iter().zip(ports) {
            // A restarted member has a new handle, and the workload may have removed one.
            if let (Ok(vm), Some(before)) = (fork.vm(vm.label()), before) {
                result.warnings.extend(closed_port_warning(&vm, &before).await);
            }
        }
        Ok(result)
    }

    async fn run_workload(
        &self,
        fork: &Cluster,
        plan: &FaultPlan,
        calm: Duration,
        servers: Option<&Servers>,
        result: &mut RunResult,
    ) -> Result<()> {
        let timeout = self.search.timeout;
        let history = &result.history;
        let healed = tokio::sync::Notify::new();
        let faults = async {
            let servers = servers.map(|servers| servers as &dyn PlanServers);
            let on_event = |event: &PlanEvent| match event {
                PlanEvent::Began { step, .. } => history.fault_began(&step.fault, None),
                PlanEvent::Healed { step, .. } => history.fault_healed(&step.fault),
            };
            let report = fork.run_plan_for(plan, &on_event, servers).await?;
            tokio::time::sleep(calm).await;
            history.end_faults();
            healed.notify_one();
            Result::Ok(report)
        };
        let late = async {
            healed.notified().await;
            tokio::time::sleep(timeout).await;
        };
        let work = async {
            tokio::select! {
                why = failure_of((self.workload)(fork.clone(), history.clone())) => {
                    why.map(|why| why.map(|why| RunFailure::new(Anomaly::Workload, why)))
                }
                () = late => Ok(Some(RunFailure::new(Anomaly::Timeout, overdue("the workload", timeout)))),
            }
        };
        let (report, failure) = tokio::try_join!(faults, work)?;
        result.failure = failure;
        result.warnings.extend(report.late().max_by_key(|late| late.delay()).map(|late| {
            SearchWarning::new(
                SearchWarningKind::LateFault,
                format!("`{}` began {:.1} s late", late.step, late.delay().as_secs_f64()),
                "faults wait for members that are booting; use a longer mean gap, or lean guests",
            )
        }));
        Ok(())
    }
}

fn progress_warnings(history: &History) -> Vec<SearchWarning> {
    let log = history.log();
    let acknowledged = log.count(OperationOutcome::Ok);
    let mut warnings = Vec::new();
    if acknowledged < ACKNOWLEDGEMENTS_MIN {
        warnings.push(SearchWarning::new(
            SearchWarningKind::FewOperations,
            format!("only {acknowledged} operations were acknowledged"),
            "use longer plans or a faster workload; in Rust, record each operation with `History::invoke`",
        ));
    }
    if !log.operations.is_empty() && !log.after_healing().iter().any(OperationRecord::is_ok) {
        warnings.push(SearchWarning::new(
            SearchWarningKind::NoRecovery,
            "nothing was acknowledged after the faults were healed",
            "check that the cluster recovers; in Rust, continue the workload until an operation succeeds again",
        ));
    }
    warnings
}

/// A search does not know the user's servers, but a port that has closed gives a dead one away.
async fn closed_port_warning(vm: &Vm, before: &BTreeSet<u16>) -> Option<SearchWarning> {
    let port = *before.difference(&listening_ports(vm).await?).next()?;
    Some(SearchWarning::new(
        SearchWarningKind::NoServer,
        format!("{} no longer listens on port {port}", vm.label()),
        "if that server does not start by itself after a power cut, use --start",
    ))
}

async fn listening_ports(vm: &Vm) -> Option<BTreeSet<u16>> {
    let mut command = vm.shell("cd /proc/net && exec cat tcp tcp6 udp udp6");
    let output = command.for_fleetbox().timeout(PORTS_TIMEOUT).output().await.ok()?;
    let port_of = |line: &str| {
        let mut addresses = line.split_whitespace().skip(1);
        let port = u16::from_str_radix(addresses.next()?.rsplit(':').next()?, 16).ok()?;
        let has_no_peer = addresses.next()?.ends_with(":0000");
        (has_no_peer && port < FIRST_CLIENT_PORT && !DHCP_CLIENT_PORTS.contains(&port))
            .then_some(port)
    };
    Some(output.stdout_text().lines().filter_map(port_of).collect())
}
