//! Records the disk requests and marks of one run of the workload.
//!
//! Each run uses one [`CrashModel`], which says when the guest's kernel writes data back to the disk. A model is
//! enforced in three places: the mount options and the flush delay are chosen here, and the crash agent does the rest
//! in the guest. A recovery, the program's restart after a crash, is recorded in the same way, with the user's check in
//! place of the workload.
//!
//! Each model takes a real run on a real file system. Deriving the possible disk contents from a trace of system calls
//! would cover more, but needs a simulation of the file system, whose errors would be false alarms.
//!
//! A *mark* is a line with which the workload records that the program has acknowledged a change. The *lazy* model
//! writes data back as late as possible, and the *eager* model after each system call. The *reordered* model writes
//! back at once, but has slow flushes. The *portable* model is lazy, without ext4's safeguards.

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
/// A workload with many flushes gets a shorter delay, so that all its delays add up to about this time.
const SLOW_FLUSHES_TOTAL: Duration = Duration::from_secs(10);
const SLOW_FLUSH_MIN: Duration = Duration::from_millis(1);

/// A recovery's recording describes the first power cut in a note, which is stored like a mark. A description of this
/// length fits, even with JSON's escapes.
const FIRST_CUT_BYTES_MAX: usize = 200;

/// One recorded run of the workload, or of a recovery.
#[derive(Debug)]
pub(super) struct WorkloadRun {
    pub id: RecordingId,
    pub events: Vec<DiskEvent>,
    /// The changes to files on the recorded disk, in order. `None` if the guest could not track them all.
    pub changes: Option<Vec<FileChange>>,
    /// Some of the files that the run wrote outside the recorded disk.
    pub outside: Vec<String>,
    pub gaps: RecordingGaps,
}

/// Where a recording falls short of the eager model, which promises a file system commit after each change.
#[derive(Debug, Default, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "any of these can happen together")]
pub(super) struct RecordingGaps {
    /// Several changes may have gone into one commit.
    pub lacks_commits: bool,
    /// The changes of different threads may have gone into one commit.
    pub has_shared_commits: bool,
    /// The guest cannot detect `chattr`, so no commit would have followed one.
    pub lacks_flag_changes: bool,
    /// Some of the files that were mapped for writing.
    pub mapped: Vec<String>,
    /// The guest could not tell whether any file was mapped for writing.
    pub may_map: bool,
}

impl WorkloadRun {
    /// A run for which only the disk events are known, and nothing about its files.
    pub(super) fn from_events(id: RecordingId, events: Vec<DiskEvent>) -> Self {
        Self { id, events, changes: None, outside: Vec::new(), gaps: RecordingGaps::default() }
    }

    /// The index of the event at which the recovery begins, or `None` if this is a recording of the workload.
    pub(super) fn recovery_start(&self) -> Option<usize> {
        self.events
            .iter()
            .position(|event| matches!(event.note(), Some(RecordingNote::RecoveryBegins { .. })))
    }

    /// Copies the file changes of a run without I/O errors, so that they can explain a finding in this run.
    ///
    /// A run with an I/O error does not track its files, since its file system may have shut down. The other run can
    /// only stand in for it if that run's marks begin with all the marks of this one.
    pub(super) fn borrow_file_changes(&mut self, without_fault: &Self) {
        let marks = self.uncrashed_state().marks(&self.events);
        let marks_without_fault = without_fault.uncrashed_state().marks(&without_fault.events);
        if marks_without_fault.starts_with(&marks) {
            self.changes.clone_from(&without_fault.changes);
        }
    }

    /// The disk at the end of the run, with every write.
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

/// The agent's answer to [`AgentRequest::EndWorkload`].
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
    /// The disk as the setup left it.
    Setup,
    /// A crash state. `first_cut` describes when its power was cut, and `marks` has a line for each mark before that.
    Recovery { first_cut: &'a str, marks: &'a str },
}

pub(super) struct WorkloadRecorder<'a, 'w> {
    pub test: &'a CrashTest,
    pub saved: &'a SavedSetup,
    pub workload: CrashWorkload<'w>,
    /// The number of flushes in an earlier run, or 0. It determines the flush delay of the reordered model.
    pub expected_flushes: usize,
}

impl WorkloadRecorder<'_, '_> {
    /// Runs the workload in `vm`, and records from the mount until everything that it wrote is on the disk.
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
            return Err(nothing_written_error(self.saved.settings.mount_point(), &summary.outside));
        }
        Ok(WorkloadRun {
            id,
            events: self.saved.read_events(id).await?,
            changes: summary.has_all_changes.then_some(relay.changes),
            outside: summary.outside,
            gaps: summary.gaps,
        })
    }

    /// Like [`WorkloadRecorder::record`], for a recorder whose workload is the check. The agent stays open, because the
    /// fork goes on to run other checks. A check may well only read, so writing nothing is no error here, and returns
    /// `None`.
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
            self.saved.delete_recording(id).await?;
            return Ok(None);
        }

        self.check_health(health).await?;
        let events = self.saved.read_events(id).await?;
        Ok(Some(WorkloadRun { gaps: summary.gaps, ..WorkloadRun::from_events(id, events) }))
    }

    /// Mounts the disk for the model, runs the workload and syncs the disk. The recording must have begun.
    async fn run_workload(
        &self,
        model: CrashModel,
        vm: &Vm,
        agent: &mut CrashAgent,
        relay: &mut MarkRelay,
        start: RecordingStart<'_>,
    ) -> Result<WorkloadSummary> {
        // The note separates the writes of the first crash from the recovery's own. The check serves as the recovery,
        // and reads its marks from a file in the guest.
        if let RecordingStart::Recovery { first_cut, marks } = start {
            let end = first_cut.floor_char_boundary(FIRST_CUT_BYTES_MAX);
            let note = RecordingNote::RecoveryBegins { first_cut: first_cut[..end].to_owned() };
            vm.add_recording_note(DISK_NAME, &note).await?;

            let write_marks = AgentRequest::WriteMarks { marks: marks.to_owned() };
            agent.ask::<()>(write_marks, AGENT_TIMEOUT).await?;
        }

        let options = mount_options(model, self.test.file_system, &self.test.mount_options);
        // The list of changed files helps to explain a finding. Recoveries go without it: many of them share one agent,
        // and Linux limits the fanotify groups that tracking needs to 128 per user.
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
            // Dropping the guard ends the delay, so that it does not slow down the final sync.
            drop(slow_flushes);

            let allowed_outside = self.test.allowed_outside.clone();
            let end = marks.ask(AgentRequest::EndWorkload { allowed_outside });
            let sync_timeout = self.test.workload_timeout.max(AGENT_TIMEOUT);
            let ended = tokio::time::timeout(sync_timeout, end).await;
            ended.unwrap_or_else(|_| {
                Err(Error::new(ErrorKind::TimedOut, "the sync after the workload did not finish"))
            })
        };

        // The relay has the agent's connection while the workload runs, which is why `work` sends its last request
        // through `marks`. The relay only returns if it fails.
        tokio::select! {
            summary = work => summary,
            Err(e) = relay.run(agent) => Err(e.within("the workload failed")),
        }
    }

    fn flush_delay(&self, model: CrashModel) -> Option<Duration> {
        match model {
            CrashModel::Lazy | CrashModel::Portable => self.test.flush_delay,
            // This model flushes after every write, so a delay would only make the workload crawl.
            CrashModel::Eager => None,
            CrashModel::Reordered => {
                let share = SLOW_FLUSHES_TOTAL / self.expected_flushes.max(1) as u32;
                let default_delay = share.clamp(SLOW_FLUSH_MIN, SLOW_FLUSH);
                Some(self.test.flush_delay.unwrap_or(default_delay))
            }
        }
    }

    /// Fails if the guest's kernel is broken, because its recording would prove nothing. Other health problems are only
    /// printed, since workloads crash their programs on purpose.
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

        let unused_modules = HealthCheck::unused_modules(std::iter::once(health));
        for warning in health.build_warnings().iter().chain(&unused_modules) {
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

/// The error for a workload that left the recorded disk unchanged. `outside` lists files that it wrote instead.
fn nothing_written_error(mount_point: &str, outside: &[String]) -> Error {
    let error = Error::refused(
        format!("the workload wrote nothing to {mount_point}"),
        format!(
            "configure the program to store its files under {mount_point}, or set --mount-point to its data \
             directory"
        ),
    );
    match outside.first() {
        Some(path) => error.because(&format!("it wrote {path:.200}")),
        None => error,
    }
}

/// The mount options for a recording: the user's options, plus what the model requires. Checks always use the user's
/// options alone.
fn mount_options(model: CrashModel, file_system: FileSystem, user_options: &str) -> String {
    let has_data_mode = user_options.split(',').any(|option| option.starts_with("data="));
    let model_options = match model {
        CrashModel::Lazy | CrashModel::Reordered => "",
        // XFS needs `wsync` to commit a truncation at once.
        CrashModel::Eager if file_system == FileSystem::Xfs => ",sync,dirsync,wsync",
        CrashModel::Eager => ",sync,dirsync",
        // `noauto_da_alloc` stops ext4 from writing back a file that replaces another, and `data=writeback` lets
        // metadata reach the disk before its data. A data mode that the user has chosen is kept.
        CrashModel::Portable if has_data_mode => ",noauto_da_alloc",
        CrashModel::Portable => ",noauto_da_alloc,data=writeback",
    };
    format!("{user_options}{model_options}")
}
