//! Owns the list of an engine's operations. A row is a method of [`Engine`], a request on the wire, and the code that
//! answers either.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::answer::{
    BaseImage, EngineLease, FileRecording, HostOffer, Launched, Leased, LogPiece, UnusableEntry,
};
use super::handle::{Engine, EngineSite};
use super::launch::sources::Sources;
use super::launch::{admission, check, cluster, destroy, offer, revert, start};
use super::remote::blob;
use super::test_runs::{self, setup_file};
use super::{
    derived, diagnose, disks, doctor, images, keys, lookup, prune, search, snapshot, unusable,
};
use crate::base::error::{Error, Result};
use crate::base::outcome::boot::BootReport;
use crate::base::progress::{Progress, Stage};
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::disk::write_log::WriteLog;
use crate::model::check::{Check, Requirement};
use crate::model::crash::{CrashModel, CrashState, DiskEvent, FindingRecord};
use crate::model::disk::Disk;
use crate::model::file_name::FileWord;
use crate::model::image::{BuildOptions, ImageInfo};
use crate::model::machine::{Backend, Capability};
use crate::model::record::{SnapshotRecord, VmId, VmRecord};
use crate::model::request::{
    ClusterPlan, LayerPlan, LogKind, SentFiles, SetupFile, SnapshotId, StartRequest,
};
use crate::model::spec::{Arch, Name};
use crate::model::timeline::TimelineEntry;
use crate::ssh::Session;
use crate::ssh::keys::{KeyKind, KeyPair};
use crate::store::whole::{make_private_dir, write_json};
use crate::store::{lock, logs, optional, timeline};

const LOG_PIECE_BYTES_MAX: u64 = 1 << 20;

/// A row with `=> lease` has a [`Leased`] answer. One whose first argument is `vm` or `vms` is about machines that exist.
macro_rules! operations {
    (|$paths:ident, $told:ident| $(
        $(#[$doc:meta])*
        fn $name:ident($($(#[$mark:meta])* $argument:ident: $kind:ty),*) -> $answer:ty $(=> $lease:ident)? $body:block
    )+) => {
        #[derive(Serialize, Deserialize)]
        #[expect(non_camel_case_types, reason = "the names of the methods")]
        pub(super) enum EngineCall {
            $($name { $($(#[$mark])* $argument: $kind),* },)+
        }

        #[cfg(test)]
        impl EngineCall {
            /// Parses an answer to this call, and encodes it again.
            pub(super) fn reencode_answer(&self, answer: &Value) -> Value {
                match self {
                    $(Self::$name { .. } => super::released::reencode::<$answer>(answer),)+
                }
            }
        }

        impl Engine {
            $($(#[$doc])*
            pub(crate) fn $name(&self, $($argument: $kind),*) -> BoxFuture<'_, Result<$answer>> {
                match (&self.site, &self.listeners) {
                    (EngineSite::Local($paths), $told) => Box::pin(async move {
                        let _ = ($paths, $told);
                        $body
                    }),
                    (EngineSite::Remote(link), listeners) => Box::pin(async move {
                        if matches!([$(stringify!($argument),)* ""][0], "vm" | "vms") {
                            link.has_its_machines().await?;
                        }
                        let call = EngineCall::$name { $($argument),* };
                        let (answer, _stream) = link.call::<$answer>(&call, listeners).await?;
                        $(let answer = Leased { $lease: Some(Box::new(_stream)), ..answer };)?
                        Ok(answer)
                    }),
                }
            })+

            /// Returns the answer as JSON, and what is kept for the caller.
            pub(super) async fn dispatch(&self, call: EngineCall) -> Result<(Vec<u8>, EngineLease)> {
                match call {
                    $(EngineCall::$name { $($argument),* } => {
                        let answer = self.$name($($argument),*).await?;
                        let text = serde_json::to_vec(&answer).map_err(std::io::Error::from)?;
                        Ok((text, Some(Box::new(answer))))
                    })+
                }
            }
        }
    };
}

operations! { |paths, told|
    fn greet() -> () { Ok(()) }
    fn doctor() -> Vec<Check> { Ok(doctor::check(paths).await) }
    fn unmet(requirement: Requirement) -> Option<String> { Ok(doctor::unmet(requirement)) }
    fn check_needs(backend: Option<Backend>, arch: Arch, needs: BTreeSet<Capability>) -> () {
        check::needs(backend, arch, &needs)
    }
    fn prune() -> Vec<PathBuf> { prune::sweep_all(&paths.open()?) }
    fn unusable() -> Vec<UnusableEntry> { unusable::all(&paths.open()?) }
    fn client_key(kind: KeyKind) -> KeyPair { keys::installation_key(&paths.open()?, kind).map(Arc::unwrap_or_clone) }

    fn list() -> Vec<lookup::ListedVm> { lookup::list(&paths.open()?).await }
    fn find(name: Name) -> VmRecord { lookup::find(&paths.open()?, &name) }
    fn record(vm: VmId) -> Option<VmRecord> { VmRecord::read(&paths.member(&vm)) }
    fn resolve(name: Name) -> Vec<VmRecord> { lookup::resolve(&paths.open()?, &name) }
    fn members(cluster: Name) -> Vec<VmRecord> { lookup::members(&paths.open()?, &cluster) }
    fn cluster_of(names: Vec<Name>) -> Name { lookup::cluster_of(&paths.open()?, &names) }

    fn offer(names: Vec<Name>, requests: Vec<StartRequest>) -> HostOffer { offer::of(&paths.open()?, &names, &requests) }
    fn claim_memory(mib: u64) -> Leased<bool> => lease {
        admission::claim(&paths.open()?, mib).map(|claim| Leased::new(claim.is_some(), claim))
    }
    fn start(request: StartRequest) -> Leased<Launched> => lease {
        Ok(Leased::new(start::start(&paths.open()?, request, told.of(0)).await?, ()))
    }
    fn start_cluster(plan: ClusterPlan) -> Leased<Vec<Launched>> => lease {
        Ok(Leased::new(cluster::start(&paths.open()?, plan, told).await?, ()))
    }
    fn make_ready(request: StartRequest) -> String { start::make_ready(&paths.open()?, request, told.of(0)).await }
    fn stop(vm: VmId, grace: Duration) -> () { destroy::stop(paths, &vm, grace).await }
    fn destroy(vm: VmId) -> () {
        let cluster = paths.open()?.cluster(&vm.cluster);
        destroy::destroy(&cluster, &Client::new(cluster.socket()), &vm.name).await
    }
    /// A VM whose start was given up would lose its disk when it is stopped.
    fn keep_disk(vm: VmId) -> () { optional::remove_file(&paths.member(&vm).unfinished()) }
    fn attach_disk(vm: VmId, disk: Disk, sent: Option<SentFiles>) -> () {
        disks::attach(Sources { paths: &paths.open()?, sent: sent.as_ref(), staged: None }, &vm, &disk).await
    }
    fn detach_disk(vm: VmId, name: Name) -> () { disks::detach(&paths.open()?, &vm, &name).await }
    fn grow_disk(vm: VmId, disk_gib: u32) -> () { disks::grow(&paths.open()?, &vm, disk_gib).await }

    fn log(vm: VmId, log: LogKind, offset: u64, bytes_max: u64) -> LogPiece {
        let (path, mut end) = (paths.log(&vm, log), offset);
        let bytes = logs::from(&path, &mut end, bytes_max.min(LOG_PIECE_BYTES_MAX));
        Ok(LogPiece { bytes: bytes.map_err(|e| Error::io("read", &path, e))?, end })
    }
    fn log_length(vm: VmId, log: LogKind) -> u64 { Ok(paths.log(&vm, log).metadata().map_or(0, |file| file.len())) }
    fn console_tail(vm: VmId) -> String { Ok(logs::tail(&paths.member(&vm).console())) }
    fn boot_report(vm: VmId) -> BootReport { diagnose::report(&paths.member(&vm).console()) }
    fn follow_reboot(vm: VmId) -> () {
        diagnose::follow_reboot(&paths.member(&vm).console(), &told.of(0)).await;
        Ok(())
    }
    fn timeline(cluster: Name) -> Vec<TimelineEntry> { timeline::read(&paths.cluster(&cluster)) }

    fn save(vms: Vec<VmId>, #[serde(skip)] sessions: Vec<Session>, whole: bool, name: Name) -> SnapshotRecord {
        snapshot::save_named(&paths.open()?, &vms, &sessions, whole, &name).await
    }
    fn revert(request: StartRequest, #[serde(skip)] session: Option<Session>) -> () {
        revert::revert(&paths.open()?, request, told.of(0), session.as_ref()).await
    }
    fn snapshot(name: Name) -> SnapshotRecord { snapshot::find(&paths.open()?, &name) }
    fn snapshots() -> Vec<Result<(SnapshotId, SnapshotRecord)>> { snapshot::list(&paths.open()?) }
    fn snapshot_names() -> Vec<String> { optional::subdirectories(&paths.snapshots()) }
    fn snapshot_used(id: SnapshotId) -> SystemTime { Ok(snapshot::last_used(&snapshot::dir(paths, &id))) }
    fn snapshot_bytes(id: SnapshotId) -> u64 { snapshot::disk_bytes(snapshot::dir(paths, &id).dir(), &mut <_>::default()) }
    fn remove_snapshot(id: SnapshotId) -> () { snapshot::remove(&snapshot::dir(&paths.open()?, &id)) }

    fn claim_search(name: Name) -> Leased<()> => lease { Ok(Leased::new((), search::claim(&paths.open()?, &name)?)) }
    /// Fails on an engine that would ignore the model of the calls below.
    fn require_crash_models() -> () { Ok(()) }
    /// Records into a snapshot until the last mark. Sends an event when that has begun.
    fn record_writes(vm: VmId, disk: String, into: Name, limit_mib: u32, #[serde(default, skip_serializing_if = "CrashModel::is_lazy")] model: CrashModel) -> u64 {
        let (client, path) = (Client::new(paths.cluster(&vm.cluster).socket()), paths.snapshot(&into).writes(model));
        let recording = FileRecording::begin(client, (&vm.name, &disk), &path, limit_mib).await?;
        told.of(0).send(Progress::Ready);
        recording.ended().await
    }
    fn recorded_writes(of: Name, #[serde(default, skip_serializing_if = "CrashModel::is_lazy")] model: CrashModel) -> Vec<DiskEvent> { Ok(WriteLog::open(&paths.snapshot(&of).writes(model))?.events) }
    fn show_crash(vm: VmId, disk: String, of: Name, state: CrashState, #[serde(default, skip_serializing_if = "CrashModel::is_lazy")] model: CrashModel) -> () {
        let action = MemberAction::ShowCrash { disk, log: paths.snapshot(&of).writes(model), state };
        Client::new(paths.cluster(&vm.cluster).socket()).act(&vm.name, action).await
    }
    fn keep_finding(of: Name, finding: FindingRecord) -> () { write_json(&paths.open()?.snapshot(&of).finding(), &finding) }
    fn finding(of: Name) -> FindingRecord { search::finding(&paths.open()?, &of) }

    fn images() -> Vec<ImageInfo> { Ok(images::list_at(&paths.open()?)) }
    fn pull(reference: String, arch: Arch, refresh: bool) -> ImageInfo {
        images::pull(&paths.open()?, &reference, arch, refresh, &told.of(0)).await
    }
    fn import(path: PathBuf, sent: Option<FileWord>, alias: String, arch: Arch, with_backing: bool) -> ImageInfo {
        let (paths, path) = (paths.open()?, sent.map_or(path, |blob| paths.blobs().join(blob.0)));
        let image = images::import_at(&paths, &path, &alias, arch, with_backing, &told.of(0)).await?;
        Ok(images::info(&paths, &image))
    }
    fn sent_image(sent: FileWord, arch: Arch) -> Option<String> { blob::image(&paths.open()?, &sent, arch, &told.of(0)).await }
    fn build_image(alias: String, arch: Arch, options: BuildOptions) -> ImageInfo {
        let paths = paths.open()?;
        Ok(images::info(&paths, &images::build_at(&paths, &alias, arch, options, &told.of(0)).await?))
    }
    fn remove_image(reference: String, force: bool) -> u64 { images::remove_at(&paths.open()?, &reference, force).await }
    fn check_image_name(name: String) -> () { images::check_derived_name(&paths.open()?, &name) }
    fn base_image(reference: String, arch: Arch, backend: Option<Backend>) -> Leased<BaseImage> => lease {
        derived::base(&paths.open()?, (&reference, arch), backend, &told.of(0)).await
    }
    fn claim_layers(keys: Vec<FileWord>) -> Leased<Option<(usize, String)>> => lease {
        derived::claim(&paths.open()?, &keys, &told.of(0)).await
    }
    fn take_layer(vm: VmId, plan: LayerPlan) -> () { derived::take(&paths.open()?, &vm, plan, &told.of(0)).await }
    fn finish_image(key: FileWord, name: Option<String>) -> Option<ImageInfo> { derived::finish(&paths.open()?, &key.0, name).await }

    fn setup_note(family: FileWord, file: SetupFile) -> Option<Value> { Ok(optional::read_json(&setup_file(paths, &family.0, file))) }
    fn write_setup_note(family: FileWord, file: SetupFile, note: Value) -> () {
        let paths = paths.open()?;
        make_private_dir(&paths.setups())?;
        write_json(&setup_file(&paths, &family.0, file), &note)
    }
    /// Sends an event if it has to wait.
    fn setup_turn(family: FileWord) -> Leased<()> => lease {
        let (paths, waiting) = (paths.open()?, || told.of(0).begin(Stage::Prepare));
        Ok(Leased::new((), lock::lock(&setup_file(&paths, &family.0, SetupFile::Turn), waiting).await?))
    }
    fn remove_old_setups() -> () { test_runs::remove_old_setups(&paths.open()?) }
    fn stand_still(vms: Vec<VmId>) -> () { test_runs::stand_still(paths, &vms, &told.of(0)).await }
    fn leave_breakpoint(vm: VmId) -> bool {
        let path = paths.member(&vm).breakpoint();
        if lock::is_shared(&path)? { optional::remove_file(&path).map(|()| true) } else { Ok(false) }
    }
}
