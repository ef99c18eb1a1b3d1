//! Owns the parts of one stream of the multiplexer, and the bounds on their memory. A part is a byte for its kind, four
//! for its length, and then JSON or data.

use std::future::poll_fn;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Progress;
use crate::base::untrusted::console::harmless;
use crate::control::message::SocketKind;

/// The most that a stream has in flight, so that a stalled one holds up no other.
pub(super) const WINDOW_BYTES: u32 = 2 << 20;
/// The same for all streams together.
pub(super) const WINDOWS_BYTES: u32 = 512 << 20;
pub(super) const FRAME_BYTES: u32 = 256 << 10;
pub(super) const STREAMS_MAX: u32 = 4096;
pub(super) const PART_BYTES_MAX: usize = 16 << 20;
const HEAD_BYTES: usize = 5;
pub(super) const MESSAGE: u8 = b'M';
const DATA: u8 = b'D';
/// The bytes of all requests that a server is still receiving.
static RECEIVING: Semaphore = Semaphore::const_new(8 * PART_BYTES_MAX);

pub(super) enum StreamPart {
    Message(Bytes),
    Data(Bytes),
}

/// What a server says on a stream.
#[derive(Serialize, Deserialize)]
pub(super) enum ServerWord {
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
    room: Option<SemaphorePermit<'static>>,
}

impl StreamReader {
    pub(super) fn of_request(body: RecvStream) -> Self {
        Self {
            response: None,
            body: Some(body),
            buffer: BytesMut::new(),
            is_server: true,
            room: None,
        }
    }

    pub(super) fn of_response(response: ResponseFuture) -> Self {
        Self {
            response: Some(response),
            body: None,
            buffer: BytesMut::new(),
            is_server: false,
            room: None,
        }
    }

    /// The next part, or `None` at the stream's end. Safe to cancel.
    pub(super) async fn next(&mut self) -> Result<Option<StreamPart>> {
        match self.part().await? {
            None => Ok(None),
            Some((MESSAGE, part)) => Ok(Some(StreamPart::Message(part))),
            Some((DATA, part)) => Ok(Some(StreamPart::Data(part))),
            Some(_) => Err(garbled("a frame is of an unknown kind")),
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
            if let Some(mut head) = self.buffer.get(..HEAD_BYTES) {
                let (kind, length) = (head.get_u8(), head.get_u32());
                check_length(length as usize)?;
                if self.buffer.len() >= HEAD_BYTES + length as usize {
                    let part = self
                        .buffer
                        .split_to(HEAD_BYTES + length as usize)
                        .freeze()
                        .slice(HEAD_BYTES..);
                    self.room = None;
                    return Ok(Some((kind, part)));
                }
                if self.is_server && self.room.is_none() {
                    self.room = RECEIVING.acquire_many(length).await.ok();
                }
            }
            let Some(bytes) = body.data().await.transpose().map_err(broken)? else {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(garbled("a frame is cut short"))
                };
            };
            body.flow_control().release_capacity(bytes.len()).map_err(broken)?;
            if self.buffer.is_empty() {
                // Most parts are one frame, and need no copy.
                if let Some((head, content)) = bytes.split_at_checked(HEAD_BYTES)
                    && head[1..] == (content.len() as u32).to_be_bytes()
                {
                    return Ok(Some((head[0], bytes.slice(HEAD_BYTES..))));
                }
                // A new buffer frees the memory of a large part.

                self.buffer = BytesMut::new();
            }
            self.buffer.extend_from_slice(&bytes);
        }
    }

    /// The next part, which must be a message.
    pub(super) async fn message<T: DeserializeOwned>(&mut self) -> Result<T> {
        match self.next().await? {
            Some(StreamPart::Message(text)) => parse(&text),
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
        self.part(MESSAGE, &serde_json::to_vec(message).map_err(std::io::Error::from)?).await
    }

    pub(super) async fn data(&mut self, data: &[u8]) -> Result<()> {
        self.part(DATA, data).await
    }

    /// Waits until the peer has room for a byte more, and then queues the whole part. So it is safe to cancel.
    pub(super) async fn part(&mut self, kind: u8, content: &[u8]) -> Result<()> {
        check_length(content.len())?;
        self.0.reserve_capacity(1);
        while self.0.capacity() == 0 {
            let room = poll_fn(|context| self.0.poll_capacity(context)).await;
            room.unwrap_or(Err(h2::Reason::STREAM_CLOSED.into())).map_err(broken)?;
        }
        let part = [&[kind][..], &(content.len() as u32).to_be_bytes(), content].concat();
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

fn check_length(length: usize) -> Result<()> {
    if length <= PART_BYTES_MAX {
        return Ok(());
    }
    Err(garbled(format!("a frame has {length} bytes, but the maximum is {PART_BYTES_MAX}")))
}

pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T> {
    // The error may quote all of the text.
    serde_json::from_slice(text).map_err(|e| {
        garbled("cannot understand a message").because(&format!("{:.300}", e.to_string()))
    })
}

pub(super) fn garbled(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::ProtocolMismatch, message).hint(
        "use the same build of fleetbox on both sides, and let nothing else write to the stream",
    )
}

pub(super) fn broken(error: h2::Error) -> Error {
    if error.is_library() && error.is_go_away() {
        return garbled("the stream is corrupt").source(error);
    }
    Error::new(ErrorKind::HostUnreachable, "the stream ended").source(error)
}

/// The texts of an engine's answer may reach a terminal. Those that are only sent back stay as they are.
pub(super) fn parse_untrusted<T: DeserializeOwned>(text: &[u8]) -> Result<T> {
    let mut value = parse(text)?;
    defuse(&mut value);
    serde_json::from_value(value).map_err(|e| {
        garbled("cannot understand an answer").because(&format!("{:.300}", e.to_string()))
    })
}

fn defuse(value: &mut Value) {
    match value {
        Value::String(text) => *text = harmless(text.as_bytes()),
        Value::Array(all) => all.iter_mut().for_each(defuse),
        Value::Object(all) => all
            .iter_mut()
            .filter(|(key, _)| !["user_data", "ca_certificates", "bytes"].contains(&key.as_str()))
            .for_each(|(_, value)| defuse(value)),
        _ => {}
    }
}
