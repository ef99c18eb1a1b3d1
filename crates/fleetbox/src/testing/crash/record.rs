//! Owns recording one run of the workload under one [`CrashModel`].

use std::time::Duration;

use serde::Deserialize;

use super::agent::{AGENT_TIMEOUT, AgentRequest, CrashAgent};
use super::files::FileChange;
use super::marks::MarkRelay;
use super::prepare::run_step;
use super::saved::SavedSetup;
use super::{CrashTest, CrashWorkload, DISK_NAME, FileSystem, container};
use crate::api::health::check::{HealthCheck, fails_kernel_check, health_report};
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::{CrashModel, CrashState, DiskEvent, RecordingId, RecordingNote};

/// The flush delay of the reordered model. It lets a printed mark overtake the flush that follows it.
const SLOW_FLUSH: Duration = Duration::from_millis(100);
/// A workload with many flushes gets a shorter delay, which adds up to this.
const SLOW_FLUSHES_TOTAL: Duration = Duration::from_secs(10);

const FIRST_CUT_BYTES_MAX: usize = 200;

/// One recorded run of the workload.
#[derive(Debug)]
pub(super) struct WorkloadRun {
    pub id: RecordingId,
    pub events: Vec<DiskEvent>,
    /// What it did to the files of the disk, in order. `None` if the guest could not track all of it.
    pub changes: Option<Vec<FileChange>>,
    /// Some of the files that it wrote elsewhere.
    pub outside: Vec<String>,
    pub gaps: RecordingGaps,
}

/// The steps of a workload that an eager recording has not separated.
#[derive(Debug, Default, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "any of these can happen together")]
pub(super) struct RecordingGaps {
    /// Several changes may have gone into one commit.
    pub lacks_commits: bool,
    /// The changes of different threads may have gone into one commit.
    pub has_shared_commits: bool,
    /// No commit has followed a `chattr`, if there was one.
    pub lacks_flag_changes: bool,
    /// Some of the files that were mapped for writing.
    pub mapped: Vec<String>,
    /// The guest could not tell whether there are such files.
    pub may_map: bool,
}

impl WorkloadRun {
    /// A run of which only the recording is known.
    pub(super) fn from_events(id: RecordingId, events: Vec<DiskEvent>) -> Self {
        Self { id, events, changes: None, outside: Vec::new(), gaps: RecordingGaps::default() }
    }

    /// The index of the note at which the recovery begins, if this is a recording of one.
    pub(super) fn recovery_start(&self) -> Option<usize> {
        self.events
            .iter()
            .position(|event| matches!(event.note(), Some(RecordingNote::RecoveryBegins { .. })))
    }

    /// A run with an I/O error does not track its files, since its file system may have shut down. If its marks are a prefix
    /// of those of the run without errors, that run's changes are used to explain a finding.
    pub(super) fn borrow_file_changes(&mut self, without_fault: &Self) {
        let marks = self.uncrashed_state().marks(&self.events);
        if without_fault.uncrashed_state().marks(&without_fault.events).starts_with(&marks) {
            self.changes.clone_from(&without_fault.changes);
        }
    }

    pub(super) fn uncrashed_state(&self) -> CrashState {
        CrashState::whole(self.events.len(), false)
    }

    pub(super) fn count(&self, is_wanted: impl Fn(&DiskEvent) -> bool) -> usize {
        self.events.iter().filter(|event| is_wanted(event)).count()
    }

    pub(super) fn mark_count(&self) -> usize {
        self.count(|event| event.mark().is_some())
    }
}

#[derive(Deserialize)]
struct WorkloadSummary {
    has_written: bool,
    has_all_changes: bool,
    outside: Vec<String>,
    gaps: RecordingGaps,
}

/// The disk that a recording starts from.
#[derive(Clone, Copy)]
pub(super) enum RecordingStart<'a> {
    Setup,
    /// The VM's disk shows a crash state. `marks` has one line for each mark before that crash.
    Recovery {
        first_cut: &'a str,
        marks: &'a str,
    },
}

pub(super) struct WorkloadRecorder<'a, 'w> {
    pub test: &'a CrashTest,
    pub saved: &'a SavedSetup,
    pub workload: CrashWorkload<'w>,
    /// How many flushes an earlier run had, or 0.
    pub expected_flushes: usize,
}

impl WorkloadRecorder<'_, '_> {
    /// Records from the mount until everything that the workload wrote is on the disk.
    pub(super) async fn record(
        &self,
        model: CrashModel,
        vm: &Vm,
        mut agent: CrashAgent,
        health: &HealthCheck,
    ) -> Result<WorkloadRun> {
        self.test.progress.say(&format!("recording the workload ({model} model)"));
        let id = RecordingId::of(model);
        let mut relay = MarkRelay::new(vm, self.saved.settings.mount_point());
        let work =
            Box::pin(self.run_workload(model, vm, &mut agent, &mut relay, RecordingStart::Setup));
        let summary = self.saved.record(vm, id, self.test.limit_mib, work).await?;
        agent.close().await;
        self.check_health(health).await?;
        if !summary.has_written {
            let mount_point = self.saved.settings.mount_point();
            let error = Error::refused(
                format!("the workload wrote nothing to {mount_point}"),
                format!(
                    "configure the program to store its files under {mount_point}, or set --mount-point to its data \
                     directory"
                ),
            );
            return Err(match summary.outside.first() {
                Some(path) => error.because(&format!("it wrote {path:.200}")),
                None => error,
            });
        }
        Ok(WorkloadRun {
            id,
            events: self.saved.read_events(id).await?,
            changes: summary.has_all_changes.then_some(relay.changes),
            outside: summary.outside,
            gaps: summary.gaps,
        })
    }

    /// Like [`WorkloadRecorder::record`], where the workload is the check. Returns `None` if that writes nothing.
    pub(super) async fn record_recovery(
        &self,
        id: RecordingId,
        vm: &Vm,
        agent: &mut CrashAgent,
        health: &HealthCheck,
        start: RecordingStart<'_>,
    ) -> Result<Option<WorkloadRun>> {
        let mut relay = MarkRelay::new(vm, self.saved.settings.mount_point());
        let work = Box::pin(self.run_workload(id.model, vm, agent, &mut relay, start));
        let summary = self.saved.record(vm, id, self.test.limit_mib, work).await?;
        if !summary.has_written {
            return self.saved.delete_recording(id).await.map(|()| None);
        }
        self.check_health(health).await?;
        let events = self.saved.read_events(id).await?;
        Ok(Some(WorkloadRun { gaps: summary.gaps, ..WorkloadRun::from_events(id, events) }))
    }

    async fn run_workload(
        &self,
        model: CrashModel,
        vm: &Vm,
        agent: &mut CrashAgent,
        relay: &mut MarkRelay,
        start: RecordingStart<'_>,
    ) -> Result<WorkloadSummary> {
        if let RecordingStart::Recovery { first_cut, marks } = start {
            // Even with JSON's escapes, this fits into a mark.
            let first_cut =
                first_cut[..first_cut.floor_char_boundary(FIRST_CUT_BYTES_MAX)].to_owned();
            vm.place_note(DISK_NAME, &RecordingNote::RecoveryBegins { first_cut }).await?;
            agent
                .ask::<()>(AgentRequest::WriteMarks { marks: marks.to_owned() }, AGENT_TIMEOUT)
                .await?;
        }
        let options = mount_options(model, self.test.file_system, &self.test.mount_options);
        let tracks_files = matches!(start, RecordingStart::Setup);
        let begin = AgentRequest::BeginWorkload { options, model: model.as_str(), tracks_files };
        agent
            .ask::<()>(begin, AGENT_TIMEOUT)
            .await
            .map_err(|e| e.within(format!("the guest cannot set up the {model} model")))?;
        let marks = relay.marks.clone();
        let work = async {
            let slow_flushes = match self.flush_delay(model) {
                Some(delay) => Some(vm.disk(DISK_NAME).flush_delay(delay).apply().await?),
                None => None,
            };
            let workload = async {
                container::start(&self.saved.settings, vm).await?;
                (self.workload)(vm.clone(), marks.clone()).await
            };
            run_step(self.test, "the workload", Box::pin(workload)).await?;
            drop(slow_flushes);
            let end = marks.ask(AgentRequest::EndWorkload {
                allowed_outside: self.test.allowed_outside.clone(),
            });
            let ended =
                tokio::time::timeout(self.test.workload_timeout.max(AGENT_TIMEOUT), end).await;
            ended.unwrap_or_else(|_| {
                Err(Error::new(ErrorKind::TimedOut, "the sync after the workload did not finish"))
            })
        };
        tokio::select! {
            summary = work => summary,
            Err(e) = relay.run(agent) => Err(e.within("the workload failed")),
        }
    }

    fn flush_delay(&self, model: CrashModel) -> Option<Duration> {
        match model {
            CrashModel::Lazy | CrashModel::Portable => self.test.flush_delay,
            // Every write has a flush here, so a delay would only make the workload crawl.
            CrashModel::Eager => None,
            CrashModel::Reordered => {
                let share = SLOW_FLUSHES_TOTAL / self.expected_flushes.max(1) as u32;
                self.test.flush_delay.or(Some(share.clamp(Duration::from_millis(1), SLOW_FLUSH)))
            }
        }
    }

    /// A recording from a broken kernel proves nothing. Other findings are only shown: workloads crash their programs on purpose.
    pub(super) async fn check_health(&self, health: &HealthCheck) -> Result<()> {
        let findings = self.saved.allowed_health.unexpected(&health.findings().await?);
        if findings.iter().any(fails_kernel_check) {
            return Err(Error::new(
                ErrorKind::CommandFailed,
                "the guest kernel is not healthy after the workload",
            )
            .detail(health_report(&findings))
            .hint("if this is expected, match it with `allow_health` or --allow-health"));
        }
        let unused = HealthCheck::unused_modules(std::iter::once(health));
        for warning in health.build_warnings().iter().chain(&unused) {
            self.test.progress.say(&format!("warning: {warning}"));
        }
        if !findings.is_empty() {
            self.test.progress.say(&format!(
                "warning: problems during the workload:\n{}",
                health_report(&findings)
            ));
        }
        Ok(())
    }
}

/// The options for the workload's mount. Checks always use the user's own.
fn mount_options(model: CrashModel, file_system: FileSystem, chosen: &str) -> String {
    let has_data_mode = chosen.split(',').any(|option| option.starts_with("data="));
    let added = match model {
        CrashModel::Lazy | CrashModel::Reordered => "",
        // XFS needs `wsync` to commit a truncation at once.
        CrashModel::Eager if file_system == FileSystem::Xfs => ",sync,dirsync,wsync",
        CrashModel::Eager => ",sync,dirsync",
        CrashModel::Portable if has_data_mode => ",noauto_da_alloc",
        CrashModel::Portable => ",noauto_da_alloc,data=writeback",
    };
    format!("{chosen}{added}")
}
