//! The conversation with `guest/damage/main.py`.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::ssh::Command;
use crate::ssh::channel::{ProgramChannel, answer_within};

const ANSWER_TIMEOUT: Duration = Duration::from_mins(3);
const ANSWER_BYTES_MAX: usize = 32 << 10;

#[derive(Debug)]
pub(super) struct DamageProgram {
    channel: ProgramChannel,
}

#[derive(Deserialize)]
pub(super) struct DamagedPlace {
    pub path: String,
    pub offset: u64,
    /// Only for a read error.
    pub place: Option<DiskSector>,
}

#[derive(Deserialize)]
pub(super) struct DiskSector {
    /// An index of the disks in the program's arguments.
    pub disk: usize,
    pub sector: u64,
}

#[derive(Deserialize)]
#[serde(tag = "reason", content = "message", rename_all = "snake_case")]
enum DamageRefusal {
    NoMatch(String),
    TooMany(String),
    NoData(String),
    Unchanged(String),
    NotLocal(String),
    Unmappable(String),
    Cached(String),
    Io(String),
}

impl DamageProgram {
    pub(super) async fn start(command: &mut Command) -> Result<Self> {
        let opened = ProgramChannel::open(command, "the program", ANSWER_BYTES_MAX);
        Ok(Self { channel: answer_within(ANSWER_TIMEOUT, opened).await? })
    }

    pub(super) async fn call<T: DeserializeOwned>(&mut self, method: &str) -> Result<T> {
        let exchange = async {
            self.channel.requests.send(method).await?;
            self.channel.messages.receive::<Result<T, DamageRefusal>>().await
        };
        match answer_within(ANSWER_TIMEOUT, exchange).await {
            Ok(answer) => answer.map_err(DamageRefusal::into_error),
            Err(e) if e.kind() == ErrorKind::TimedOut => {
                Err(e.hint("use a narrower pattern, and check that the VM is not paused"))
            }
            Err(e) => Err(e
                .of_kind(ErrorKind::CommandFailed)
                .hint("the guest must keep running, and needs sudo and Python 3.6 or later")),
        }
    }
}

impl DamageRefusal {
    fn into_error(self) -> Error {
        let error = |kind, message: String| Error::new(kind, harmless(message.as_bytes()));
        match self {
            Self::NoMatch(why) => error(ErrorKind::NotFound, why)
                .hint("name files in the guest, and quote the pattern; a relative one starts in the login user's home"),
            Self::TooMany(why) => error(ErrorKind::InvalidSpec, why).hint("use a narrower pattern"),
            Self::NoData(why) => error(ErrorKind::NotFound, why).hint("let the program store data first"),
            Self::Unchanged(why) => error(ErrorKind::NotFound, why)
                .hint("name files that the program keeps writing to, or choose another kind of damage"),
            Self::NotLocal(why) => error(ErrorKind::Unsupported, why)
                .hint("keep the data on the root disk or on an extra disk"),
            Self::Unmappable(why) => error(ErrorKind::Unsupported, why)
                .hint("use ext4 or XFS directly on a disk or partition, or choose another kind of damage"),
            Self::Cached(why) => error(ErrorKind::Conflict, why)
                .hint("stop the program that has mapped the file first"),
            Self::Io(why) => error(ErrorKind::CommandFailed, why)
                .hint("the file must be readable and writable, and not a running program"),
        }
    }
}
