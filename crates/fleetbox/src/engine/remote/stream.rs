//! Owns the parts of one stream of the multiplexer, and the bounds on their memory. `base::codec` defines their framing.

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

/// The most that a stream has in flight, so that a stalled one holds up no other.
pub(super) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The same for all streams together.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 512 << 20;
pub(super) const FRAME_BYTES: u32 = 256 << 10;
pub(super) const STREAMS_MAX: u32 = 4096;
pub(super) const MESSAGE: u8 = b'M';
const DATA: u8 = b'D';
/// The bytes of all requests that a server is still receiving.
static RECEIVE_BUDGET: Semaphore = Semaphore::const_new(8 * PART_BYTES_MAX);

pub(super) enum StreamPart {
    Message(Bytes),
    Data(Bytes),
}

/// What a server says on a stream.
#[derive(Serialize, Deserialize)]
pub(super) enum ServerMessage {
    /// An event for the listener at that position.
    Event(usize, Progress),
    /// A line of a holder, with the kind of the socket that came with it. The socket's data follows.
    Line(Value, Option<SocketKind>),
    /// The socket has failed.
    Reset,
    Failed(Error),
}

pub(super) struct StreamReader {
    /// A caller sends its request without waiting for this.
    response: Option<ResponseFuture>,
    body: Option<RecvStream>,
    buffer: BytesMut,
    is_server: bool,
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

    /// The next part, or `None` at the stream's end. Safe to cancel.
    pub(super) async fn next(&mut self) -> Result<Option<StreamPart>> {
        match self.part().await? {
            None => Ok(None),
            Some((MESSAGE, part)) => Ok(Some(StreamPart::Message(part))),
            Some((DATA, part)) => Ok(Some(StreamPart::Data(part))),
            Some(_) => Err(garbled("unknown frame type")),
        }
    }

    /// The same for a part of any kind.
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
                    let part =
                        self.buffer.split_to(HEAD_BYTES + length).freeze().slice(HEAD_BYTES..);
                    self.budget_permit = None;
                    return Ok(Some((kind, part)));
                }
                if self.is_server && self.budget_permit.is_none() {
                    self.budget_permit = RECEIVE_BUDGET.acquire_many(length as u32).await.ok();
                }
            }
            let Some(bytes) = body.data().await.transpose().map_err(broken)? else {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(garbled("a frame is truncated"))
                };
            };
            body.flow_control().release_capacity(bytes.len()).map_err(broken)?;
            if self.buffer.is_empty() {
                // Most parts are one frame, and need no copy.
                if let Some((head, content)) = bytes.split_first_chunk()
                    && let head = PartHead::decode(*head)?
                    && head.length == content.len()
                {
                    return Ok(Some((head.kind, bytes.slice(HEAD_BYTES..))));
                }
                // A new buffer frees the memory of a large part.
                self.buffer = BytesMut::new();
            }
            self.buffer.extend_from_slice(&bytes);
        }
    }

    /// The next part, which must be a message.
    pub(super) async fn message<T: Serialize + DeserializeOwned>(&mut self) -> Result<T> {
        match self.next().await? {
            Some(StreamPart::Message(text)) => codec::parse_request(&text),
            _ => Err(garbled("a message is missing")),
        }
    }

    /// Returns when the peer has ended the stream.
    pub(super) async fn ended(&mut self) {
        while let Ok(Some(_)) = self.part().await {}
    }
}

pub(super) struct StreamWriter(pub SendStream<Bytes>);

impl StreamWriter {
    pub(super) async fn message(&mut self, message: &impl Serialize) -> Result<()> {
        self.part(MESSAGE, &codec::to_json(message)?).await
    }

    pub(super) async fn data(&mut self, data: &[u8]) -> Result<()> {
        self.part(DATA, data).await
    }

    /// Waits until the peer has room for a byte more, and then queues the whole part. So it is safe to cancel.
    pub(super) async fn part(&mut self, kind: u8, content: &[u8]) -> Result<()> {
        self.0.reserve_capacity(1);
        while self.0.capacity() == 0 {
            let room = poll_fn(|context| self.0.poll_capacity(context)).await;
            room.unwrap_or(Err(h2::Reason::STREAM_CLOSED.into())).map_err(broken)?;
        }
        let mut part = BytesMut::new();
        codec::encode(kind, content, &mut part)?;
        self.0.send_data(part.into(), false).map_err(broken)
    }

    /// Says that nothing more comes.
    pub(super) fn end(&mut self) {
        // An error means that the stream has ended already.
        drop(self.0.send_data(Bytes::new(), true));
    }

    /// Returns when the peer has dropped the stream.
    pub(super) async fn dropped(&mut self) {
        drop(poll_fn(|context| self.0.poll_reset(context)).await);
    }
}

pub(super) fn broken(error: h2::Error) -> Error {
    if error.is_library() && error.is_go_away() {
        return garbled("the stream is corrupt").source(error);
    }
    Error::new(ErrorKind::HostUnreachable, "the stream ended").source(error)
}
