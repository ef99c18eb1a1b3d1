//! The list of an engine's operations. An engine manages the VMs and images of one host, in this process or remotely.
//!
//! Each row declares a request on the wire and a method of [`Engine`], so the two cannot drift apart. The work is done
//! and documented by the method of the same name in `local`. After the `=` comes the method that forwards it to a
//! remote engine. With `call`, the remote host releases whatever it acquired once it has answered. With `call_leased`,
//! it keeps those locks and VMs until the caller drops the answer's *lease*.
//!
//! Releases are named after their commits. Engines also serve callers of 34a6117, an earlier release that uses
//! whichever `fleetbox` is on the remote host's `PATH`, even a newer one. So a row may only gain optional arguments,
//! which have a serde `default`. The module `released` tests that against stored samples. An argument with
//! `serde(skip)` is a live object, which only a local engine receives.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::answer::{BaseImage, HostOffer, Launched, Leased, LogPiece, UnusableEntry};
use super::handle::Engine;
use super::local::LocalEngine;
use super::lookup::ListedVm;
use crate::base::codec;
use crate::base::error::Result;
use crate::base::outcome::boot::BootReport;
use crate::model::check::{Check, Requirement};
use crate::model::crash::{CrashModel, CrashState, DiskEvent, FindingRecord};
use crate::model::disk::Disk;
use crate::model::file_name::SafeFileName;
use crate::model::given_code::GivenCode;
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

// A local and a remote call have different future types. Boxing gives each `Engine` method one return type that can be
// named, which also lets a host pool take the method as a function pointer.
macro_rules! calls {
    ($(fn $name:ident($($(#[$serde:meta])* $argument:ident: $kind:ty),*) -> $answer:ty = $forward:ident;)+) => {
        #[derive(Serialize, Deserialize)]
        #[expect(non_camel_case_types, reason = "the names of the methods")]
        pub(super) enum EngineCall {
            $($name { $($(#[$serde])* $argument: $kind),* },)+
        }

        impl EngineCall {
            /// Runs the call of a remote caller.
            pub(super) async fn run(self, engine: &LocalEngine) -> Result<Leased<Vec<u8>>> {
                match self {
                    $(Self::$name { $($argument),* } => encode(Box::pin(engine.$name($($argument),*)).await?),)+
                }
            }

            /// Parses an answer to this call, and encodes it again.
            #[cfg(test)]
            pub(super) fn reencode_answer(&self, answer: &Value) -> Value {
                match self {
                    $(Self::$name { .. } => super::released::reencode::<$answer>(answer),)+
                }
            }
        }

        impl Engine {
            $(pub(crate) fn $name(&self, $($argument: $kind),*) -> BoxFuture<'_, Result<$answer>> {
                match self {
                    Self::Local(local) => Box::pin(local.$name($($argument),*)),
                    Self::Remote(remote) => Box::pin(remote.$forward(EngineCall::$name { $($argument),* })),
                }
            })+
        }
    };
}

/// Encodes an answer as JSON. The answer itself becomes the lease, which the server keeps until the caller is done,
/// because it owns the locks and running VMs that were acquired for the caller.
fn encode(answer: impl Serialize + Send + Sync + 'static) -> Result<Leased<Vec<u8>>> {
    Ok(Leased::new(codec::to_json(&answer)?, answer))
}

calls! {
    fn greet() -> () = call;
    fn doctor() -> Vec<Check> = call;
    // Says why this host does not meet the requirement, or returns `None` if it does.
    fn unmet(requirement: Requirement) -> Option<String> = call;
    fn check_needs(backend: Option<Backend>, arch: Arch, needs: BTreeSet<Capability>) -> () = call;
    fn prune() -> Vec<PathBuf> = call;
    fn unusable() -> Vec<UnusableEntry> = call;
    fn client_key(kind: KeyKind) -> KeyPair = call;
    // Tells a pool of hosts how well this host suits these VMs.
    fn offer(names: Vec<Name>, requests: Vec<StartRequest>) -> HostOffer = call;
    fn claim_memory(mib: u64, #[serde(default, skip_serializing_if = "Option::is_none")] name: Option<Name>) -> Leased<bool> = call_leased;
    fn idle_cores() -> usize = call;

    fn list() -> Vec<ListedVm> = call;
    fn find(name: Name) -> VmRecord = call;
    fn record(vm: VmId) -> Option<VmRecord> = call;
    // The kernel and module builds that the caller gave the VM at its last start, and which were rebuilt since.
    fn given_code(vm: VmId, loaded: Option<BTreeSet<String>>) -> Option<GivenCode> = call;
    fn resolve(name: Name) -> Vec<VmRecord> = call;
    fn members(cluster: Name) -> Vec<VmRecord> = call;
    fn cluster_of(names: Vec<Name>) -> Name = call;
    fn start(request: StartRequest) -> Leased<Launched> = call_leased;
    fn start_cluster(plan: ClusterPlan) -> Leased<Vec<Launched>> = call_leased;
    // Does the work that all starts with this request share, such as fetching the image. Returns the cache key of the
    // saved first boot that they restore.
    fn make_ready(request: StartRequest) -> String = call;
    fn stop(vm: VmId, grace: Duration) -> () = call;
    fn destroy(vm: VmId) -> () = call;
    fn keep_disk(vm: VmId) -> () = call;
    fn attach_disk(vm: VmId, disk: Disk, sent: Option<SentFiles>) -> () = call;
    fn detach_disk(vm: VmId, name: Name) -> () = call;
    fn grow_disk(vm: VmId, disk_gib: u32) -> () = call;

    fn log(vm: VmId, log: LogKind, offset: u64, bytes_max: u64) -> LogPiece = call;
    fn log_length(vm: VmId, log: LogKind) -> u64 = call;
    fn console_tail(vm: VmId) -> String = call;
    fn boot_report(vm: VmId) -> BootReport = call;
    fn follow_reboot(vm: VmId, #[serde(default, skip_serializing_if = "std::ops::Not::not")] is_reset: bool) -> () = call;
    fn timeline(cluster: Name) -> Vec<TimelineEntry> = call;

    // Saves VMs as a snapshot. `whole` means that they are all of their cluster's members.
    fn save(vms: Vec<VmId>, #[serde(skip)] sessions: Vec<Session>, whole: bool, name: Name) -> SnapshotRecord = call;
    fn revert(request: StartRequest, #[serde(skip)] session: Option<Session>) -> () = call;
    fn snapshot(name: Name) -> SnapshotRecord = call;
    fn snapshots() -> Vec<Result<(SnapshotId, SnapshotRecord)>> = call;
    fn snapshot_names() -> Vec<String> = call;
    fn snapshot_used(id: SnapshotId) -> SystemTime = call;
    fn snapshot_bytes(id: SnapshotId) -> u64 = call;
    fn remove_snapshot(id: SnapshotId) -> () = call;

    fn images() -> Vec<ImageInfo> = call;
    fn check_image(reference: String, arch: Arch) -> () = call;
    fn pull(reference: String, arch: Arch, refresh: bool) -> ImageInfo = call;
    // `sent` names the upload that takes the place of a remote caller's file.
    fn import(path: PathBuf, sent: Option<SafeFileName>, alias: String, arch: Arch, with_backing: bool) -> ImageInfo = call;
    fn sent_image(sent: SafeFileName, arch: Arch) -> Option<String> = call;
    fn build_image(alias: String, arch: Arch, options: BuildOptions) -> ImageInfo = call;
    fn remove_image(reference: String, force: bool) -> u64 = call;
    fn check_image_name(name: String) -> () = call;
    // These four build a derived image, which has one disk *layer* for each step of its recipe. `take_layer` stores the
    // changes on the build VM's disk as a layer.
    fn base_image(reference: String, arch: Arch, backend: Option<Backend>) -> Leased<BaseImage> = call_leased;
    fn claim_layers(keys: Vec<SafeFileName>) -> Leased<Option<(usize, String)>> = call_leased;
    fn take_layer(vm: VmId, plan: LayerPlan) -> () = call;
    fn finish_image(key: SafeFileName, name: Option<String>) -> Option<ImageInfo> = call;

    // A crash test records a disk's writes into a snapshot's directory, which `into` and `of` name. The workload is
    // recorded once for each crash `model`. Other recordings, such as one of a recovery, have a `number` instead. The
    // lazy model is the default, so `is_lazy` leaves it out of the request.
    fn claim_search(name: Name) -> Leased<()> = call_leased;
    fn record_writes(vm: VmId, disk: String, into: Name, limit_mib: u32, #[serde(default, skip_serializing_if = "CrashModel::is_lazy")] model: CrashModel, #[serde(default, skip_serializing_if = "Option::is_none")] number: Option<u32>) -> u64 = call;
    fn recorded_writes(of: Name, #[serde(default, skip_serializing_if = "CrashModel::is_lazy")] model: CrashModel, #[serde(default, skip_serializing_if = "Option::is_none")] number: Option<u32>) -> Vec<DiskEvent> = call;
    fn forget_writes(of: Name, number: u32) -> () = call;
    // Sets the VM's disk to a *crash state*: contents that a power cut during the recording could have left.
    fn show_crash(vm: VmId, disk: String, of: Name, state: CrashState, #[serde(default, skip_serializing_if = "CrashModel::is_lazy")] model: CrashModel, #[serde(default, skip_serializing_if = "Option::is_none")] number: Option<u32>) -> () = call;
    // A *finding* is a failure that a crash test saves in its snapshot.
    fn keep_finding(of: Name, finding: FindingRecord) -> () = call;
    fn finding(of: Name) -> FindingRecord = call;
    // A *setup* prepares a test's VMs, and is cached as a snapshot. A `family` is one setup in one working directory,
    // with the same values and VM options. Its notes list its inputs, or describe its last failure.
    fn setup_note(family: SafeFileName, file: SetupFile) -> Option<Value> = call;
    fn write_setup_note(family: SafeFileName, file: SetupFile, note: Value) -> () = call;
    // Waits until no other test is running this setup, and keeps the others out until the lease is dropped.
    fn setup_turn(family: SafeFileName) -> Leased<()> = call_leased;
    fn remove_old_setups() -> () = call;
    // Waits at a test's breakpoint, until `leave_breakpoint` lets the test continue.
    fn stand_still(vms: Vec<VmId>) -> () = call;
    fn leave_breakpoint(vm: VmId) -> bool = call;
}
