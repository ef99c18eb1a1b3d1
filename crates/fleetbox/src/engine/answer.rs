//! The result types of engine operations, apart from the types in `model`.
//!
//! A remote engine sends them as JSON. A field that serde skips is never sent, so it only passes live objects within
//! one process.

use std::any::Any;
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::base::error::Error;
use crate::base::timings::Timings;
use crate::control::client::{Hold, RecordingHold};
use crate::model::record::VmRecord;
use crate::ssh::Session;

/// An exclusive or shared lock on a *setup memo*, the file in which a caller remembers the inputs of a cached test
/// setup. Dropping it releases the lock.
pub(crate) type MemoGuard = Box<dyn Send>;

/// Keeps the resources that an engine acquired for its caller, such as locks, until it is dropped.
pub(crate) type EngineLease = Option<Box<dyn Any + Send + Sync>>;

/// The result of an operation, and the lease on the resources that the operation acquired.
#[derive(Serialize, Deserialize)]
pub(crate) struct Leased<T> {
    pub value: T,
    #[serde(skip)]
    pub lease: EngineLease,
}

impl<T> Leased<T> {
    pub(super) fn new(value: T, resources: impl Any + Send + Sync) -> Self {
        Self { value, lease: Some(Box::new(resources)) }
    }
}

/// A VM that has started and accepts logins.
#[derive(Serialize, Deserialize)]
pub(crate) struct Launched {
    pub record: VmRecord,
    pub timings: Timings,
    pub detached: bool,
    /// Identifies the start's login on the engine, so that a caller on another host can take it over.
    pub login: u64,
    /// The start's SSH session, and its *hold*: the open connection that keeps the VM running. A local caller takes
    /// them over directly.
    #[serde(skip)]
    pub live: Option<(Session, Hold)>,
}

/// A range of bytes from a log.
#[derive(Serialize, Deserialize)]
pub(crate) struct LogPiece {
    #[serde(with = "crate::base::base64")]
    pub bytes: Vec<u8>,
    /// The offset of the next piece.
    pub end: u64,
}

/// The image that the first step of a recipe runs on.
#[derive(Serialize, Deserialize)]
pub(crate) struct BaseImage {
    pub digest: String,
    pub size_bytes: u64,
    pub is_derived: bool,
}

/// The kind of object that an [`Unusable`](crate::Unusable) describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UnusableKind {
    /// A VM.
    Vm,
    /// A named snapshot.
    Snapshot,
    /// A golden snapshot. It is only a cache, so the next warm start creates a new one.
    Golden,
    /// A cached or derived image.
    Image,
}

/// The data behind an [`Unusable`](crate::Unusable).
#[derive(Serialize, Deserialize)]
pub(crate) struct UnusableEntry {
    pub kind: UnusableKind,
    pub name: String,
    pub cluster: Option<String>,
    pub path: PathBuf,
    pub disk_bytes: u64,
    pub last_used: SystemTime,
    pub error: Error,
    /// A name that selects only this object for removal.
    pub alias: String,
}

/// How well a host suits a set of VMs that it is able to run. The best offer sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum HostOffer {
    /// The host already has one of the VMs, or their cluster.
    Has,
    /// The host has a *golden snapshot*, a saved first boot, that probably fits their configuration.
    Golden,
    /// The host would have to boot them from scratch.
    Cold,
}

/// A recording of disk writes that is in progress. This process opened the file, and the holder (the process that runs
/// the VM) fills it.
#[derive(Debug)]
pub(crate) struct FileRecording {
    pub(super) hold: RecordingHold,
    pub(super) file: std::fs::File,
}
