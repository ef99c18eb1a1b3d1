//! The destinations of a command's output: it is discarded, collected in memory, or streamed to a reader.
//!
//! The guest decides how much it writes, so each destination bounds the memory that it uses.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::base::error::{Error, ErrorKind};

const TAIL_BYTES: usize = 16 * 1024;

/// Streamed output that is waiting for room in its reader's queue.
pub(super) struct HeldOutput {
    pub reader: mpsc::Sender<Bytes>,
    pub bytes: Bytes,
}

/// The destination of an output stream.
pub(super) enum Sink {
    Discard,
    /// Keeps all output, up to `limit` bytes.
    Collect {
        bytes: Vec<u8>,
        limit: u64,
    },
    /// Keeps the last output, at least `TAIL_BYTES` if there is that much.
    Tail(Vec<u8>),
    /// Passes the output to a reader. If that reader may pause, the command needs an SSH connection of its own.
    Stream(mpsc::Sender<Bytes>),
}

impl Sink {
    /// Adds output. Returns the limit, in bytes, if the output exceeds it.
    ///
    /// This never waits. Output for a stream is left in `held`, and the caller must deliver it before it adds more. The
    /// caller can then wait for a paused reader and for other events at the same time.
    pub(super) fn put(&mut self, held: &mut Option<HeldOutput>, data: Bytes) -> Option<u64> {
        match self {
            Sink::Discard => None,
            Sink::Collect { bytes, limit } => {
                if bytes.len() as u64 + data.len() as u64 > *limit {
                    return Some(*limit);
                }
                bytes.extend_from_slice(&data);
                None
            }
            Sink::Tail(bytes) => {
                bytes.extend_from_slice(&data);
                // Trimming moves the whole tail, so wait until there is twice as much instead of trimming for each
                // packet.
                if bytes.len() > 2 * TAIL_BYTES {
                    bytes.drain(..bytes.len() - TAIL_BYTES);
                }
                None
            }
            Sink::Stream(reader) => {
                if !data.is_empty() {
                    *held = Some(HeldOutput { reader: reader.clone(), bytes: data });
                }
                None
            }
        }
    }

    /// Adds the last output of a command that has exited, and waits for a stream's reader. Output that exceeds the
    /// limit is simply dropped, since there is no command left to stop.
    pub(super) async fn put_last(&mut self, data: Bytes) {
        let mut held = None;
        self.put(&mut held, data);
        if let Some(HeldOutput { reader, bytes }) = held {
            // If the reader was dropped, the output is dropped too.
            drop(reader.send(bytes).await);
        }
    }

    /// Returns the output that was kept in memory.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        match self {
            Sink::Collect { bytes, .. } | Sink::Tail(bytes) => bytes,
            Sink::Discard | Sink::Stream(_) => Vec::new(),
        }
    }
}

pub(super) fn too_much_output(label: &str, stream: &str, limit: u64) -> Error {
    let text = format!("`{label}` wrote more than {limit} bytes to {stream}");
    Error::new(ErrorKind::CommandFailed, text).hint(
        "raise output_limit_bytes, discard the stream, or spawn() the command and read its output while it runs",
    )
}
