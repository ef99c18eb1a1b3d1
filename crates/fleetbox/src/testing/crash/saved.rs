//! Owns the snapshot that a crash test takes after the setup. The recordings and the finding are stored in it.

use super::DISK;
use super::agent::GuestAgent;
use crate::api::health::check::AllowedHealth;
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::{
    CrashModel, CrashState, DiskEvent, FindingRecord, RECORDING_MIB_MAX, SECTOR_BYTES,
};
use crate::model::spec::Name;
use crate::testing::trial;

#[derive(Debug)]
pub(super) struct SavedSetup {
    pub name: Name,
    pub snapshot: Snapshot,
    /// How to mount and check a state. Its state and model mean nothing until there is a finding.
    pub settings: FindingRecord,
    pub allowed: AllowedHealth,
    /// False for a stored finding, which may have another release's agent, or none.
    pub has_agent: bool,
}

impl SavedSetup {
    pub(super) fn fork(&self) -> Result<VmBuilder> {
        let members = &self.snapshot.record().members;
        let label = members.first().map_or(&self.name, |saved| saved.record.label());
        Ok(self.snapshot.fork(trial::unique("check")?)?.labelled(label.clone()).ephemeral(true))
    }

    pub(super) async fn start_agent(&self, fork: &Vm) -> Result<GuestAgent> {
        // The files are in /run, so a fork that had to boot from its disks has lost them.
        if self.has_agent
            && let Ok(agent) = GuestAgent::start(fork, &self.settings, true).await
        {
            return Ok(agent);
        }
        GuestAgent::start(fork, &self.settings, false).await
    }

    /// Gives the fork's unmounted disk the content of the state.
    pub(super) async fn show(
        &self,
        fork: &Vm,
        model: CrashModel,
        state: &CrashState,
    ) -> Result<()> {
        fork.engine()
            .show_crash(fork.id(), DISK.to_owned(), self.name.clone(), state.clone(), model)
            .await
    }

    pub(super) async fn events(&self, model: CrashModel) -> Result<Vec<DiskEvent>> {
        let events = self.snapshot.engine.recorded_writes(self.name.clone(), model).await?;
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

    /// Stores the finding, so that the snapshot outlives the test.
    pub(super) async fn keep(
        &self,
        model: CrashModel,
        state: &CrashState,
        causes: &[String],
    ) -> Result<()> {
        let finding = FindingRecord {
            model,
            state: state.clone(),
            causes: causes.to_vec(),
            ..self.settings.clone()
        };
        self.snapshot.engine.keep_finding(self.name.clone(), finding).await
    }
}
