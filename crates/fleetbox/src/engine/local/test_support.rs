//! The local engine's operations for setups, breakpoints and crash tests.
//!
//! A *setup* is test preparation that runs once and is cached as a snapshot. Its *family* identifies the setup function
//! and the VM options. A crash test records a workload's disk writes in a snapshot's directory, and then checks *crash
//! states*: the disk contents that a power cut could leave. A *finding* is a saved failure.

use serde_json::Value;

use super::LocalEngine;
use crate::base::error::Result;
use crate::base::progress::{Progress, Stage};
use crate::control::message::MemberAction;
use crate::disk::write_log::WriteLog;
use crate::engine::answer::{FileRecording, Leased};
use crate::engine::test_runs::setup_file;
use crate::engine::{search, test_runs};
use crate::model::crash::{CrashModel, CrashState, DiskEvent, FindingRecord};
use crate::model::file_name::SafeFileName;
use crate::model::record::VmId;
use crate::model::request::SetupFile;
use crate::model::spec::Name;
use crate::store::whole::{make_private_dir, write_json};
use crate::store::{lock, optional};

impl LocalEngine {
    /// Marks a snapshot as temporary. Once the caller drops the returned lease, it stays only if it contains a finding.
    pub(in crate::engine) async fn claim_search(&self, name: Name) -> Result<Leased<()>> {
        Ok(Leased::new((), search::claim(&self.paths.open()?, &name)?))
    }

    /// Records disk writes into a snapshot's directory, until the workload signals its end. Sends an event once
    /// recording has begun, so that the caller can start the workload while this call is still running.
    ///
    /// `model` and `number` select the file. The workload is recorded once for each crash model. A test also records
    /// recoveries from crash states and runs with an injected I/O error, and numbers those instead.
    pub(in crate::engine) async fn record_writes(
        &self,
        vm: VmId,
        disk: String,
        into: Name,
        limit_mib: u32,
        model: CrashModel,
        number: Option<u32>,
    ) -> Result<u64> {
        let client = self.client(&vm.cluster);
        let path = self.paths.snapshot(&into).writes(model, number);
        let recording = FileRecording::begin(client, (&vm.name, &disk), &path, limit_mib).await?;
        self.progress().send(Progress::Ready);
        recording.ended().await
    }

    /// The events of a recording, without their data.
    pub(in crate::engine) async fn recorded_writes(
        &self,
        of: Name,
        model: CrashModel,
        number: Option<u32>,
    ) -> Result<Vec<DiskEvent>> {
        Ok(WriteLog::open(&self.paths.snapshot(&of).writes(model, number))?.events)
    }

    /// Deletes a numbered recording.
    pub(in crate::engine) async fn forget_writes(&self, of: Name, number: u32) -> Result<()> {
        // The model is ignored when there is a number.
        optional::remove_file(&self.paths.snapshot(&of).writes(CrashModel::Lazy, Some(number)))
    }

    /// Sets a VM's disk to one crash state of a recording.
    pub(in crate::engine) async fn show_crash(
        &self,
        vm: VmId,
        disk: String,
        of: Name,
        state: CrashState,
        model: CrashModel,
        number: Option<u32>,
    ) -> Result<()> {
        let log = self.paths.snapshot(&of).writes(model, number);
        self.client(&vm.cluster).act(&vm.name, MemberAction::ShowCrash { disk, log, state }).await
    }

    /// Stores a crash finding in its snapshot.
    pub(in crate::engine) async fn keep_finding(
        &self,
        of: Name,
        finding: FindingRecord,
    ) -> Result<()> {
        write_json(&self.paths.open()?.snapshot(&of).finding(), &finding)
    }

    /// Reads the crash finding of a snapshot.
    pub(in crate::engine) async fn finding(&self, of: Name) -> Result<FindingRecord> {
        search::finding(&self.paths.open()?, &of)
    }

    /// Reads a note that an earlier test left about a setup.
    pub(in crate::engine) async fn setup_note(
        &self,
        family: SafeFileName,
        file: SetupFile,
    ) -> Result<Option<Value>> {
        Ok(optional::read_json(&setup_file(&self.paths, &family.0, file)))
    }

    /// Leaves a note about a setup for later tests.
    pub(in crate::engine) async fn write_setup_note(
        &self,
        family: SafeFileName,
        file: SetupFile,
        note: Value,
    ) -> Result<()> {
        let paths = self.paths.open()?;
        make_private_dir(&paths.setups())?;
        write_json(&setup_file(&paths, &family.0, file), &note)
    }

    /// Waits until no other test is running this setup. Sends an event if it has to wait.
    pub(in crate::engine) async fn setup_turn(&self, family: SafeFileName) -> Result<Leased<()>> {
        let path = setup_file(&self.paths.open()?, &family.0, SetupFile::Turn);
        let turn = lock::lock(&path, || self.progress().begin(Stage::Prepare)).await?;
        Ok(Leased::new((), turn))
    }

    /// Deletes the snapshots of setups that no test uses any more.
    pub(in crate::engine) async fn remove_old_setups(&self) -> Result<()> {
        test_runs::remove_old_setups(&self.paths.open()?)
    }

    /// Waits at a breakpoint. Sends an event once `leave_breakpoint` can end the wait.
    pub(in crate::engine) async fn stand_still(&self, vms: Vec<VmId>) -> Result<()> {
        test_runs::stand_still(&self.paths, &vms, &self.progress()).await
    }

    /// Lets a test continue. Returns false if it is not at a breakpoint.
    pub(in crate::engine) async fn leave_breakpoint(&self, vm: VmId) -> Result<bool> {
        let path = self.paths.member(&vm).breakpoint();
        // A waiting test has a shared lock on this file, and continues when the file is removed.
        let is_waiting = lock::is_shared(&path)?;
        if is_waiting {
            optional::remove_file(&path)?;
        }
        Ok(is_waiting)
    }
}
