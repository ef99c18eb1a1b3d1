//! The conversation with `guest/damage/main.py`.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::ssh::{Child, Command, Stdio};

const ANSWER_TIMEOUT: Duration = Duration::from_mins(3);
const ANSWER_BYTES_MAX: u64 = 32 << 10;

#[derive(Debug)]
pub(super) struct DamageProgram {
    child: Child,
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
        command.stdin(Stdio::Piped).stdout(Stdio::Piped).stderr(Stdio::Null).for_fleetbox();
        Ok(Self { child: in_time(command.spawn()).await? })
    }

    pub(super) async fn call<T: DeserializeOwned>(&mut self, method: &str) -> Result<T> {
        let line = in_time(self.exchange(method)).await?;
        let answer: Result<T, DamageRefusal> = json::from_slice(&line).map_err(|_| {
            Error::new(ErrorKind::CommandFailed, "the program in the guest has exited")
                .hint("the guest must keep running, and needs sudo and Python 3.6 or later")
        })?;
        answer.map_err(DamageRefusal::into_error)
    }

    async fn exchange(&mut self, method: &str) -> Result<Vec<u8>> {
        let mut line = Vec::new();
        if let (Some(input), Some(output)) = (&mut self.child.stdin, &mut self.child.stdout) {
            input.write_all(format!("{method}\n").as_bytes()).await?;
            BufReader::new(output.take(ANSWER_BYTES_MAX)).read_until(b'\n', &mut line).await?;
        }
        Ok(line)
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(ANSWER_TIMEOUT, Box::pin(work)).await.map_err(|_| {
        Error::new(ErrorKind::TimedOut, "the guest does not answer")
            .hint("use a narrower pattern, and check that the VM is not paused")
    })?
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
