//! The snapshot that a crash test takes right after the user's setup, and everything that is stored with it.
//!
//! Every fork (a copy of the VM in which a check or a workload runs) starts from this snapshot. The recordings of disk
//! requests and the findings (confirmed failures) are kept in its directory. That belongs to the engine, the part of
//! fleetbox that manages VMs, which may be on a remote host. So the methods here only name a recording or a state, and
//! the engine does the work. The test itself reads just a recording's list of events, and never the data that was
//! written.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::{LocalBoxFuture, TryFutureExt};
use tokio::sync::Notify;

use super::DISK_NAME;
use super::agent::CrashAgent;
use super::settings::CheckSettings;
use crate::api::health::check::AllowedHealth;
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::model::crash::{
    CrashModel, CrashState, DiskEvent, FindingRecord, RECORDING_MIB_MAX, RecordingId, SECTOR_BYTES,
};
use crate::model::spec::Name;
use crate::testing::trial;

pub(super) enum RecordingFailure {
    /// The recording has exceeded its size limit. After an injected I/O error, the caller treats this as a workload
    /// that hangs, and continues the test.
    Overflow(Error),
    Other(Error),
}

impl From<RecordingFailure> for Error {
    fn from(failure: RecordingFailure) -> Self {
        match failure {
            RecordingFailure::Overflow(error) | RecordingFailure::Other(error) => error,
        }
    }
}

#[derive(Debug)]
pub(super) struct SavedSetup {
    pub name: Name,
    pub snapshot: Snapshot,
    pub settings: CheckSettings,
    pub allowed_health: AllowedHealth,
    /// Whether forks can reconnect to a crash agent that is running in the snapshot. A replay must not do that, because
    /// the agent in a stored finding may come from another release.
    pub has_waiting_agent: bool,
    /// The number for the next recording of a recovery or a fault. Numbers are never reused, because the holder (the
    /// process that runs a fork) keeps a recording open after it has loaded a state from it.
    pub next_recording: AtomicU32,
}

impl SavedSetup {
    /// A builder for an ephemeral fork. The fork gets a unique name, but keeps the label of the user's VM.
    pub(super) fn fork_builder(&self) -> Result<VmBuilder> {
        let members = &self.snapshot.record().members;
        let label = members.first().map_or(&self.name, |member| member.record.label());
        let name = trial::unique("check")?;
        Ok(self.snapshot.fork(name)?.labelled(label.clone()).ephemeral(true))
    }

    /// Connects to the agent that the fork has inherited, or else starts a new one, which is slower.
    pub(super) async fn start_agent(&self, fork: &Vm) -> Result<CrashAgent> {
        if self.has_waiting_agent {
            match CrashAgent::reconnect(fork).await {
                Ok(agent) => return Ok(agent),
                Err(e) => log::info!("the saved agent does not answer: {}", e.report()),
            }
        }
        CrashAgent::start(fork, &self.settings).await
    }

    /// Replaces the content of the fork's disk with a crash state. The disk must not be mounted.
    pub(super) async fn load_state(
        &self,
        fork: &Vm,
        id: RecordingId,
        state: &CrashState,
    ) -> Result<()> {
        fork.engine()
            .show_crash(
                fork.id(),
                DISK_NAME.to_owned(),
                self.name.clone(),
                state.clone(),
                id.model,
                id.number,
            )
            .await
    }

    pub(super) fn new_recording_id(&self, model: CrashModel) -> RecordingId {
        RecordingId { model, number: Some(self.next_recording.fetch_add(1, Ordering::Relaxed)) }
    }

    /// Records the VM's disk while `work` runs.
    pub(super) async fn record<T>(
        &self,
        vm: &Vm,
        id: RecordingId,
        limit_mib: u32,
        work: LocalBoxFuture<'_, Result<T>>,
    ) -> Result<T, RecordingFailure> {
        // The call to the engine lasts for the whole recording, so it runs concurrently with the work. The work must
        // not start before the recording has begun, which the engine signals with its only progress event.
        let began = Arc::new(Notify::new());
        let notifier = began.clone();
        let engine = vm.engine().with_progress([ProgressSink::new(move |_| notifier.notify_one())]);
        let recording = engine.record_writes(
            vm.id(),
            DISK_NAME.to_owned(),
            self.name.clone(),
            limit_mib,
            id.model,
            id.number,
        );
        let work = async {
            began.notified().await;
            let output = work.await?;
            vm.end_recording(DISK_NAME).await?;
            Ok::<_, Error>(output)
        };

        // The limit itself has been validated, so `InvalidSpec` can only mean that the recording has exceeded it.
        let recording = recording.map_err(|error| match error.kind() {
            ErrorKind::InvalidSpec => RecordingFailure::Overflow(error),
            _ => RecordingFailure::Other(error),
        });
        let (_, output) = tokio::try_join!(recording, work.map_err(RecordingFailure::Other))?;
        Ok(output)
    }

    /// Deletes the recording of a recovery or a fault, so that a test's disk usage does not grow with each run. The
    /// workload's own recordings have no number, and are kept.
    pub(super) async fn delete_recording(&self, id: RecordingId) -> Result<()> {
        match id.number {
            Some(number) => self.snapshot.engine.forget_writes(self.name.clone(), number).await,
            None => Ok(()),
        }
    }

    pub(super) async fn read_events(&self, id: RecordingId) -> Result<Vec<DiskEvent>> {
        let events =
            self.snapshot.engine.recorded_writes(self.name.clone(), id.model, id.number).await?;

        // The answer may come from a remote host, so verify that a real recording could hold these events.
        let total_mib = events.iter().map(stored_bytes).sum::<u64>() >> 20;
        if total_mib > u64::from(RECORDING_MIB_MAX) {
            let message = format!("the recording of {} is larger than its limit", self.name);
            return Err(Error::new(ErrorKind::SnapshotUnusable, message));
        }
        Ok(events)
    }

    /// Stores all findings so far, which also makes the snapshot outlive the test.
    pub(super) async fn store_findings(&self, findings: &[FindingRecord]) -> Result<()> {
        // A snapshot has a single record, so the first finding contains the others. It is stored in the oldest format
        // that can represent it, so that an engine of an earlier release can read most findings.
        let Some((first, others)) = findings.split_first() else { return Ok(()) };
        let record = FindingRecord { others: others.to_vec(), ..first.clone() };
        self.snapshot.engine.keep_finding(self.name.clone(), record.with_oldest_format()).await
    }

    /// The name of the finding at this index. The first one has the snapshot's name, and the second adds `.2` to it.
    pub(super) fn finding_name(&self, index: usize) -> String {
        if index == 0 { self.name.to_string() } else { format!("{}.{}", self.name, index + 1) }
    }
}

/// The least space that an event takes in a recording: a sector for its header, and the data of a write.
fn stored_bytes(event: &DiskEvent) -> u64 {
    match event {
        DiskEvent::Write(_, bytes) => SECTOR_BYTES + u64::from(*bytes),
        _ => SECTOR_BYTES,
    }
}
