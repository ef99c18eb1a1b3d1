//! Runs the workload once with one I/O error, in a new fork, and then runs the user's check in that same fork.
//!
//! That check sees the page cache as the workload left it, like a program that is restarted without a reboot. The run
//! is also recorded, so that `faults` can check in other forks what a power cut would leave of it.
//!
//! A *fork* is a copy of the VM, restored from the snapshot that was taken after the user's setup. The *agent* is
//! fleetbox's helper in its guest. A *mark* is a line with which the workload records that the program has acknowledged
//! a change.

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

/// The flush delay in the run that measures the workload's space. The agent polls the free space, and the delay lets it
/// see even a short-lived file while that file is synced.
const MEASURING_DELAY: Duration = Duration::from_millis(20);

/// How the workload has ended, with the error message if it did not finish. It is allowed to fail after an I/O error.
pub(super) enum WorkloadEnd {
    Finished,
    Failed(String),
    Hung(String),
}

/// The result of one run.
pub(super) struct FaultRun {
    /// The recording, or `None` if the workload kept writing until the recording was full.
    pub run: Option<WorkloadRun>,
    pub end: WorkloadEnd,
    /// Whether the fault really struck: a request failed, or the disk ran out of space.
    pub is_reached: bool,
    /// Whether the file system has shut itself down, so that the check could not run with the page cache kept.
    pub is_read_only: bool,
    /// The failure of the check with the page cache kept, or of the guest's kernel.
    pub page_cache_failure: Option<CheckFailure>,
    /// The workload's peak use of disk space. Only a run without a fault measures it continuously.
    pub used_bytes: u64,
    pub duration: Duration,
}

/// The agent's answer to [`AgentRequest::EndFaultRun`].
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
    /// After this time, the workload counts as hung.
    pub timeout: Duration,
    pub limit_mib: u32,
}

impl FaultRunner<'_, '_, '_> {
    /// Runs the workload with this fault. Without one, the run measures how much space the workload needs.
    pub(super) async fn run(&self, fault: Option<InjectedFault>) -> Result<FaultRun> {
        // No fork is reused here. The workload must start from the snapshot, and leaves its processes and page cache
        // behind.
        let vm = self.pool.start_vm().await?;
        let result = Box::pin(self.run_in(&vm, fault)).await;
        forks::destroy(&vm).await;
        result
    }

    async fn run_in(&self, vm: &Vm, fault: Option<InjectedFault>) -> Result<FaultRun> {
        let saved = self.pool.saved;
        let health = HealthCheck::of_kernel(vm, &saved.allowed_health).await?;
        let mut agent = saved.start_agent(vm).await?;

        let id = saved.new_recording_id(CrashModel::Lazy);
        let workload = Box::pin(self.run_workload(vm, &mut agent, fault));
        let recorded = saved.record(vm, id, self.limit_mib, workload).await;
        let RecordedWorkload { end, duration } = match recorded {
            // A workload that keeps writing after its fault counts as hung. Without a fault, an overflow is an error.
            Err(RecordingFailure::Overflow(e)) if fault.is_some() => {
                saved.delete_recording(id).await?;
                return Ok(FaultRun::overflowed(e.report()));
            }
            recorded => recorded?,
        };
        let run = WorkloadRun::from_events(id, saved.read_events(id).await?);
        let marks = run.uncrashed_state().marks(&run.events);

        // Stop the program, but leave the disk mounted, so that the check sees the page cache.
        container::stop(&saved.settings, vm).await?;
        let request = AgentRequest::EndFaultRun { marks: shell::marks_as_lines(&marks) };
        let summary: FaultRunSummary =
            unless_panicked(vm, agent.ask(request, AGENT_TIMEOUT)).await?;
        let mut page_cache_failure = None;
        // A file system that has shut itself down cannot be checked as it is, so such a run is only checked after a
        // power cut.
        if summary.is_writable {
            page_cache_failure = self.pool.check_mounted(vm, marks).await?;
        }

        // The kernel is expected to log the I/O error, and the program may abort. Only a broken kernel fails the run.
        // That replaces any failure of the check, which ran on that kernel.
        let mut problems = saved.allowed_health.unexpected(&health.findings().await?);
        problems.retain(Finding::is_kernel_failure);
        if !problems.is_empty() {
            let message = health_report(&problems).trim_start().to_owned();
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

    /// Mounts the disk, arms the fault and runs the workload. The recording must have begun.
    async fn run_workload(
        &self,
        vm: &Vm,
        agent: &mut CrashAgent,
        fault: Option<InjectedFault>,
    ) -> Result<RecordedWorkload> {
        // The agent makes a disk full by filling it in the guest. Failing requests are injected on the host, below.
        let free_bytes = match fault {
            Some(InjectedFault { kind: IoFault::Full, number, .. }) => Some(number),
            _ => None,
        };
        let begin = AgentRequest::BeginFaultRun { free_bytes, measures_space: fault.is_none() };
        agent.ask::<()>(begin, AGENT_TIMEOUT).await?;

        // The requests of the mount are over now, and the fault counts requests from this note on.
        vm.add_recording_note(DISK_NAME, &RecordingNote::WorkloadBegins).await?;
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

        let mut relay = MarkRelay::new(vm, self.pool.saved.settings.mount_point());
        let marks = relay.marks.clone();
        // The relay moves the guest's marks into the recording, so it must run alongside the workload. Only its failure
        // ends the wait early.
        let recorded = tokio::select! {
            recorded = self.run_until_end(vm, &marks) => recorded?,
            Err(e) = relay.run(agent) => return Err(e.within("the workload failed")),
        };

        // If the workload has not reached the fault, it is still armed, and must not strike the check instead.
        if let Some(armed) = armed {
            armed.heal().await?;
        }
        Ok(recorded)
    }

    /// Runs the workload until it finishes, fails or times out, and waits until its last marks are recorded.
    async fn run_until_end(&self, vm: &Vm, marks: &Marks) -> Result<RecordedWorkload> {
        let began = Instant::now();
        let workload = failure_of(Box::pin(async {
            container::start(&self.pool.saved.settings, vm).await?;
            (self.workload)(vm.clone(), marks.clone()).await
        }));
        let end = match tokio::time::timeout(self.timeout, workload).await {
            Ok(failure) => match failure? {
                Some(message) => WorkloadEnd::Failed(message),
                None => WorkloadEnd::Finished,
            },
            Err(_) => WorkloadEnd::Hung(overdue("the workload", self.timeout)),
        };
        let duration = began.elapsed();

        // The agent sends the last marks before it answers. A hung workload is still running, so the agent also ignores
        // any marks from now on.
        let close_marks = marks.ask::<()>(AgentRequest::CloseMarks);
        let Ok(answer) = tokio::time::timeout(AGENT_TIMEOUT, close_marks).await else {
            return Err(super::agent::invalid_answer());
        };
        answer?;
        Ok(RecordedWorkload { end, duration })
    }
}

impl FaultRun {
    /// The result of a run that has exceeded the size limit of its recording, and so cannot be checked.
    fn overflowed(message: String) -> Self {
        Self {
            run: None,
            end: WorkloadEnd::Hung(message),
            is_reached: true,
            is_read_only: false,
            page_cache_failure: None,
            used_bytes: 0,
            duration: Duration::ZERO,
        }
    }
}
