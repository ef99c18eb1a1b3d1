//! The first fork of a fault test. It runs without faults, measures the system, and proves that the clients depend on it.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::clients::{ClientCommand, ClientProgress, RETRY_INTERVAL};
use super::run::{RunStop, TestRun};
use super::storage::StorageProfile;
use super::{Availability, FaultScenario, FaultTest};
use crate::api::cluster::{Cluster, PlanKind, PlanServers, ServerAction};
use crate::api::vm::Vm;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, Result};
use crate::testing::search::explore::RunResult;
use crate::testing::search::forks::SearchPart;
use crate::testing::search::history::OperationRecord;
use crate::testing::search::report::{Anomaly, SearchReport, SearchWarning, SearchWarningKind};
use crate::testing::search::servers::{ServerMember, ServerShape, ServerTrouble};

/// How long the clients work without faults.
const LOAD_TIME: Duration = Duration::from_secs(3);
const OPERATION_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// What the baseline has learned. The default assumes nothing.
#[derive(Clone, Default)]
pub(super) struct SystemProfile {
    pub members: Vec<String>,
    pub shapes: Vec<ServerShape>,
    /// The faults that work with these VMs and servers.
    pub kinds: Vec<PlanKind>,
    pub start_time: Duration,
    pub operation_timeout: Option<Duration>,
    /// If so, they must all do it again after the faults.
    pub all_answer_reads: bool,
    /// The command that only succeeds on the leader.
    pub leader: Option<ClientCommand>,
    pub failover: Option<Duration>,
    pub needs_majority_progress: bool,
    pub storage: StorageProfile,
}

impl SystemProfile {
    /// Long enough for a failover, and for as much work again under the new leader.
    pub(super) fn fault_length(&self) -> Duration {
        let reaction = self.failover.or(self.operation_timeout).unwrap_or_default();
        Duration::from_secs(((reaction * 2).as_secs() + 1).max(4))
    }
}

impl FaultTest {
    pub(super) async fn baseline(
        &self,
        fork: &Cluster,
        check: SearchPart<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<RunResult> {
        profile.leader = self.leader.as_ref().map(|_| ClientCommand::Leader);
        let assumed = profile.clone();
        let run = TestRun::new(self, fork, &assumed)?;
        run.start_servers().await?;
        let stop = run.watched(self.measure(&run, profile, report)).await.err();
        let mut result = run.judge(stop, check).await?;
        refuse_mistakes(&run, &result, !profile.start_time.is_zero())?;
        if result.failure.is_some() || result.inconclusive.is_some() {
            return Ok(result);
        }

        let servers = &run.clients.servers;
        profile.members = run.vms.iter().map(|vm| vm.label().to_owned()).collect();
        profile.shapes = servers.members.iter().map(ServerMember::shape).collect();
        profile.kinds = possible_faults(fork, &run.vms, &profile.shapes).await?;
        report.coverage.has_durable_disks = profile.kinds.contains(&PlanKind::TornCut);
        let leader = &run.vms[possible_leaders(&run, profile).await[0]];
        profile.storage =
            Box::pin(self.measure_storage(fork, &run, leader, &mut report.warnings)).await?;
        if run.vms.len() > 1 && self.needs_failover_time() {
            self.settings.progress.say("measuring a failover");
            profile.failover =
                run.clients.during(self.measure_failover(fork, &run, profile)).await?;
        }
        profile.needs_majority_progress = match self.availability {
            Availability::Auto => profile.failover.is_some(),
            chosen => chosen == Availability::Majority,
        };
        report.coverage.failover = profile.failover;
        report.coverage.requires_majority_progress = profile.needs_majority_progress;

        servers.flush().await;
        if let Some(
            ServerTrouble::Crashed(why)
            | ServerTrouble::CannotRun(why)
            | ServerTrouble::AgentLost(why),
        ) = servers.trouble()
        {
            let message = format!("while the failover was being measured, {why}");
            report.inconclusive.push(SearchWarning::new(
                SearchWarningKind::NoServer,
                message,
                "scenario isolate-leader repeats that fault",
            ));
        } else {
            result.inconclusive = self.control(&run, profile, report).await?;
        }
        Ok(result)
    }

    /// A power cut of all members does not depend on it, and measuring takes long if there is no failover.
    fn needs_failover_time(&self) -> bool {
        let hits_all =
            |scenario: &FaultScenario| scenario.is_aimed() || *scenario == FaultScenario::Blackout;
        let all_hit_all = self.scenarios.as_ref().is_some_and(|chosen| chosen.iter().all(hits_all));
        !all_hit_all || self.settings.plans_max > 0 || self.settings.plan.is_some()
    }

    async fn measure(
        &self,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<(), RunStop> {
        let clients = &run.clients;
        let began = Instant::now();
        let load = async {
            run.form().await?;
            profile.start_time = began.elapsed();
            // The first operations had to wait for the cluster.
            clients.progress.send_modify(|progress| progress.slowest = Duration::ZERO);
            let before = clients.progress.borrow().operations;
            sleep(LOAD_TIME).await;
            report.coverage.operations_per_s =
                (clients.progress.borrow().operations - before) / LOAD_TIME.as_secs() as usize;
            Ok::<_, RunStop>(clients.probe(ClientCommand::Write).await)
        };
        let writers = clients.during(load).await?;
        let readers = clients.probe(ClientCommand::Read).await;
        profile.all_answer_reads = readers.len() == run.vms.len();
        profile.leader = profile.leader.or(match (readers.len(), writers.len()) {
            (1, _) => Some(ClientCommand::Read),
            (_, 1) => Some(ClientCommand::Write),
            _ => None,
        });
        let timeout = self
            .operation_timeout
            .unwrap_or((clients.progress.borrow().slowest * 3).max(OPERATION_TIMEOUT_MIN));
        profile.operation_timeout = Some(timeout);
        clients.timeout.send_replace(timeout);
        clients.history.end_faults();
        run.read_finally().await
    }

    /// How long the other members need to accept a write without the leader. If the leader is unknown, each member is
    /// isolated in turn, and the longest time counts.
    async fn measure_failover(
        &self,
        fork: &Cluster,
        run: &TestRun<'_>,
        profile: &SystemProfile,
    ) -> Result<Option<Duration>> {
        let mut longest = Duration::ZERO;
        for suspect in possible_leaders(run, profile).await {
            let isolation = fork.isolate(run.vms[suspect].label()).await?;
            let began = Instant::now();
            let has_failed_over = |progress: &ClientProgress| {
                progress
                    .members
                    .iter()
                    .enumerate()
                    .any(|(place, member)| place != suspect && member.written >= Some(began))
            };
            let is_in_time = run.clients.wait_for(self.recovery_timeout, has_failed_over).await;
            longest = longest.max(began.elapsed());
            // Followers that acknowledge writes by themselves would make the failover look instant.
            if let Some(command) = profile.leader.filter(|_| is_in_time) {
                let election = new_leader(run, suspect, command);
                if let Ok(elected) = timeout_at(began + self.recovery_timeout, election).await {
                    longest = longest.max(elected - began);
                }
            }
            isolation.heal().await?;
            if !is_in_time {
                return Ok(None);
            }
        }
        Ok(Some(longest))
    }

    /// With all servers paused, no write may succeed. Otherwise, faults would not reach what the clients talk to.
    async fn control(
        &self,
        run: &TestRun<'_>,
        profile: &SystemProfile,
        report: &mut SearchReport,
    ) -> Result<Option<SearchWarning>> {
        let mut with_server = Vec::new();
        let mut without = Vec::new();
        for (vm, shape) in run.vms.iter().zip(&profile.shapes) {
            if *shape == ServerShape::Nothing {
                without.push(vm.label());
            } else {
                with_server.push(vm.clone());
            }
        }
        let warning = SearchWarning::new(
            SearchWarningKind::NoServer,
            format!(
                "the start command left no server on {}, so none can be paused, killed or watched there",
                without.join(", ")
            ),
            "start the server with --start instead of the setup, or name its systemd unit there; --members leaves out other VMs",
        );
        if with_server.is_empty() {
            report.inconclusive.push(warning);
            return Ok(None);
        } else if !without.is_empty() {
            report.warnings.push(warning);
        }
        self.settings.progress.say("control: paused servers should acknowledge nothing");
        try_join_all(with_server.into_iter().map(|vm| run.act(vm, ServerAction::Pause))).await?;
        let writers = run.clients.probe(ClientCommand::Write).await;
        Ok(writers.first().map(|writer| {
            SearchWarning::new(
                SearchWarningKind::WrongCluster,
                format!("a write succeeded on {} while all servers were paused", run.vms[*writer].label()),
                "--write must use the servers of --start, wait for their answer, and fail without one",
            )
        }))
    }
}

/// The leader, or all members if it is unknown.
async fn possible_leaders(run: &TestRun<'_>, profile: &SystemProfile) -> Vec<usize> {
    let leaders = match profile.leader {
        Some(command) => run.clients.probe(command).await,
        None => Vec::new(),
    };
    if leaders.is_empty() { (0..run.vms.len()).collect() } else { leaders }
}

/// Returns the time by which another member had become the leader.
async fn new_leader(run: &TestRun<'_>, old: usize, command: ClientCommand) -> Instant {
    loop {
        let asked = Instant::now();
        let others = (0..run.vms.len()).filter(|member| *member != old);
        if join_all(others.map(|member| run.clients.probe_one(member, command)))
            .await
            .contains(&true)
        {
            return asked;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Without faults, most failures mean that a command is wrong. Lost, stale and duplicated values remain findings.
fn refuse_mistakes(run: &TestRun<'_>, result: &RunResult, has_formed: bool) -> Result<()> {
    let refuse = |why: &str, hint: &str| {
        Err(Error::refused("the run without faults fails", hint).detail(why))
    };
    if let Some(failure) = &result.failure {
        match failure.kind {
            Anomaly::Crash if !has_formed => {
                return Err(ServerTrouble::start_error(&failure.message));
            }
            Anomaly::Unexpected => {
                return refuse(
                    &failure.message,
                    "--read must print only the values that were written, one on each line",
                );
            }
            Anomaly::Check => {
                return refuse(
                    &failure.message,
                    "make sure that the check passes on a healthy cluster",
                );
            }
            _ => {}
        }
    }
    if let Some(why) = result.inconclusive.as_ref().filter(|_| !has_formed) {
        let member = &run.clients.servers.members[0];
        let state =
            if member.shape() == ServerShape::Nothing { "is not running" } else { "is running" };
        return refuse(
            &format!(
                "{}\nthe server on {} {state}{}",
                why.message,
                member.label,
                member.last_words()
            ),
            &why.hint,
        );
    }
    let has_read_nothing =
        !result.history.log().operations.iter().any(OperationRecord::has_read_a_value);
    if has_formed && result.failure.is_some() && has_read_nothing {
        return refuse(
            "no read returned any value",
            "--write must store $FLEETBOX_VALUE; use single quotes, so that your own shell does not expand it",
        );
    }
    Ok(())
}

async fn possible_faults(
    fork: &Cluster,
    vms: &[Vm],
    shapes: &[ServerShape],
) -> Result<Vec<PlanKind>> {
    let mut kinds = fork.plan_kinds();
    kinds.push(PlanKind::Blackout);
    if !shapes.contains(&ServerShape::Nothing) {
        kinds.extend(PlanKind::OF_SERVER);
        kinds.push(PlanKind::Damage);
    }
    if join_all(vms.iter().map(|vm| vm.durable_disks(None))).await.iter().all(Result::is_ok) {
        kinds.extend([
            PlanKind::SlowFlush,
            PlanKind::TornCut,
            PlanKind::CutAtFlush,
            PlanKind::CutAfterAck,
        ]);
    }
    // The host's kernel may lack netem.
    match fork.link(vms[0].label()).latency(Duration::from_millis(1)).apply().await {
        Ok(fault) => fault.heal().await?,
        Err(_) => kinds.retain(|kind| *kind != PlanKind::Link),
    }
    Ok(kinds)
}
