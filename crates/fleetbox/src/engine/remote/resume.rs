//! Owns a byte stream that outlasts its transport. Each side keeps what it has sent until the other has counted it, and
//! sends the rest again over the next transport. A record is its length, the sender's count of records with data, and the
//! data. An empty one is a sign of life.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::Notify;

use super::stream::garbled;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;

const RECORD_BYTES_MAX: usize = 128 << 10;
const KEPT_MAX: usize = 256;
const COUNT_EVERY: u64 = 16;
/// In place of a length: the sender will not come back.
const FAREWELL: u32 = u32::MAX;

/// What a caller says after the greeting.
#[derive(Clone, Copy)]
pub(super) struct SessionHello {
    pub id: u64,
    pub resumes: bool,
    /// How long a transport may be silent, and then how long there may be none.
    pub grace: Duration,
}

impl SessionHello {
    pub(super) fn bytes(self) -> Vec<u8> {
        [self.id, self.resumes.into(), self.grace.as_millis() as u64].map(u64::to_be_bytes).concat()
    }

    pub(super) async fn read(io: &mut (impl AsyncRead + Unpin)) -> Result<Self> {
        let mut bytes = [0; 24];
        timely(Duration::from_secs(30), io.read_exact(&mut bytes)).await?;
        let mut words = &bytes[..];
        let (id, resumes, grace_ms) = (words.get_u64(), words.get_u64() != 0, words.get_u64());
        Ok(Self { id, resumes, grace: Duration::from_millis(grace_ms.clamp(1000, 86_400_000)) })
    }
}

pub(super) struct Resumable {
    own: DuplexStream,
    /// How many records the peer has counted, and those after them.
    sent: Mutex<(u64, VecDeque<Bytes>)>,
    received: AtomicU64,
    undelivered: Bytes,
}

impl Resumable {
    /// Also returns the stream.
    pub(super) fn new() -> (Self, DuplexStream) {
        let (own, stream) = tokio::io::duplex(2 * RECORD_BYTES_MAX);
        (Self { own, sent: <_>::default(), received: 0.into(), undelivered: Bytes::new() }, stream)
    }

    /// Carries the stream until one side ends it. After [`ErrorKind::HostUnreachable`], or if this is cancelled, another
    /// transport may go on. `resumed` is called once the peer is known to do so.
    pub(super) async fn carry(
        &mut self,
        io: impl AsyncRead + AsyncWrite,
        hello: SessionHello,
        resumed: impl FnOnce(),
    ) -> Result<()> {
        let Self { own, sent, received, undelivered } = self;
        let ((input, mut output), (mut from, mut to)) =
            (tokio::io::split(io), tokio::io::split(own));
        let (mut input, news) = (tokio::io::BufReader::new(input), Notify::new());
        let head_of = |length: u32| {
            [&length.to_be_bytes()[..], &received.load(Ordering::Relaxed).to_be_bytes()].concat()
        };
        if hello.resumes {
            timely(hello.grace, output.write_all(&head_of(0))).await?;
            if head(&mut input, hello.grace, sent, &news).await? != 0 {
                return Ok(());
            }
        }
        resumed();
        let mut due = unpoisoned(sent).1.clone();
        let send = async {
            let mut piece = BytesMut::new();
            loop {
                while let Some(data) = due.pop_front() {
                    let mut record = Buf::chain(Bytes::from(head_of(data.len() as u32)), data);
                    output.write_all_buf(&mut record).await.map_err(lost)?;
                }
                let has_room = unpoisoned(sent).1.len() < KEPT_MAX;
                piece.reserve(RECORD_BYTES_MAX);
                let mut room = (&mut piece).limit(RECORD_BYTES_MAX);
                let count = tokio::select! {
                    read = from.read_buf(&mut room), if has_room => read.ok().filter(|count| *count > 0),
                    _ = tokio::time::timeout(hello.grace / 4, news.notified()) => Some(0),
                };
                let Some(count) = count else {
                    return output.write_all(&head_of(FAREWELL)).await.or(Ok(()));
                };
                let data = piece.split().freeze();
                unpoisoned(sent).1.extend((count > 0).then(|| data.clone()));
                due.push_back(data);
            }
        };
        let receive = async {
            loop {
                // `send` tells the peer that the stream is gone.
                drop(to.write_all_buf(undelivered).await);
                let length = match head(&mut input, hello.grace, sent, &news).await? {
                    FAREWELL => return Ok(()),
                    0 => continue,
                    length => length as usize,
                };
                let mut data = Vec::with_capacity(length).limit(length);
                while data.has_remaining_mut() {
                    if timely(hello.grace, input.read_buf(&mut data)).await? == 0 {
                        return Err(lost(std::io::ErrorKind::UnexpectedEof.into()));
                    }
                }
                *undelivered = data.into_inner().into();
                if (received.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(COUNT_EVERY) {
                    news.notify_one();
                }
            }
        };
        tokio::select! {
            biased;
            ended = receive => ended,
            ended = send => ended,
        }
    }
}

/// What a side says that does not know the stream.
pub(super) fn farewell() -> Vec<u8> {
    [&FAREWELL.to_be_bytes()[..], &[0; 8]].concat()
}

/// Returns the length of the next record, and forgets what the peer has counted.
async fn head(
    input: &mut (impl AsyncRead + Unpin),
    limit: Duration,
    sent: &Mutex<(u64, VecDeque<Bytes>)>,
    news: &Notify,
) -> Result<u32> {
    let (length, count) =
        timely(limit, async { Ok((input.read_u32().await?, input.read_u64().await?)) }).await?;
    if length == FAREWELL {
        return Ok(length);
    }
    let (counted, kept) = &mut *unpoisoned(sent);
    let more = count
        .checked_sub(*counted)
        .filter(|more| *more <= kept.len() as u64 && length as usize <= RECORD_BYTES_MAX);
    let more = more.ok_or_else(|| garbled("the stream is corrupt"))?;
    if more > 0 && kept.len() >= KEPT_MAX {
        news.notify_one();
    }
    kept.drain(..more as usize);
    *counted = count;
    Ok(length)
}

async fn timely<T>(limit: Duration, work: impl Future<Output = std::io::Result<T>>) -> Result<T> {
    let done = tokio::time::timeout(limit, work).await;
    done.map_err(|_| {
        Error::new(ErrorKind::HostUnreachable, format!("the stream was silent for {limit:?}"))
    })?
    .map_err(lost)
}

fn lost(_: std::io::Error) -> Error {
    Error::new(ErrorKind::HostUnreachable, "the stream ended")
}
