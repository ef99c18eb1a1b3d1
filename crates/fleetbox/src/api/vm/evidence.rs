//! Reads the logs and properties of a [`Vm`] that help to investigate a failure.
//!
//! Everything comes from files on the VM's host, through the engine that manages that host. Nothing here contacts the
//! guest, so it also works for a VM that has hung or stopped.

use super::Vm;
use crate::base::error::Result;
use crate::base::untrusted::credentials::without_credentials;
use crate::engine::answer::LogPiece;
use crate::model::request::LogKind;

impl Vm {
    pub(crate) async fn log_length(&self, log: LogKind) -> Result<u64> {
        self.engine().log_length(self.id(), log).await.map_err(|e| self.label_error(e))
    }

    /// Reads up to `max` bytes of a log from `offset`, and advances the offset. If the log is shorter than the offset,
    /// it has been started again, and is read from its beginning.
    pub(crate) async fn log(&self, log: LogKind, offset: &mut u64, max: u64) -> Result<Vec<u8>> {
        let piece = self.engine().log(self.id(), log, *offset, max).await;
        let LogPiece { bytes, end } = piece.map_err(|e| self.label_error(e))?;
        *offset = end;
        Ok(bytes)
    }

    /// Reads the last `bytes_max` bytes of a log, or all of it if it is shorter.
    pub(crate) async fn read_log_tail(&self, log: LogKind, bytes_max: u64) -> Result<Vec<u8>> {
        Ok(self.read_log_end(log, bytes_max).await?.bytes)
    }

    /// Like [`Vm::read_log_tail`], but also returns the offset at which the bytes end.
    pub(super) async fn read_log_end(&self, log: LogKind, bytes_max: u64) -> Result<LogPiece> {
        let mut offset = self.log_length(log).await?.saturating_sub(bytes_max);
        let mut tail = Vec::new();
        // The engine may return less than was requested. The limit also ends the loop for a log that keeps growing.
        loop {
            let remaining_bytes = bytes_max - tail.len() as u64;
            let bytes = self.log(log, &mut offset, remaining_bytes).await?;
            tail.extend_from_slice(&bytes);
            if bytes.is_empty() || tail.len() as u64 >= bytes_max {
                return Ok(LogPiece { bytes: tail, end: offset });
            }
        }
    }

    /// The console's last lines, for an error's detail. If they cannot be read, the text says why.
    pub(crate) async fn console_tail(&self) -> String {
        self.engine().console_tail(self.id()).await.unwrap_or_else(|e| format!("(no console: {e})"))
    }

    /// The properties that the VM was created with, as labels and values for the logs that a failed test leaves.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let record = &self.inner.record;
        vec![
            ("name", record.name.to_string()),
            ("image", without_credentials(&record.spec.image).into_owned()),
            ("digest", record.image_digest.clone()),
            ("backend", record.backend.to_string()),
            ("arch", record.spec.arch.to_string()),
            ("cpus", record.spec.cpus.to_string()),
            ("memory MiB", record.spec.memory_mib.to_string()),
            ("disk GiB", record.spec.disk_gib.to_string()),
            ("address", record.address.to_string()),
        ]
    }
}
