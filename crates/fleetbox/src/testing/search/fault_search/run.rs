//! Carries out a [`FaultSearch`]: one run without faults, and then a run for each random plan.
//!
//! Each run gets a *fork*, a copy of the cluster restored from a snapshot. It executes the user's workload during the
//! plan's faults, and then the user's check. A search knows nothing else about the system, so a run can pass without
//! having tested anything, for example if the workload talks to the wrong cluster or a server never comes back. The
//! search looks for signs of that, and reports them as warnings.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::FaultSearch;
use crate::api::cluster::{Cluster, FaultPlan, PlanEvent, PlanKind, PlanServers};
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, Result};
use crate::testing::search::explore::{Exploration, NamedPlan};
use crate::testing::search::forks::{
    ForkSource, SearchCallback, guest_health, kernel_report_warning, member_logs, run_check,
    unhealthy_guest_warning,
};
use crate::testing::search::history::{History, OperationOutcome, OperationRecord, ServerTrouble};
use crate::testing::search::report::{
    ACKNOWLEDGEMENTS_MIN, Anomaly, RunFailure, SearchReport, SearchWarning, SearchWarningKind,
};
use crate::testing::search::run_result::RunResult;
use crate::testing::search::server_state::start_error;
use crate::testing::search::servers::{ServerRules, Servers};
use crate::testing::trial::{failure_of, overdue};

/// The workload runs against a paused fork for as long as this many operations normally take.
const CONTROL_OPERATIONS: u32 = 3;
const CONTROL_TIME_MIN: Duration = Duration::from_secs(2);
const PORTS_TIMEOUT: Duration = Duration::from_secs(30);
/// The start of the range from which Linux assigns ephemeral ports to clients.
const FIRST_CLIENT_PORT: u16 = 32768;
const DHCP_CLIENT_PORTS: [u16; 2] = [68, 546];

/// Everything that the runs of one search have in common.
pub(super) struct SearchRuns<'a> {
    pub search: &'a FaultSearch,
    pub allowed: AllowedHealth,
    pub forks: ForkSource,
    /// The labels of the cluster's VMs, from which random plans choose their targets.
    pub labels: Vec<String>,
    pub workload: SearchCallback<'a>,
    pub check: SearchCallback<'a>,
}

impl SearchRuns<'_> {
    pub(super) async fn run_all(&self) -> Result<SearchReport> {
        let began = Instant::now();
        let FaultSearch { plans, settings, .. } = self.search;

        // A seed can yield a plan without any fault, which is skipped. Errors are kept, so that they are reported.
        let generated = (0..settings.plans_max as u64)
            .map(|number| plans.nth(number, &self.labels))
            .filter(|plan| !plan.as_ref().is_ok_and(|plan| plan.steps().is_empty()));
        let first_plan = if let Some(plan) = &settings.plan {
            plan.clone()
        } else if let Some(plan) = generated.clone().next() {
            plan?
        } else {
            return Err(Error::refused(
                "none of the generated plans contains a fault",
                "generate more plans, or longer ones",
            ));
        };

        let mut report = SearchReport::new(settings.is_strict);
        settings.progress.say("running once without faults");
        let control_warning =
            self.forks.with_fork(async |fork| self.baseline(fork, first_plan.span()).await).await?;
        report.warnings.extend(control_warning);

        let run_on_new_fork = async |plan: FaultPlan| {
            plan.refuse_fault_test_steps()?;
            self.forks
                .with_fork(async |fork| self.run_plan(fork, &plan, Duration::ZERO).await)
                .await
        };
        let mut named_plans = generated.zip(1..).map(|(plan, number)| {
            plan.map(|plan| NamedPlan::random(number, plan.seed().unwrap_or_default(), plan))
        });
        Exploration::new(settings, &|plan, _| Box::pin(run_on_new_fork(plan)), began, report)
            .run_all(&mut named_plans)
            .await
    }

    /// Runs the workload for `duration` without faults, which must pass. A *control* may follow, which repeats the
    /// workload on the paused fork. Returns the control's warning, if any.
    async fn baseline(&self, fork: &Cluster, duration: Duration) -> Result<Option<SearchWarning>> {
        let result = self.run_plan(fork, &FaultPlan::of([])?, duration).await?;
        if let Some(failure) = result.failure {
            let hint = "make sure that the workload and the check pass on a healthy cluster";
            return Err(
                Error::refused("the run without faults fails", hint).detail(failure.message)
            );
        }

        let acknowledged = result.history.log().count(OperationOutcome::Ok) as u32;
        let wants_control = self.search.has_control || self.search.settings.is_strict;
        // The control shows nothing if the workload records no acknowledgements even on a running fork.
        if !wants_control || acknowledged == 0 || !fork.plan_kinds().contains(&PlanKind::Pause) {
            return Ok(None);
        }
        // `duration / acknowledged` is the usual time between two acknowledgements. The control waits for a few of
        // those.
        let control_time = (duration * CONTROL_OPERATIONS / acknowledged).max(CONTROL_TIME_MIN);
        self.run_paused_control(fork, control_time).await
    }

    /// Runs the workload while all VMs of the fork are paused. If anything is acknowledged, the workload does not
    /// depend on the fork, so no fault could ever affect it.
    async fn run_paused_control(
        &self,
        fork: &Cluster,
        duration: Duration,
    ) -> Result<Option<SearchWarning>> {
        self.search.settings.progress.say("control: a paused cluster should acknowledge nothing");
        try_join_all(fork.vms().iter().map(Vm::pause)).await?;

        // The workload is expected to fail or hang, so only its history matters.
        let history = History::new();
        let workload = failure_of((self.workload)(fork.clone(), history.clone()));
        drop(tokio::time::timeout(duration, workload).await);

        if history.log().count(OperationOutcome::Ok) == 0 {
            return Ok(None);
        }
        Ok(Some(SearchWarning::new(
            SearchWarningKind::WrongCluster,
            "an operation was acknowledged while all VMs of the fork were paused",
            "send each operation to the fork, not to a port or handle of the original cluster, and wait for its answer",
        )))
    }

    /// Runs the workload during the plan and for `extra_time` after it, and then checks the fork. Only the baseline
    /// needs extra time, because its plan is empty and would end at once.
    async fn run_plan(
        &self,
        fork: &Cluster,
        plan: &FaultPlan,
        extra_time: Duration,
    ) -> Result<RunResult> {
        if let Some(line) = &self.search.ready {
            let ready =
                fork.iter().map(async |vm| vm.shell(line).timeout(self.search.timeout).run().await);
            try_join_all(ready)
                .await
                .map_err(|e| e.within("the ready command failed in a fork"))?;
        }
        let vms = fork.vms();
        let ports_before = join_all(vms.iter().map(listening_ports)).await;

        let mut result = RunResult::new(History::new());
        let servers = self.servers_to_restart(fork, &vms, &result.history);
        self.run_workload(fork, plan, extra_time, servers.as_ref(), &mut result).await?;
        if result.failure.is_none() {
            result.failure =
                run_check(self.check, fork, &result.history, self.search.timeout).await?;
        }

        // A run reports a single failure. A server's exit takes precedence over the workload's or the check's failure,
        // and the guests' health is only consulted if there is neither.
        if let Some(servers) = &servers {
            servers.log_output_tail();
        }
        add_server_trouble(&mut result)?;
        if result.failure.is_none() {
            self.add_health_problems(fork, &mut result).await?;
        }
        if result.failure.is_some() {
            result.logs = member_logs(fork, servers.as_ref()).await;
            return Ok(result);
        }

        // The run has passed. Look for signs that it has tested less than it seems to.
        result.warnings.extend(progress_warnings(&result.history));
        for (old_handle, ports) in vms.iter().zip(ports_before) {
            // A restarted member has a new handle, and the workload may have removed a member.
            if let Ok(vm) = fork.vm(old_handle.label())
                && let Some(ports) = ports
            {
                result.warnings.extend(closed_port_warning(&vm, &ports).await);
            }
        }
        Ok(result)
    }

    /// If the user has given a start command, returns the [`Servers`] that run it in a VM after each power cut.
    fn servers_to_restart(&self, fork: &Cluster, vms: &[Vm], history: &History) -> Option<Servers> {
        let rules = ServerRules {
            start: self.search.start.clone()?,
            allowed_exits: Vec::new(),
            allowed_health: self.allowed.clone(),
            profiles: Vec::new(),
            will_move_clocks: false,
            may_be_upgraded: false,
        };
        Some(Servers::new(fork, vms, rules, history))
    }

    /// Runs the plan and the workload concurrently, and adds the workload's failure and any late fault to `result`.
    async fn run_workload(
        &self,
        fork: &Cluster,
        plan: &FaultPlan,
        extra_time: Duration,
        servers: Option<&Servers>,
        result: &mut RunResult,
    ) -> Result<()> {
        let timeout = self.search.timeout;
        let history = &result.history;
        let faults_are_over = tokio::sync::Notify::new();

        let inject_faults = async {
            let servers = servers.map(|servers| servers as &dyn PlanServers);
            let on_event = |event: &PlanEvent| match event {
                PlanEvent::Began { step, .. } => history.fault_began(&step.fault, None),
                PlanEvent::Healed { step, .. } => history.fault_healed(&step.fault),
            };
            let report = fork.run_plan_for(plan, &on_event, servers).await?;
            tokio::time::sleep(extra_time).await;
            // The workload polls this flag to know when to finish.
            history.end_faults();
            faults_are_over.notify_one();
            Ok::<_, Error>(report)
        };
        // The workload is meant to last as long as the faults, so its timeout only starts when they are over.
        let workload_deadline = async {
            faults_are_over.notified().await;
            tokio::time::sleep(timeout).await;
        };
        let workload = async {
            tokio::select! {
                outcome = failure_of((self.workload)(fork.clone(), history.clone())) => {
                    let message = outcome?;
                    Ok::<_, Error>(message.map(|message| RunFailure::new(Anomaly::Workload, message)))
                }
                () = workload_deadline => {
                    Ok(Some(RunFailure::new(Anomaly::Timeout, overdue("the workload", timeout))))
                }
            }
        };
        let (plan_report, failure) = tokio::try_join!(inject_faults, workload)?;

        result.failure = failure;
        if let Some(latest) = plan_report.late().max_by_key(|late| late.delay()) {
            result.warnings.push(SearchWarning::new(
                SearchWarningKind::LateFault,
                format!("`{}` began {:.1} s late", latest.step, latest.delay().as_secs_f64()),
                "faults wait for members that are booting; use a longer mean gap, or lean guests",
            ));
        }
        Ok(())
    }

    /// Fails the run if a guest kernel has failed. The guests' other health problems become warnings.
    async fn add_health_problems(&self, fork: &Cluster, result: &mut RunResult) -> Result<()> {
        // The last argument lists the members whose files were corrupted on purpose. Only a fault test does that.
        let health = guest_health(fork, &self.allowed, &[]).await?;
        result.failure =
            health.kernel_failures.map(|message| RunFailure::new(Anomaly::Kernel, message));
        result.warnings.extend(health.kernel_reports.map(kernel_report_warning));
        result.warnings.extend(health.crashes.map(unhealthy_guest_warning));
        result.warnings.extend(health.unreadable.map(unhealthy_guest_warning));
        Ok(())
    }
}

/// Adds the first problem with a restarted server or its agent to the result. An exit replaces a failure of the
/// workload or the check.
fn add_server_trouble(result: &mut RunResult) -> Result<()> {
    let trouble = result.history.log().troubles().next();
    match trouble {
        Some(ServerTrouble::Crashed(message) | ServerTrouble::Exited(message)) => {
            result.failure = Some(RunFailure::new(Anomaly::Crash, message));
        }
        Some(ServerTrouble::CannotRun(message)) => return Err(start_error(&message)),
        Some(ServerTrouble::AgentLost(message) | ServerTrouble::BadClient(message)) => {
            result.warnings.push(unhealthy_guest_warning(message));
        }
        None => {}
    }
    Ok(())
}

/// Warns if the workload achieved very little, or nothing after the faults were healed.
fn progress_warnings(history: &History) -> Vec<SearchWarning> {
    let log = history.log();
    let mut warnings = Vec::new();

    let acknowledged = log.count(OperationOutcome::Ok);
    if acknowledged < ACKNOWLEDGEMENTS_MIN {
        warnings.push(SearchWarning::new(
            SearchWarningKind::FewOperations,
            format!("only {acknowledged} operations were acknowledged"),
            "use longer plans or a faster workload; in Rust, record each operation with `History::invoke`",
        ));
    }

    let has_recovered = log.after_healing().iter().any(OperationRecord::is_ok);
    if !log.operations.is_empty() && !has_recovered {
        warnings.push(SearchWarning::new(
            SearchWarningKind::NoRecovery,
            "nothing was acknowledged after the faults were healed",
            "check that the cluster recovers; in Rust, continue the workload until an operation succeeds again",
        ));
    }
    warnings
}

/// Warns if the VM has stopped listening on one of the `ports_before`. A search does not know the user's servers, but a
/// closed port reveals that one of them is no longer running.
async fn closed_port_warning(vm: &Vm, ports_before: &BTreeSet<u16>) -> Option<SearchWarning> {
    let ports_now = listening_ports(vm).await?;
    let closed_port = *ports_before.difference(&ports_now).next()?;
    Some(SearchWarning::new(
        SearchWarningKind::NoServer,
        format!("{} no longer listens on port {closed_port}", vm.label()),
        "if that server does not start by itself after a power cut, use --start",
    ))
}

/// Returns the TCP and UDP ports on which servers in the guest listen, or `None` if the guest does not answer.
async fn listening_ports(vm: &Vm) -> Option<BTreeSet<u16>> {
    let mut command = vm.shell("cd /proc/net && exec cat tcp tcp6 udp udp6");
    let output = command.for_fleetbox().timeout(PORTS_TIMEOUT).output().await.ok()?;
    Some(output.stdout_text().lines().filter_map(parse_server_port).collect())
}

/// Parses a line of `/proc/net/tcp` or a similar table, such as `0: 00000000:0016 00000000:0000 ...`. Returns the local
/// port if the socket belongs to a server.
fn parse_server_port(line: &str) -> Option<u16> {
    let mut columns = line.split_whitespace().skip(1);
    let local_address = columns.next()?;
    let remote_address = columns.next()?;
    let port_hex = local_address.rsplit(':').next()?;
    let port = u16::from_str_radix(port_hex, 16).ok()?;

    // A listening socket has no peer. A client's UDP socket may have none either, so client ports are excluded.
    let has_no_peer = remote_address.ends_with(":0000");
    let is_client_port = port >= FIRST_CLIENT_PORT || DHCP_CLIENT_PORTS.contains(&port);
    (has_no_peer && !is_client_port).then_some(port)
}
