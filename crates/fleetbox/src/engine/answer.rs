//! Owns the answers of an engine that are no types of `model`. A field that serde skips is a shortcut within one process.

use std::any::Any;
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::base::error::Error;
use crate::base::timings::Timings;
use crate::control::client::{Hold, RecordingHold};
use crate::model::record::VmRecord;
use crate::ssh::Session;

/// A lock or a share of a memo. It lasts until it is dropped.
pub(crate) type MemoGuard = Box<dyn Send>;

/// Keeps what an engine has taken for its caller, such as locks, until it is dropped.
pub(crate) type EngineLease = Option<Box<dyn Any + Send + Sync>>;

#[derive(Serialize, Deserialize)]
pub(crate) struct Leased<T> {
    pub value: T,
    #[serde(skip)]
    pub lease: EngineLease,
}

impl<T> Leased<T> {
    pub(super) fn new(value: T, kept: impl Any + Send + Sync) -> Self {
        Self { value, lease: Some(Box::new(kept)) }
    }
}

/// A VM that runs and answers.
#[derive(Serialize, Deserialize)]
pub(crate) struct Launched {
    pub record: VmRecord,
    pub timings: Timings,
    pub detached: bool,
    /// The number by which a caller on another host takes over the login.
    pub login: u64,
    /// The start's own login and hold.
    #[serde(skip)]
    pub live: Option<(Session, Hold)>,
}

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

/// The facts of an [`Unusable`](crate::Unusable).
#[derive(Serialize, Deserialize)]
pub(crate) struct UnusableEntry {
    pub kind: UnusableKind,
    pub name: String,
    pub cluster: Option<String>,
    pub path: PathBuf,
    pub disk_bytes: u64,
    pub last_used: SystemTime,
    pub error: Error,
    /// The name by which only it is removed.
    pub alias: String,
}

/// What a host that can run some VMs has for them, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum HostOffer {
    /// One of them, or their cluster.
    Has,
    /// A golden snapshot of their shape.
    Golden,
    Cold,
}

/// A recording into a file of this process.
#[derive(Debug)]
pub(crate) struct FileRecording {
    pub(super) hold: RecordingHold,
    pub(super) file: std::fs::File,
}
