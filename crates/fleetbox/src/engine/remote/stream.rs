//! Reads and writes one HTTP/2 stream between a caller and a remote engine, within fixed memory limits.
//!
//! HTTP/2 does not preserve message boundaries, so a stream's bytes are divided into *parts*, each with a kind and a
//! length (see `base::codec`). A part is usually a JSON *message* or raw *data*. Command streams use the kinds of
//! `ssh::kept`.

use std::future::poll_fn;

use bytes::{Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::base::codec::{self, HEAD_BYTES, PART_BYTES_MAX, PartHead, garbled};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Progress;
use crate::control::message::SocketKind;

/// The most that one stream may have in flight, so that a stalled stream cannot hold up the others.
pub(super) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The most that all streams together may have in flight.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 512 << 20;
pub(super) const FRAME_BYTES: u32 = 256 << 10;
pub(super) const STREAMS_MAX: u32 = 4096;

// The kinds of parts.
pub(super) const MESSAGE: u8 = b'M';
const DATA: u8 = b'D';

/// Limits the total size, in bytes, of the incomplete parts that a server buffers. Without it, each of thousands of
/// streams could make the server buffer a part of the maximum size.
static RECEIVE_BUDGET: Semaphore = Semaphore::const_new(8 * PART_BYTES_MAX);

pub(super) enum StreamPart {
    Message(Bytes),
    Data(Bytes),
}

/// A message from the server.
#[derive(Serialize, Deserialize)]
pub(super) enum ServerMessage {
    /// A progress event, and the index of the VM that it belongs to.
    Event(usize, Progress),
    /// One JSON line from a holder (see `relay`). If a socket came with it, the rest of the stream is that socket's
    /// data.
    Line(Value, Option<SocketKind>),
    /// The socket that this stream carries has failed (see `pump`).
    Reset,
    /// The request has failed.
    Failed(Error),
}

/// The receiving half of a stream.
pub(super) struct StreamReader {
    /// On the caller's side, the response whose headers have not arrived yet. The first read waits for them, so that
    /// the caller can send its request without an extra round trip.
    response: Option<ResponseFuture>,
    body: Option<RecvStream>,
    /// Bytes that were received, but not yet returned as a part.
    buffer: BytesMut,
    is_server: bool,
    /// The share of [`RECEIVE_BUDGET`] for the part that is being buffered.
    budget_permit: Option<SemaphorePermit<'static>>,
}

impl StreamReader {
    pub(super) fn for_request(body: RecvStream) -> Self {
        Self {
            response: None,
            body: Some(body),
            buffer: BytesMut::new(),
            is_server: true,
            budget_permit: None,
        }
    }

    pub(super) fn for_response(response: ResponseFuture) -> Self {
        Self {
            response: Some(response),
            body: None,
            buffer: BytesMut::new(),
            is_server: false,
            budget_permit: None,
        }
    }

    /// The next message or data, or `None` at the end of the stream. Safe to cancel.
    pub(super) async fn next(&mut self) -> Result<Option<StreamPart>> {
        match self.part().await? {
            None => Ok(None),
            Some((MESSAGE, part)) => Ok(Some(StreamPart::Message(part))),
            Some((DATA, part)) => Ok(Some(StreamPart::Data(part))),
            Some(_) => Err(garbled("unknown frame type")),
        }
    }

    /// The kind and content of the next part, or `None` at the end of the stream.
    ///
    /// This is safe to cancel, because everything that was received so far is kept in `self`.
    pub(super) async fn part(&mut self) -> Result<Option<(u8, Bytes)>> {
        if let Some(response) = &mut self.response {
            self.body = Some(response.await.map_err(broken)?.into_body());
            self.response = None;
        }
        let Some(body) = &mut self.body else { return Ok(None) };

        loop {
            if let Some(head) = self.buffer.first_chunk() {
                let PartHead { kind, length } = PartHead::decode(*head)?;
                if self.buffer.len() >= HEAD_BYTES + length {
                    let part = self.buffer.split_to(HEAD_BYTES + length).freeze();
                    self.budget_permit = None;
                    return Ok(Some((kind, part.slice(HEAD_BYTES..))));
                }
                // The part is incomplete. Reserve memory for all of it before reading more. Only the server needs a
                // budget, because only the caller can open streams, and so decides how many there are.
                if self.is_server && self.budget_permit.is_none() {
                    self.budget_permit = RECEIVE_BUDGET.acquire_many(length as u32).await.ok();
                }
            }

            let Some(frame) = body.data().await.transpose().map_err(broken)? else {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(garbled("a frame is truncated"));
            };
            // A part may be larger than the stream's window, so the window must reopen before the part is complete.
            body.flow_control().release_capacity(frame.len()).map_err(broken)?;

            if self.buffer.is_empty() {
                // Most parts fill exactly one HTTP/2 frame, and can be returned without a copy.
                if let Some((head, content)) = frame.split_first_chunk()
                    && let head = PartHead::decode(*head)?
                    && head.length == content.len()
                {
                    return Ok(Some((head.kind, frame.slice(HEAD_BYTES..))));
                }
                // The empty buffer may still hold the allocation of an earlier large part. Replacing it frees that.
                self.buffer = BytesMut::new();
            }
            self.buffer.extend_from_slice(&frame);
        }
    }

    /// The next part, which must be a message.
    pub(super) async fn message<T: Serialize + DeserializeOwned>(&mut self) -> Result<T> {
        match self.next().await? {
            Some(StreamPart::Message(text)) => codec::parse_request(&text),
            _ => Err(garbled("a message is missing")),
        }
    }

    /// Discards parts until the stream ends or fails.
    pub(super) async fn ended(&mut self) {
        while let Ok(Some(_)) = self.part().await {}
    }
}

/// The sending half of a stream.
pub(super) struct StreamWriter(pub SendStream<Bytes>);

impl StreamWriter {
    pub(super) async fn message(&mut self, message: &impl Serialize) -> Result<()> {
        self.part(MESSAGE, &codec::to_json(message)?).await
    }

    pub(super) async fn data(&mut self, data: &[u8]) -> Result<()> {
        self.part(DATA, data).await
    }

    /// Sends a part. This is safe to cancel: a part is sent whole or not at all.
    pub(super) async fn part(&mut self, kind: u8, content: &[u8]) -> Result<()> {
        // Wait until the peer has room for one more byte, and then queue the whole part, which h2 buffers as necessary.
        // That gives backpressure without an `await` in the middle of a part.
        self.0.reserve_capacity(1);
        while self.0.capacity() == 0 {
            let capacity = poll_fn(|context| self.0.poll_capacity(context)).await;
            capacity.unwrap_or(Err(h2::Reason::STREAM_CLOSED.into())).map_err(broken)?;
        }

        let mut part = BytesMut::new();
        codec::encode(kind, content, &mut part)?;
        self.0.send_data(part.into(), false).map_err(broken)
    }

    /// Ends this direction of the stream.
    pub(super) fn end(&mut self) {
        // An error means that the stream has ended already.
        drop(self.0.send_data(Bytes::new(), true));
    }

    /// Returns when the peer has dropped the stream.
    pub(super) async fn dropped(&mut self) {
        drop(poll_fn(|context| self.0.poll_reset(context)).await);
    }
}

/// Converts an HTTP/2 error. If h2 itself has closed the connection, the peer sent invalid data. Anything else counts
/// as a lost connection.
pub(super) fn broken(error: h2::Error) -> Error {
    if error.is_library() && error.is_go_away() {
        return garbled("the stream is corrupt").source(error);
    }
    Error::new(ErrorKind::HostUnreachable, "the stream ended").source(error)
}
