//! Owns what happens to a command's output. It must not keep more than its limits allow.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::base::error::{Error, ErrorKind};

const TAIL_BYTES: usize = 16 * 1024;

/// Output that its reader has no room for yet, and the sender to that reader.
pub(super) type HeldOutput = Option<(mpsc::Sender<Bytes>, Bytes)>;

/// The destination of an output stream.
pub(super) enum Sink {
    Discard,
    Collect {
        bytes: Vec<u8>,
        limit: u64,
    },
    /// Keeps the last output, at least `TAIL_BYTES` if there is that much.
    Tail(Vec<u8>),
    /// Passes the output to a reader that may pause. This needs a connection of its own.
    Stream(mpsc::Sender<Bytes>),
}

impl Sink {
    /// Takes output. Returns the limit if it was exceeded.
    pub(super) fn put(&mut self, held: &mut HeldOutput, data: Bytes) -> Option<u64> {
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
                if bytes.len() > 2 * TAIL_BYTES {
                    bytes.drain(..bytes.len() - TAIL_BYTES);
                }
                None
            }
            Sink::Stream(reader) => {
                if !data.is_empty() {
                    *held = Some((reader.clone(), data));
                }
                None
            }
        }
    }

    /// Takes the last output of a command that has ended. Nothing is left to stop, so a limit only drops it.
    pub(super) async fn put_last(&mut self, data: Bytes) {
        let mut held = None;
        self.put(&mut held, data);
        if let Some((reader, piece)) = held {
            // If the reader was dropped, the output is dropped too.
            drop(reader.send(piece).await);
        }
    }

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
