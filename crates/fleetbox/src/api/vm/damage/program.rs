//! Calls the guest program that damages files (`guest/damage/main.py`), and turns its refusals into errors.
//!
//! The program keeps running between calls. Each request is the name of one of its methods, and each response is a JSON
//! line with either the method's result or a [`DamageRefusal`].

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::ssh::Command;
use crate::ssh::channel::{ProgramChannel, answer_within};

/// This must be longer than the minute for which the program waits for a block to change.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(3);
const ANSWER_BYTES_MAX: usize = 32 << 10;

#[derive(Debug)]
pub(super) struct DamageProgram {
    channel: ProgramChannel,
}

/// The result of the `apply` method.
#[derive(Deserialize)]
pub(super) struct DamagedPlace {
    pub path: String,
    pub offset: u64,
    /// Where the block is stored. It is only set for a read error.
    pub place: Option<DiskSector>,
}

#[derive(Deserialize)]
pub(super) struct DiskSector {
    /// The position of the disk among the device paths in the program's arguments.
    pub disk: usize,
    pub sector: u64,
}

/// Why the program did not do the damage. Each variant contains the program's message, which is untrusted.
#[derive(Deserialize)]
#[serde(tag = "reason", content = "message", rename_all = "snake_case")]
enum DamageRefusal {
    /// The pattern matches no file.
    NoMatch(String),
    /// The pattern matches too many files.
    TooMany(String),
    /// The files are empty, or contain only holes and zeros.
    NoData(String),
    /// No block has changed, so there is no older content to restore.
    Unchanged(String),
    /// The file is on a file system that might be shared with the host.
    NotLocal(String),
    /// The block of a read error cannot be traced to a sector of a disk.
    Unmappable(String),
    /// The block of a read error stays in the page cache.
    Cached(String),
    Io(String),
}

impl DamageProgram {
    pub(super) async fn start(command: &mut Command) -> Result<Self> {
        let opened = ProgramChannel::open(command, "the program", ANSWER_BYTES_MAX);
        Ok(Self { channel: answer_within(ANSWER_TIMEOUT, opened).await? })
    }

    /// Calls a method of the program's `Damage` class, and returns its result.
    pub(super) async fn call<T: DeserializeOwned>(&mut self, method: &str) -> Result<T> {
        let exchange = async {
            self.channel.requests.send(method).await?;
            self.channel.messages.receive::<Result<T, DamageRefusal>>().await
        };
        // The outer result says whether the program answered at all. The inner one is its answer, which may be a
        // refusal.
        match answer_within(ANSWER_TIMEOUT, exchange).await {
            Ok(answer) => answer.map_err(DamageRefusal::into_error),
            Err(e) if e.kind() == ErrorKind::TimedOut => {
                Err(e.hint("use a narrower pattern, and check that the VM is not paused"))
            }
            // The program has exited, or its response is garbled.
            Err(e) => Err(e
                .with_kind(ErrorKind::CommandFailed)
                .hint("the guest must keep running, and needs sudo and Python 3.6 or later")),
        }
    }
}

impl DamageRefusal {
    fn into_error(self) -> Error {
        let error = |kind, message: String| Error::new(kind, harmless(message.as_bytes()));
        match self {
            Self::NoMatch(message) => error(ErrorKind::NotFound, message)
                .hint("name files in the guest, and quote the pattern; a relative one starts in the login user's home"),
            Self::TooMany(message) => error(ErrorKind::InvalidSpec, message).hint("use a narrower pattern"),
            Self::NoData(message) => error(ErrorKind::NotFound, message).hint("let the program store data first"),
            Self::Unchanged(message) => error(ErrorKind::NotFound, message)
                .hint("name files that the program keeps writing to, or choose another kind of damage"),
            Self::NotLocal(message) => error(ErrorKind::Unsupported, message)
                .hint("keep the data on the root disk or on an extra disk"),
            Self::Unmappable(message) => error(ErrorKind::Unsupported, message)
                .hint("use ext4 or XFS directly on a disk or partition, or choose another kind of damage"),
            Self::Cached(message) => error(ErrorKind::Conflict, message)
                .hint("stop the program that has mapped the file first"),
            Self::Io(message) => error(ErrorKind::CommandFailed, message)
                .hint("the file must be readable and writable, and not a running program"),
        }
    }
}
