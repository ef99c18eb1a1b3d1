//! [`Recording`], the handle to a running recording of a durable disk's writes, and the marks that can be added to one.
//!
//! A *mark* is a line of text that the holder inserts between the writes, to show how far a workload had got. Crash
//! tests add marks through the `Vm` methods here. Nothing here reads a recording.
//!
//! A *durable* disk loses its unflushed writes in a power cut. The *holder*, the process that runs the VM, serves that
//! disk and writes the recording.

use std::path::Path;

use super::Vm;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::{Error, Result};
use crate::control::message::MemberAction;
use crate::engine::answer::FileRecording;
use crate::model::crash::{END_MARK, MARK_BYTES_MAX, RecordingNote};

/// How much of an invalid mark its error quotes.
const EXCERPT_BYTES_MAX: usize = 40;

/// A recording of disk writes, started by [`VmDisk::record`](crate::VmDisk::record). The file uses the Linux
/// dm-log-writes format and is incomplete until you call [`Recording::stop`].
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let vm = fleetbox::Vm::builder("db").durable(true).start().await?;
/// let recording = vm.disk("root").record("writes.log", 64).await?;
/// vm.ssh("echo 1 > file && sync file").await?;
/// recording.mark("saved").await?;
/// println!("{} entries", recording.stop().await?);
/// # Ok(())
/// # }
/// ```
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
            .record_to_local_file(&vm.id(), disk, path, limit_mib)
            .await
            .map_err(|e| vm.label_error(e))?;
        Ok(Self { file, vm: vm.clone(), disk: disk.to_owned() })
    }

    /// Adds a mark: one line of at most 479 bytes.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`] if the text is not a valid mark.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    pub async fn mark(&self, text: impl Into<String>) -> Result<()> {
        self.vm.add_recording_mark(&self.disk, text.into()).await
    }

    /// Finishes the file and returns the number of entries.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`] if the recording exceeded its size limit.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::Io`] if the file cannot be written.
    pub async fn stop(self) -> Result<u64> {
        self.vm.end_recording(&self.disk).await?;
        // The holder ends the recording at that mark. Wait for it, and then complete the file.
        self.file.ended().await.map_err(|e| self.vm.label_error(e))
    }
}

impl Vm {
    /// Adds a user's mark to the recording of `disk`. The text that ends a recording is reserved.
    pub(crate) async fn add_recording_mark(&self, disk: &str, text: String) -> Result<()> {
        // The file stores a mark in one sector, after a header and with a NUL at its end.
        if text.len() > MARK_BYTES_MAX || text.contains(['\n', '\0']) || text == END_MARK {
            let excerpt = &text[..text.floor_char_boundary(EXCERPT_BYTES_MAX)];
            let message = format!("{excerpt:?} is not a valid mark");
            let hint = format!("use a single line of at most {MARK_BYTES_MAX} bytes");
            return Err(self.label_error(Error::refused(message, hint)));
        }
        self.act(MemberAction::Mark { disk: disk.to_owned(), text }).await
    }

    /// Adds one of fleetbox's own events, such as the beginning of the workload, encoded as a mark.
    pub(crate) async fn add_recording_note(&self, disk: &str, note: &RecordingNote) -> Result<()> {
        self.act(MemberAction::Mark { disk: disk.to_owned(), text: note.text() }).await
    }

    /// Adds the reserved mark that makes the holder end the recording.
    pub(crate) async fn end_recording(&self, disk: &str) -> Result<()> {
        self.act(MemberAction::Mark { disk: disk.to_owned(), text: END_MARK.to_owned() }).await
    }
}
