//! Owns one run of the workload with an I/O fault, in a fork of its own, and the check that keeps its page cache.
//!
//! The run is recorded, so that other forks can check what a power cut would leave of it.

use std::time::{Duration, Instant};

use serde::Deserialize;

use super::agent::{AGENT_TIMEOUT, AgentRequest, CrashAgent};
use super::forks::{self, CheckFailure, ForkPool};
use super::marks::{MarkRelay, Marks};
use super::panics::unless_panicked;
use super::record::WorkloadRun;
use super::saved::RecordingFailure;
use super::{CrashFailure, CrashWorkload, DISK_NAME, container, shell};
use crate::api::health::Finding;
use crate::api::health::check::{HealthCheck, health_report};
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::model::crash::{CrashModel, DiskEvent, InjectedFault, IoFault, RecordingNote};
use crate::testing::trial::{failure_of, overdue};

/// Gives the agent time to see the space that a file takes while it is synced.
const MEASURING_DELAY: Duration = Duration::from_millis(20);

pub(super) enum WorkloadEnd {
    Finished,
    Failed(String),
    Hung(String),
}

pub(super) struct FaultRun {
    /// `None` if the workload kept writing until the recording was full.
    pub run: Option<WorkloadRun>,
    pub end: WorkloadEnd,
    pub is_reached: bool,
    /// The file system has shut itself down, so the check could not run with the page cache kept.
    pub is_read_only: bool,
    pub page_cache_failure: Option<CheckFailure>,
    /// The most space that the workload has taken. Only a run without a fault measures it.
    pub used_bytes: u64,
    pub duration: Duration,
}

/// The agent's answer, once it has killed the workload's processes.
#[derive(Deserialize)]
struct FaultRunSummary {
    is_writable: bool,
    ran_out_of_space: bool,
    used_bytes: u64,
}

struct RecordedWorkload {
    end: WorkloadEnd,
    duration: Duration,
}

pub(super) struct FaultRunner<'a, 'c, 'w> {
    pub pool: &'a ForkPool<'a, 'c>,
    pub workload: CrashWorkload<'w>,
    pub timeout: Duration,
    pub limit_mib: u32,
}

impl FaultRunner<'_, '_, '_> {
    pub(super) async fn run(&self, fault: Option<InjectedFault>) -> Result<FaultRun> {
        let vm = self.pool.start_vm().await?;
        let ran = Box::pin(self.run_in(&vm, fault)).await;
        forks::destroy(&vm).await;
        ran
    }

    async fn run_in(&self, vm: &Vm, fault: Option<InjectedFault>) -> Result<FaultRun> {
        let saved = self.pool.saved;
        let health = HealthCheck::of_kernel(vm, &saved.allowed_health).await?;
        let mut agent = saved.start_agent(vm).await?;
        let id = saved.new_recording_id(CrashModel::Lazy);
        let workload = Box::pin(self.run_workload(vm, &mut agent, fault));
        let RecordedWorkload { end, duration } = match saved
            .record(vm, id, self.limit_mib, workload)
            .await
        {
            Err(RecordingFailure::Overflow(e)) if fault.is_some() => {
                return saved.delete_recording(id).await.map(|()| FaultRun::overflowed(e.report()));
            }
            recorded => recorded?,
        };
        let run = WorkloadRun::from_events(id, saved.read_events(id).await?);
        let marks = run.uncrashed_state().marks(&run.events);

        container::stop(&saved.settings, vm).await?;
        let ended = agent
            .ask(AgentRequest::EndFaultRun { marks: shell::marks_as_lines(&marks) }, AGENT_TIMEOUT);
        let summary: FaultRunSummary = unless_panicked(vm, ended).await?;
        let mut page_cache_failure = None;
        if summary.is_writable {
            page_cache_failure = self.pool.check_mounted(vm, marks).await?;
        }
        // The kernel's complaints about the fault are expected, and the program may abort. A broken kernel is not.
        let mut findings = saved.allowed_health.unexpected(&health.findings().await?);
        findings.retain(Finding::is_kernel_failure);
        if !findings.is_empty() {
            let message = health_report(&findings).trim_start().to_owned();
            page_cache_failure = Some(CheckFailure::new(CrashFailure::Health, message));
        }
        let has_failed_request = run.events.iter().any(DiskEvent::is_failed_request);
        Ok(FaultRun {
            run: Some(run),
            end,
            is_reached: has_failed_request || summary.ran_out_of_space,
            is_read_only: !summary.is_writable,
            page_cache_failure,
            used_bytes: summary.used_bytes,
            duration,
        })
    }

    async fn run_workload(
        &self,
        vm: &Vm,
        agent: &mut CrashAgent,
        fault: Option<InjectedFault>,
    ) -> Result<RecordedWorkload> {
        let settings = &self.pool.saved.settings;
        let free_bytes =
            fault.filter(|fault| fault.kind == IoFault::Full).map(|fault| fault.number);
        agent
            .ask::<()>(
                AgentRequest::BeginFaultRun { free_bytes, measures_space: fault.is_none() },
                AGENT_TIMEOUT,
            )
            .await?;
        vm.place_note(DISK_NAME, &RecordingNote::WorkloadBegins).await?;

        let armed = match fault {
            Some(InjectedFault { kind: IoFault::Write, number, .. }) => {
                Some(vm.disk(DISK_NAME).fail_write(number).apply().await?)
            }
            Some(InjectedFault { kind: IoFault::Flush, number, .. }) => {
                Some(vm.disk(DISK_NAME).fail_flush(number).apply().await?)
            }
            Some(_) => None,
            None => Some(vm.disk(DISK_NAME).flush_delay(MEASURING_DELAY).apply().await?),
        };
        let mut relay = MarkRelay::new(vm, settings.mount_point());
        let marks = relay.marks.clone();
        let recorded = tokio::select! {
            recorded = self.run_until_end(vm, &marks) => recorded?,
            Err(e) = relay.run(agent) => return Err(e.within("the workload failed")),
        };
        // A fault that the workload has not reached must not strike the check.
        if let Some(armed) = armed {
            armed.heal().await?;
        }
        Ok(recorded)
    }

    async fn run_until_end(&self, vm: &Vm, marks: &Marks) -> Result<RecordedWorkload> {
        let began = Instant::now();
        let workload = failure_of(Box::pin(async {
            container::start(&self.pool.saved.settings, vm).await?;
            (self.workload)(vm.clone(), marks.clone()).await
        }));
        let end = match tokio::time::timeout(self.timeout, workload).await {
            Ok(failure) => failure?.map_or(WorkloadEnd::Finished, WorkloadEnd::Failed),
            Err(_) => WorkloadEnd::Hung(overdue("the workload", self.timeout)),
        };
        let duration = began.elapsed();
        // The agent sends the last marks before it answers.
        let closed =
            tokio::time::timeout(AGENT_TIMEOUT, marks.ask::<()>(AgentRequest::CloseMarks)).await;
        closed.map_err(|_| super::agent::invalid_answer())??;
        Ok(RecordedWorkload { end, duration })
    }
}

impl FaultRun {
    fn overflowed(why: String) -> Self {
        Self {
            run: None,
            end: WorkloadEnd::Hung(why),
            is_reached: true,
            is_read_only: false,
            page_cache_failure: None,
            used_bytes: 0,
            duration: Duration::ZERO,
        }
    }
}
