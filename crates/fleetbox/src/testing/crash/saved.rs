//! Owns the snapshot that a crash test takes after the setup. The recordings and the finding are stored in it.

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
    /// The work has written more than the recording may hold.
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
    /// Whether a running agent of this build waits in the snapshot. A stored finding may have another release's.
    pub has_waiting_agent: bool,
    /// The number of the next recording. None is used twice, because a holder keeps the one that it has shown open.
    pub next_recording: AtomicU32,
}

impl SavedSetup {
    pub(super) fn fork_builder(&self) -> Result<VmBuilder> {
        let members = &self.snapshot.record().members;
        let label = members.first().map_or(&self.name, |saved| saved.record.label());
        Ok(self.snapshot.fork(trial::unique("check")?)?.labelled(label.clone()).ephemeral(true))
    }

    pub(super) async fn start_agent(&self, fork: &Vm) -> Result<CrashAgent> {
        if self.has_waiting_agent {
            match CrashAgent::reconnect(fork).await {
                Ok(agent) => return Ok(agent),
                Err(e) => log::info!("the saved agent does not answer: {}", e.report()),
            }
        }
        CrashAgent::start(fork, &self.settings).await
    }

    /// Gives the fork's unmounted disk the content of the state.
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
        // The engine sends one progress event, when the recording has begun.
        let began = Arc::new(Notify::new());
        let on_event = began.clone();
        let engine = vm.engine().telling([ProgressSink::new(move |_| on_event.notify_one())]);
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
            let done = work.await?;
            vm.end_recording(DISK_NAME).await.map(|()| done)
        };
        // The limit was validated, so the only thing that the engine can still refuse is more writes.
        let recording = recording.map_err(|error| match error.kind() {
            ErrorKind::InvalidSpec => RecordingFailure::Overflow(error),
            _ => RecordingFailure::Other(error),
        });
        tokio::try_join!(recording, work.map_err(RecordingFailure::Other)).map(|(_, done)| done)
    }

    /// Deletes a numbered recording, so that a test's use of the disk does not grow with its runs.
    pub(super) async fn delete_recording(&self, id: RecordingId) -> Result<()> {
        match id.number {
            Some(number) => self.snapshot.engine.forget_writes(self.name.clone(), number).await,
            None => Ok(()),
        }
    }

    pub(super) async fn read_events(&self, id: RecordingId) -> Result<Vec<DiskEvent>> {
        let events =
            self.snapshot.engine.recorded_writes(self.name.clone(), id.model, id.number).await?;
        // A remote host's answer must not describe more than a recording can hold.
        let stored_bytes = |event: &DiskEvent| match event {
            DiskEvent::Write(_, bytes) => SECTOR_BYTES + u64::from(*bytes),
            _ => SECTOR_BYTES,
        };
        if events.iter().map(stored_bytes).sum::<u64>() >> 20 > RECORDING_MIB_MAX.into() {
            let message = format!("the recording of {} is larger than its limit", self.name);
            return Err(Error::new(ErrorKind::SnapshotUnusable, message));
        }
        Ok(events)
    }

    /// Stores the findings, so that the snapshot outlives the test.
    pub(super) async fn store_findings(&self, findings: &[FindingRecord]) -> Result<()> {
        let Some((first, others)) = findings.split_first() else { return Ok(()) };
        let all = FindingRecord { others: others.to_vec(), ..first.clone() };
        self.snapshot.engine.keep_finding(self.name.clone(), all.with_format()).await
    }

    /// The name of the finding at this index. The first one has the snapshot's name.
    pub(super) fn finding_name(&self, index: usize) -> String {
        if index == 0 { self.name.to_string() } else { format!("{}.{}", self.name, index + 1) }
    }
}
