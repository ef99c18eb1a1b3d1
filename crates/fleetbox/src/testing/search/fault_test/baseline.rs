//! The start of a fault test. It runs without faults, saves the cluster, measures the system, and proves that the clients depend on it.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::clients::{ClientCommand, ClientProgress, RETRY_INTERVAL};
use super::profile::SystemProfile;
use super::run::{RunStop, TestRun};
use super::site::TestSite;
use super::{FaultScenario, FaultTest};
use crate::api::cluster::{ClockMover, Cluster, FaultPlan, PlanKind, PlannedFault, ServerAction};
use crate::api::vm::Vm;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, Result};
use crate::control::message::Outage;
use crate::ssh::channel::answer_within;
use crate::testing::search::agent::ServerCall;
use crate::testing::search::forks::SearchCallback;
use crate::testing::search::report::{SearchReport, SearchWarning, SearchWarningKind};
use crate::testing::search::run_result::RunResult;
use crate::testing::search::server_state::{ServerKind, ServerProfile, client_error};

/// How long the clients work without faults.
const LOAD_TIME: Duration = Duration::from_secs(3);
const OPERATION_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const ISOLATED_WRITE_TIME: Duration = Duration::from_secs(1);
const TRIAL_PAUSE: Duration = Duration::from_secs(2);
const CLOCK_TIMEOUT: Duration = Duration::from_mins(1);
/// How often an operation is tried without load before it counts as refused.
const READ_ATTEMPTS: usize = 3;

pub(super) struct BaselineResult {
    pub without_faults: RunResult,
    /// Of the measurements that follow, which isolate the leader.
    pub failover_run: Option<RunResult>,
}

impl FaultTest {
    pub(super) async fn baseline(
        &self,
        site: &TestSite<'_>,
        check: SearchCallback<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<BaselineResult> {
        profile.leader = self.leader.as_ref().map(|_| ClientCommand::Leader);
        profile.all_answer_reads = self.requires_all_reads;
        let no_faults = FaultPlan::of([])?;
        let assumed = profile.clone();
        let mut failover_run = None;
        let first = site.forks.with_fork(async |fork| {
            let run = TestRun::new(self, fork, &assumed, &no_faults, None)?;
            let mut result = self.run_without_faults(&run, check, profile, report).await?;
            if profile.can_be_saved {
                site.save(&run, profile).await;
            } else if result.has_passed() {
                result.inconclusive =
                    self.measure_under_faults(&run, profile, report, &mut failover_run).await?;
            }
            Ok(result)
        });
        let mut without_faults = first.await?;
        if profile.can_be_saved {
            let assumed = profile.clone();
            let second = site.with_run(&assumed, &no_faults, async |run| {
                if let Some(stopped) = run.warm_up().await? {
                    return Ok(stopped);
                }
                let inconclusive =
                    self.measure_under_faults(run, profile, report, &mut failover_run).await?;
                Ok(RunResult { inconclusive, ..RunResult::new(run.clients.history.clone()) })
            });
            let mut second = second.await?;
            second.warnings.append(&mut without_faults.warnings);
            without_faults = second;
        }
        Ok(BaselineResult { without_faults, failover_run })
    }

    /// The profile is only complete if this run passes.
    async fn run_without_faults(
        &self,
        run: &TestRun<'_>,
        check: SearchCallback<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<RunResult> {
        run.start_servers().await?;
        let started = Instant::now();
        let outcome =
            run.run_until_stopped(self.measure_healthy_system(run, profile, report)).await;
        let mut result = run.finish(outcome, Some(check)).await?;
        self.add_preload_hint(&mut result);
        self.reject_wrong_commands(run, &result, !profile.start_time.is_zero())?;
        if result.has_passed() {
            profile.members = run.labels();
            profile.servers = run.clients.servers.profiles().await?;
            profile.kinds = supported_fault_kinds(run.fork, &run.vms, &profile.servers).await?;
            profile.formation_time = started.elapsed();
            profile.can_be_saved = run.can_be_saved();
        }
        Ok(result)
    }

    /// Returns why the control makes the test inconclusive, if it does.
    async fn measure_under_faults(
        &self,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
        failover_run: &mut Option<RunResult>,
    ) -> Result<Option<SearchWarning>> {
        let fork = run.fork;
        if run.vms.len() > 1 && self.needs_failover_time() {
            self.settings.progress.say("measuring a failover");
            profile.failover =
                run.clients.with_load(self.measure_failover(fork, run, profile)).await?;
        }
        profile.apply_availability(self.availability);
        // This takes long, so before the failover it would give the cluster more time to form than any scenario does.
        if self.needs_storage_profile(profile.has_durable_disks()) {
            // A cluster that does not recover is for the scenarios to find.
            drop(run.clients.with_load(run.await_recovery()).await);
            let leader = &run.vms[possible_leaders(run, profile).await[0]];
            profile.storage =
                Box::pin(self.measure_storage(fork, run, leader, &mut report.warnings)).await?;
        }

        *failover_run = Some(run.finish(Ok(()), None).await?);
        if run.clients.servers.has_trouble() {
            let message =
                "a server or its VM failed during the measurements, so the control did not run";
            let hint = "scenario isolate-leader repeats that fault";
            report.inconclusive.push(SearchWarning::new(
                SearchWarningKind::NoServer,
                message,
                hint,
            ));
            return Ok(None);
        }
        let doubt = self.run_paused_control(run, profile, report).await?;
        if self.pauses_an_isolated_vm()
            && run.vms.len() > 1
            && profile.kinds.contains(&PlanKind::Pause)
        {
            profile.pause_stops_clocks = pause_stops_clocks(fork, run).await?;
        }
        Ok(doubt)
    }

    fn pauses_an_isolated_vm(&self) -> bool {
        match &self.settings.plan {
            Some(plan) => plan.steps().iter().any(|step| step.fault.kind() == PlanKind::Pause),
            None => self.includes(FaultScenario::PauseIsolated),
        }
    }

    /// A power cut of all members does not depend on it, and measuring takes long if there is no failover.
    fn needs_failover_time(&self) -> bool {
        use FaultScenario::{Blackout, CutAfterAck, CutAtFlush};
        let hits_all = |it: &FaultScenario| matches!(it, Blackout | CutAfterAck | CutAtFlush);
        let all_hit_all = self.scenarios.as_ref().is_some_and(|chosen| chosen.iter().all(hits_all));
        !all_hit_all || self.settings.plans_max > 0 || self.settings.plan.is_some()
    }

    async fn measure_healthy_system(
        &self,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<(), RunStop> {
        let clients = &run.clients;
        let began = Instant::now();
        run.await_ready().await?;
        if run.needs_preload() {
            clients.with_load(run.await_formation()).await?;
            profile.start_time = began.elapsed();
            report.coverage.not_tested.extend(run.preload().await?);
            report.coverage.preloaded = clients.progress.borrow().acknowledged;
        }
        let load = async {
            run.await_formation().await?;
            let formed = Instant::now();
            if !run.needs_preload() {
                profile.start_time = formed - began;
            }
            clients.servers.call_all(ServerCall::MarkProcesses).await;
            // The first operations had to wait for the cluster.
            clients.progress.send_modify(|progress| progress.slowest_success = Duration::ZERO);
            let before = clients.progress.borrow().operations;
            sleep(LOAD_TIME).await;
            report.coverage.operations_per_s =
                (clients.progress.borrow().operations - before) / LOAD_TIME.as_secs() as usize;
            clients.drain().await;
            if let Some(lost) = clients
                .progress
                .borrow()
                .unanswered_request
                .as_ref()
                .filter(|lost| lost.began > formed)
            {
                return Err(client_error(&format!(
                    "a request got no reply, without any fault: {}",
                    lost.reason
                ))
                .into());
            }
            Ok::<_, RunStop>(())
        };
        clients.with_load(load).await?;
        let writers = clients.probe(ClientCommand::Write).await;
        let readers = find_reading_members(run).await;
        profile.all_accept_writes = writers.len() == run.vms.len();
        profile.all_answer_reads |= readers.len() == run.vms.len();
        profile.leader = profile.leader.or(match (readers.len(), writers.len()) {
            (1, _) => Some(ClientCommand::Read),
            (_, 1) => Some(ClientCommand::Write),
            _ => None,
        });
        let timeout = self
            .operation_timeout
            .unwrap_or((clients.progress.borrow().slowest_success * 3).max(OPERATION_TIMEOUT_MIN));
        profile.operation_timeout = Some(timeout);
        clients.timeout.send_replace(timeout);
        run.quiet_round(None).await;
        run.try_cas(Duration::ZERO).await.map_err(|why| {
            let hint = "--cas must store $FLEETBOX_VALUE and exit with 0 if the register holds $FLEETBOX_EXPECTED";
            Error::refused("the run without faults fails", hint).detail(why)
        })?;
        clients.history.end_faults();
        run.run_final_reads().await.map(drop)
    }

    /// How long the other members need to accept a write without the leader. If the leader is unknown, each member is
    /// isolated in turn, and the longest time counts.
    async fn measure_failover(
        &self,
        fork: &Cluster,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
    ) -> Result<Option<Duration>> {
        let mut longest = Duration::ZERO;
        for suspect in possible_leaders(run, profile).await {
            let vm = run.vms[suspect].label().to_owned();
            let isolation = fork.isolate(&vm).await?;
            let began = Instant::now();
            let fault = PlannedFault::Isolate { vm };
            run.clients.history.fault_began(&fault, None);
            let has_failed_over = |progress: &ClientProgress| {
                progress.members.iter().enumerate().any(|(place, member)| {
                    place != suspect && member.last_write_began >= Some(began)
                })
            };
            let is_in_time = run.clients.wait_for(self.recovery_timeout, has_failed_over).await;
            longest = longest.max(began.elapsed());
            // Followers that acknowledge writes by themselves would make the failover look instant.
            if let Some(command) = profile.leader.filter(|_| is_in_time) {
                let election = wait_for_new_leader(run, suspect, command);
                if let Ok(elected) = timeout_at(began + self.recovery_timeout, election).await {
                    longest = longest.max(elected - began);
                }
            }
            // In a system without a failover to wait for, the isolated member may only be a little slower than the others.
            let has_written = |progress: &ClientProgress| {
                progress.members[suspect].last_write_began >= Some(began)
            };
            profile.writes_alone |= run
                .clients
                .wait_for(ISOLATED_WRITE_TIME.saturating_sub(began.elapsed()), has_written)
                .await;
            isolation.heal().await?;
            run.clients.history.fault_healed(&fault);
            if !is_in_time {
                return Ok(None);
            }
        }
        Ok(Some(longest))
    }

    /// With all servers paused, no write may succeed. Otherwise, faults would not reach what the clients talk to.
    async fn run_paused_control(
        &self,
        run: &TestRun<'_>,
        profile: &SystemProfile,
        report: &mut SearchReport,
    ) -> Result<Option<SearchWarning>> {
        let mut with_server = Vec::new();
        let mut without = Vec::new();
        for (vm, server) in run.vms.iter().zip(&profile.servers) {
            if server.kind == ServerKind::Nothing {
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

/// The members that answer reads. One failed read must not excuse a member from answering after the faults.
async fn find_reading_members(run: &TestRun<'_>) -> Vec<usize> {
    let mut most = Vec::new();
    for _ in 0..READ_ATTEMPTS {
        let readers = run.clients.probe(ClientCommand::Read).await;
        if readers.len() > most.len() {
            most = readers;
        }
        let ever =
            run.clients.progress.borrow().members.iter().filter(|member| member.has_read).count();
        if most.len() == ever {
            break;
        }
    }
    most
}

/// QEMU stops a paused guest's clocks. cloud-hypervisor moves them ahead when it resumes the guest.
async fn pause_stops_clocks(fork: &Cluster, run: &TestRun<'_>) -> Result<Option<bool>> {
    let vm = &run.vms[0];
    let agent = run.clients.servers.members[0].agent();
    let Some(clock) = agent.filter(|_| vm.is_able(|can| can.guest)) else { return Ok(None) };
    let read_clock = || answer_within(CLOCK_TIMEOUT, clock.move_by(0.0));
    // The agent is still ending the control's clients, which would delay the first reading.
    read_clock().await?;
    let guest_before_s = read_clock().await?;
    let began = Instant::now();
    let pause = fork.client().outage(&vm.id().name, Outage::Paused).await?;
    sleep(TRIAL_PAUSE).await;
    pause.end().await?;
    read_clock().await?;
    let host_s = began.elapsed().saturating_sub(TRIAL_PAUSE / 2).as_secs_f64();
    Ok(Some(read_clock().await? - guest_before_s < host_s))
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
async fn wait_for_new_leader(run: &TestRun<'_>, old: usize, command: ClientCommand) -> Instant {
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

async fn supported_fault_kinds(
    fork: &Cluster,
    vms: &[Vm],
    servers: &[ServerProfile],
) -> Result<Vec<PlanKind>> {
    let mut kinds = fork.plan_kinds();
    kinds.push(PlanKind::Blackout);
    if servers.iter().all(|server| server.kind != ServerKind::Nothing) {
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
