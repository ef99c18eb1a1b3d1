//! The *baseline* of a fault test, which learns how the system behaves before any plan runs.
//!
//! Systems and hosts differ too much for fixed timeouts and expectations. A failover, for example, takes from
//! milliseconds to minutes. The baseline therefore fills in a [`SystemProfile`], in two parts:
//!
//! 1. A run without faults checks that the user's commands work, and measures the start time, the operations' latency
//!    and which members accept reads and writes. The running cluster is then saved for all later runs to fork.
//! 2. Measurements that disturb the cluster follow: a `failover`, the use of `storage`, and the effect of a pause. A
//!    *control* pauses all servers and expects writes to fail, which shows that the clients really depend on them.
//!
//! Each run uses a *fork*, a copy of the cluster restored from a snapshot, which it gets from the `site`, the test's
//! state on one host. The *load* is the clients' continuous stream of writes and reads.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::clients::{ClientCommand, Clients};
use super::failover::possible_leaders;
use super::profile::SystemProfile;
use super::run::{RunStop, TestRun};
use super::site::TestSite;
use super::{FaultScenario, FaultTest};
use crate::api::cluster::{ClockMover, Cluster, FaultPlan, PlanKind, ServerAction};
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

/// How long the clients work while their throughput and latency are measured.
const LOAD_TIME: Duration = Duration::from_secs(3);
/// The default operation timeout is this many times the slowest operation without faults.
const OPERATION_TIMEOUT_FACTOR: u32 = 3;
const OPERATION_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// How long a VM is paused to find out whether that stops its clocks.
const TRIAL_PAUSE: Duration = Duration::from_secs(2);
const CLOCK_TIMEOUT: Duration = Duration::from_mins(1);
/// How often a read is tried without load before a member counts as refusing reads.
const READ_ATTEMPTS: usize = 3;

pub(super) struct BaselineResult {
    /// The test only continues if this has passed. It is inconclusive if the control did not behave as expected.
    pub without_faults: RunResult,
    /// The verdict on the history up to the end of the failover and storage measurements, if they took place.
    pub failover_run: Option<RunResult>,
}

impl FaultTest {
    /// Runs both parts of the baseline, and fills in `profile`.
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
        let mut failover_run = None;

        // A run borrows a profile for its whole life, so it gets a copy while the measurements go into the original.
        let initial_profile = profile.clone();
        let first_run = site.forks.with_fork(async |fork| {
            let run = TestRun::new(self, fork, &initial_profile, &no_faults, None)?;
            let mut result = self.run_without_faults(&run, check, profile, report).await?;
            // This is only set if the run has passed, and the VMs and the user's settings allow forks of running
            // servers.
            if profile.can_be_saved {
                site.save(&run, profile).await;
            } else if result.has_passed() {
                // Nothing is forked from this cluster, so the second part can continue on it.
                result.inconclusive =
                    self.measure_under_faults(&run, profile, report, &mut failover_run).await?;
            }
            Ok(result)
        });
        let mut without_faults = first_run.await?;

        // Saving has ended the first run, so the second part needs a fork.
        if profile.can_be_saved {
            let profile_so_far = profile.clone();
            let second_run = site.with_run(&profile_so_far, &no_faults, async |run| {
                if let Some(early_result) = run.warm_up().await? {
                    return Ok(early_result);
                }
                let inconclusive =
                    self.measure_under_faults(run, profile, report, &mut failover_run).await?;
                Ok(RunResult { inconclusive, ..RunResult::new(run.clients.history.clone()) })
            });
            // The first run has passed, so only its warnings are still of interest.
            let mut second_result = second_run.await?;
            second_result.warnings.append(&mut without_faults.warnings);
            without_faults = second_result;
        }
        Ok(BaselineResult { without_faults, failover_run })
    }

    /// Runs the first part of the baseline. The profile is only usable if this run passes.
    async fn run_without_faults(
        &self,
        run: &TestRun<'_>,
        check: SearchCallback<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<RunResult> {
        run.start_servers().await?;
        let servers_started = Instant::now();
        let outcome =
            run.run_until_stopped(self.measure_healthy_system(run, profile, report)).await;
        let mut result = run.finish(outcome, Some(check)).await?;

        // The start time is only recorded once the cluster has worked.
        let has_formed = !profile.start_time.is_zero();
        self.add_preload_hint(&mut result);
        self.reject_wrong_commands(run, &result, has_formed)?;

        if result.has_passed() {
            profile.members = run.labels();
            profile.servers = run.clients.servers.profiles().await?;
            profile.kinds = supported_fault_kinds(run.fork, &run.vms, &profile.servers).await?;
            // Unlike `start_time`, which ends when the cluster first works, this is the servers' age before their first
            // fault. Later runs that start their own servers wait as long, unless the test has a ready command.
            profile.formation_time = servers_started.elapsed();
            profile.can_be_saved = run.can_be_saved();
        }
        Ok(result)
    }

    /// Waits until the new cluster works, measures it under load and without load, and makes the final reads.
    async fn measure_healthy_system(
        &self,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
    ) -> Result<(), RunStop> {
        let clients = &run.clients;
        let began = Instant::now();
        run.await_ready().await?;

        // The start time ends when the cluster first works, so it never includes the *preload*, the data that is
        // written before any fault.
        if run.needs_preload() {
            clients.with_load(run.await_formation()).await?;
            profile.start_time = began.elapsed();
            report.coverage.not_tested.extend(run.preload().await?);
            report.coverage.preloaded = clients.progress.borrow().acknowledged;
        }
        let under_load = async {
            run.await_formation().await?;
            let formed_at = Instant::now();
            if !run.needs_preload() {
                profile.start_time = formed_at - began;
            }
            // The processes that live from here to the end of the run count as the server's programs, which later runs
            // expect to find running.
            clients.servers.call_all(ServerCall::MarkProcesses).await;
            report.coverage.operations_per_s = measure_throughput(clients).await;
            clients.drain().await;
            require_replies_since(clients, formed_at)?;
            Ok::<_, RunStop>(())
        };
        clients.with_load(under_load).await?;

        find_member_abilities(run, profile).await;

        let slowest_success = clients.progress.borrow().slowest_success;
        let measured_timeout =
            (slowest_success * OPERATION_TIMEOUT_FACTOR).max(OPERATION_TIMEOUT_MIN);
        let timeout = self.operation_timeout.unwrap_or(measured_timeout);
        profile.operation_timeout = Some(timeout);
        clients.timeout.send_replace(timeout);

        // The next two steps only apply to a *register*, a single value that each write replaces. They check that a
        // write and a compare-and-set work while no other client writes.
        run.quiet_round(None).await;
        run.try_cas(Duration::ZERO).await.map_err(|detail| {
            let hint = "--cas must store $FLEETBOX_VALUE and exit with 0 if the register holds $FLEETBOX_EXPECTED";
            Error::refused("the run without faults fails", hint).detail(detail)
        })?;

        clients.history.end_faults();
        run.run_final_reads().await?;
        Ok(())
    }

    /// Runs the second part of the baseline, after which the cluster is unusable. If the control fails, this returns
    /// the reason, and no plan runs, because no fault would reach the clients. If the control cannot run, that is only
    /// added to `report.inconclusive`, so that the plans can still find a bug.
    async fn measure_under_faults(
        &self,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
        report: &mut SearchReport,
        failover_run: &mut Option<RunResult>,
    ) -> Result<Option<SearchWarning>> {
        let fork = run.fork;
        let has_several_members = run.vms.len() > 1;
        if has_several_members && self.needs_failover_time() {
            self.settings.progress.say("measuring a failover");
            profile.failover = run.clients.with_load(self.measure_failover(run, profile)).await?;
        }
        profile.apply_availability(self.availability);

        // Measuring the storage takes a long time, so it comes second. Otherwise the cluster would have had more time
        // to form before the failover than it gets in any scenario.
        if self.needs_storage_profile(profile.has_durable_disks()) {
            // If the cluster does not recover from the failover, a scenario will report that.
            drop(run.clients.with_load(run.await_recovery()).await);
            let leaders = possible_leaders(run, profile).await;
            let leader = &run.vms[leaders[0]];
            profile.storage =
                Box::pin(self.measure_storage(fork, run, leader, &mut report.warnings)).await?;
        }

        // The control leaves the servers paused. So it comes after the measurements, and after the verdict on their
        // history.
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

        let control_problem = self.run_paused_control(run, profile, report).await?;
        // A pause only tests leases if it stops the VM's clocks. The agent can measure that while the servers are
        // paused.
        if self.may_pause_a_vm() && has_several_members && profile.kinds.contains(&PlanKind::Pause)
        {
            profile.pause_stops_clocks = pause_stops_clocks(fork, run).await?;
        }
        Ok(control_problem)
    }

    /// Whether the user's plan pauses a VM, or the test includes the scenario that does.
    fn may_pause_a_vm(&self) -> bool {
        match &self.settings.plan {
            Some(plan) => plan.steps().iter().any(|step| step.fault.kind() == PlanKind::Pause),
            None => self.includes(FaultScenario::PauseIsolated),
        }
    }

    /// Pauses all servers, and returns a warning if a write still succeeds. The clients would then be talking to
    /// something that the faults do not reach. The servers stay paused.
    async fn run_paused_control(
        &self,
        run: &TestRun<'_>,
        profile: &SystemProfile,
        report: &mut SearchReport,
    ) -> Result<Option<SearchWarning>> {
        let mut vms_with_server = Vec::new();
        let mut labels_without_server = Vec::new();
        for (vm, server) in run.vms.iter().zip(&profile.servers) {
            if server.kind == ServerKind::Nothing {
                labels_without_server.push(vm.label());
            } else {
                vms_with_server.push(vm.clone());
            }
        }

        let no_server_warning = SearchWarning::new(
            SearchWarningKind::NoServer,
            format!(
                "the start command left no server on {}, so none can be paused, killed or watched there",
                labels_without_server.join(", ")
            ),
            "start the server with --start instead of the setup, or name its systemd unit there; --members leaves out other VMs",
        );
        if vms_with_server.is_empty() {
            report.inconclusive.push(no_server_warning);
            return Ok(None);
        }
        if !labels_without_server.is_empty() {
            report.warnings.push(no_server_warning);
        }

        self.settings.progress.say("control: paused servers should acknowledge nothing");
        try_join_all(vms_with_server.into_iter().map(|vm| run.act(vm, ServerAction::Pause)))
            .await?;
        let writers = run.clients.probe(ClientCommand::Write).await;
        let Some(&writer) = writers.first() else { return Ok(None) };
        Ok(Some(SearchWarning::new(
            SearchWarningKind::WrongCluster,
            format!(
                "a write succeeded on {} while all servers were paused",
                run.vms[writer].label()
            ),
            "--write must use the servers of --start, wait for their answer, and fail without one",
        )))
    }
}

/// Returns the operations per second over [`LOAD_TIME`], and starts measuring the slowest operation anew. The load must
/// be running.
async fn measure_throughput(clients: &Clients<'_>) -> usize {
    // The first operations had to wait for the cluster to form, so their latency is not typical.
    clients.progress.send_modify(|progress| progress.slowest_success = Duration::ZERO);

    let operations_before = clients.progress.borrow().operations;
    sleep(LOAD_TIME).await;
    let operations_after = clients.progress.borrow().operations;
    (operations_after - operations_before) / LOAD_TIME.as_secs() as usize
}

/// Fails if a long-lived client has left a request unanswered that began after `since`. A client may hang or exit
/// during a fault, but not in a healthy cluster.
fn require_replies_since(clients: &Clients<'_>, since: Instant) -> Result<()> {
    let progress = clients.progress.borrow();
    if let Some(request) = &progress.unanswered_request
        && request.began > since
    {
        let detail = format!("a request got no reply, without any fault: {}", request.reason);
        return Err(client_error(&detail));
    }
    Ok(())
}

/// Finds out which members accept writes and reads. Without a leader command, that may also identify the leader. A
/// *probe* runs a command once on each member, and returns the members on which it succeeded.
async fn find_member_abilities(run: &TestRun<'_>, profile: &mut SystemProfile) {
    let writers = run.clients.probe(ClientCommand::Write).await;
    let readers = find_reading_members(run).await;
    profile.all_accept_writes = writers.len() == run.vms.len();
    profile.all_answer_reads |= readers.len() == run.vms.len();

    // If an operation works on exactly one member, that member is taken to be the leader.
    if profile.leader.is_none() {
        if readers.len() == 1 {
            profile.leader = Some(ClientCommand::Read);
        } else if writers.len() == 1 {
            profile.leader = Some(ClientCommand::Write);
        }
    }
}

/// Returns the members that answer reads.
///
/// A member that refuses reads now is not required to answer them after the faults, so one unlucky read would weaken
/// the whole test. This therefore tries again if a member that has answered earlier is missing.
async fn find_reading_members(run: &TestRun<'_>) -> Vec<usize> {
    let mut most_readers = Vec::new();
    for _ in 0..READ_ATTEMPTS {
        let readers = run.clients.probe(ClientCommand::Read).await;
        if readers.len() > most_readers.len() {
            most_readers = readers;
        }
        let ever_answered =
            run.clients.progress.borrow().members.iter().filter(|member| member.has_read).count();
        if most_readers.len() == ever_answered {
            break;
        }
    }
    most_readers
}

/// Pauses the first member's VM to find out whether that stops its clocks. Returns `None` without a real guest.
///
/// QEMU stops a paused guest's clocks, whereas cloud-hypervisor moves them ahead when it resumes the guest.
async fn pause_stops_clocks(fork: &Cluster, run: &TestRun<'_>) -> Result<Option<bool>> {
    let vm = &run.vms[0];
    let Some(agent) = run.clients.servers.members[0].agent() else { return Ok(None) };
    if !vm.has_capability(|can| can.guest) {
        return Ok(None);
    }
    // Moving the wall clock by nothing just returns the monotonic clock.
    let read_monotonic_s = || answer_within(CLOCK_TIMEOUT, agent.move_by(0.0));

    // The agent is still killing the control's clients, which would delay a reading. So the first one is discarded.
    read_monotonic_s().await?;
    let guest_before_s = read_monotonic_s().await?;
    let began = Instant::now();

    let pause = fork.client().outage(&vm.id().name, Outage::Paused).await?;
    sleep(TRIAL_PAUSE).await;
    pause.end().await?;
    // Wait until the guest answers again.
    read_monotonic_s().await?;

    // A clock that ran on has advanced as far as the host's, and a stopped one by a whole pause less. The threshold
    // lies halfway between the two.
    let threshold_s = began.elapsed().saturating_sub(TRIAL_PAUSE / 2).as_secs_f64();
    let guest_elapsed_s = read_monotonic_s().await? - guest_before_s;
    Ok(Some(guest_elapsed_s < threshold_s))
}

/// Returns the kinds of fault that work with these VMs and servers on this host.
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

    // A *durable* disk loses its unflushed writes in a power cut. These faults delay its flushes, or choose what it
    // loses.
    let all_have_durable_disks =
        join_all(vms.iter().map(|vm| vm.durable_disks(None))).await.iter().all(Result::is_ok);
    if all_have_durable_disks {
        kinds.extend([
            PlanKind::SlowFlush,
            PlanKind::TornCut,
            PlanKind::CutAtFlush,
            PlanKind::CutAfterAck,
        ]);
    }

    // Link faults, such as added latency, only count as supported if a trial one can be applied on this host.
    match fork.link(vms[0].label()).latency(Duration::from_millis(1)).apply().await {
        Ok(fault) => fault.heal().await?,
        Err(_) => kinds.retain(|kind| *kind != PlanKind::Link),
    }
    Ok(kinds)
}
