//! Owns [`Recording`], and placing marks in one. It must not read a recording.

use std::path::Path;

use super::Vm;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::{Error, Result};
use crate::control::message::MemberAction;
use crate::engine::answer::FileRecording;
use crate::model::crash::{END_MARK, MARK_BYTES_MAX};

/// The recording of a disk, from [`VmDisk::record`](crate::VmDisk::record). Its file has the format of Linux's
/// dm-log-writes, and is complete only after [`Recording::stop`].
#[derive(Debug)]
#[must_use = "the recording ends when this is dropped"]
pub struct Recording {
    file: FileRecording,
    vm: Vm,
    disk: String,
}

impl Recording {
    pub(super) async fn begin(vm: &Vm, disk: &str, path: &Path, limit_mib: u32) -> Result<Self> {
        let file = vm
            .engine()
            .record_here(&vm.id(), disk, path, limit_mib)
            .await
            .map_err(|e| vm.mine(e))?;
        Ok(Self { file, vm: vm.clone(), disk: disk.to_owned() })
    }

    /// Adds a mark: one line of at most 479 bytes.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] for another text; [`ErrorKind::NotRunning`].
    pub async fn mark(&self, text: impl Into<String>) -> Result<()> {
        self.vm.place_mark(&self.disk, text.into()).await
    }

    /// Completes the file, and returns its number of entries.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] if the recording has outgrown its limit; [`ErrorKind::NotRunning`]; [`ErrorKind::Io`].
    pub async fn stop(self) -> Result<u64> {
        self.vm.end_recording(&self.disk).await?;
        self.file.ended().await.map_err(|e| self.vm.mine(e))
    }
}

impl Vm {
    pub(crate) async fn place_mark(&self, disk: &str, text: String) -> Result<()> {
        if text.len() > MARK_BYTES_MAX || text.contains(['\n', '\0']) || text == END_MARK {
            let message = format!("{:?} cannot be a mark", &text[..text.floor_char_boundary(40)]);
            let hint = format!("give one line of at most {MARK_BYTES_MAX} bytes");
            return Err(self.mine(Error::refused(message, hint)));
        }
        self.act(MemberAction::Mark { disk: disk.to_owned(), text }).await
    }

    pub(crate) async fn end_recording(&self, disk: &str) -> Result<()> {
        self.act(MemberAction::Mark { disk: disk.to_owned(), text: END_MARK.to_owned() }).await
    }
}
