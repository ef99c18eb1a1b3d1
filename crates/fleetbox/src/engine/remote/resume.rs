//! A byte stream that survives the loss of its transport. Both sides run the same code.
//!
//! The stream is cut into records:
//!
//! ```text
//! length: u32 | acknowledged: u64 | data
//! ```
//!
//! `acknowledged` is the number of data records that the sender has received in full. Records arrive in order, so they
//! need no sequence number. A record without data is a heartbeat: it is sent after a quarter of the grace time, or to
//! acknowledge, and is not counted. The length [`FAREWELL`] ends the stream for good.
//!
//! Each side keeps its data records until they are acknowledged. When a transport closes or stays silent for the grace
//! time:
//!
//! 1. The caller starts a new one, and sends a [`SessionHello`] with the same id. The new `fleetbox serve` relays it to
//!    the process that owns the session (see `stdio`), or says farewell if that has ended.
//! 2. Both sides send a heartbeat, and so learn exactly what the other has received. A partly received record does not
//!    count.
//! 3. Both send their remaining records again.
//!
//! Every byte is therefore delivered once, and no operation needs to be repeatable.
//!
//! A *transport* is the pipe to the other side, such as an ssh process. The *multiplexer* is the HTTP/2 connection that
//! runs on top of this stream.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::Notify;

use crate::base::codec::garbled;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;

const RECORD_BYTES_MAX: usize = 128 << 10;
/// With this many unacknowledged records, the sender waits. This bounds the memory that they take during an outage.
const UNACKNOWLEDGED_MAX: usize = 256;
/// Every record carries an acknowledgement, but a side that only receives sends none. So it sends a heartbeat after
/// this many records, long before the sender would have to wait.
const ACKNOWLEDGE_EVERY: u64 = 16;
/// How long the input is still read after a write has failed.
const LATE_FAREWELL: Duration = Duration::from_secs(1);
const HEARTBEAT: u32 = 0;
const FAREWELL: u32 = u32::MAX;

/// What a caller sends after the first line, in which both sides compare versions. A *session* is one such stream,
/// across all of its transports.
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
        within_limit(Duration::from_secs(30), io.read_exact(&mut bytes)).await?;
        let mut words = &bytes[..];
        let id = words.get_u64();
        let resumes = words.get_u64() != 0;
        let grace_ms = words.get_u64();
        Ok(Self { id, resumes, grace: Duration::from_millis(grace_ms.clamp(1000, 86_400_000)) })
    }
}

pub(super) enum TransportLoss {
    Closed,
    Silent(Duration),
    /// The stream cannot be resumed.
    Corrupt,
}

impl From<TransportLoss> for Error {
    fn from(loss: TransportLoss) -> Self {
        let message = match loss {
            TransportLoss::Closed => "the stream ended".to_owned(),
            TransportLoss::Silent(limit) => format!("the stream was silent for {limit:?}"),
            TransportLoss::Corrupt => return garbled("the stream is corrupt"),
        };
        Self::new(ErrorKind::HostUnreachable, message)
    }
}

pub(super) struct Resumable {
    /// Leads to the multiplexer.
    upper: DuplexStream,
    ledger: RecordLedger,
    /// Data that counts as received, but that the multiplexer has not read yet. It must outlive the transport.
    undelivered: Bytes,
}

/// What the sending and the receiving half share.
#[derive(Default)]
struct RecordLedger {
    sent: Mutex<SentRecords>,
    received: AtomicU64,
    /// Signals that an acknowledgement is due, or that there is room again.
    wake_sender: Notify,
}

#[derive(Default)]
struct SentRecords {
    acknowledged: u64,
    unacknowledged: VecDeque<Bytes>,
}

impl Resumable {
    /// Also returns the multiplexer's end of the stream.
    pub(super) fn new() -> (Self, DuplexStream) {
        let (upper, stream) = tokio::io::duplex(2 * RECORD_BYTES_MAX);
        (Self { upper, ledger: RecordLedger::default(), undelivered: Bytes::new() }, stream)
    }

    /// Carries the stream until one side says farewell. After a loss, or if this is cancelled, another transport may
    /// continue. `resumed` is called once the peer is known to have the session.
    pub(super) async fn carry(
        &mut self,
        transport: impl AsyncRead + AsyncWrite,
        hello: SessionHello,
        resumed: impl FnOnce(),
    ) -> Result<(), TransportLoss> {
        let Self { upper, ledger, undelivered } = self;
        let (input, mut output) = tokio::io::split(transport);
        let mut input = tokio::io::BufReader::new(input);
        // Exchange heartbeats. The peer's one acknowledges what it has received, so only the rest is sent again. A
        // farewell in its place means that the session is gone.
        if hello.resumes {
            within_limit(hello.grace, output.write_all(&ledger.header(HEARTBEAT))).await?;
            if ledger.read_header(&mut input, hello.grace).await? != HEARTBEAT {
                return Ok(());
            }
        }
        resumed();
        let resend = unpoisoned(&ledger.sent).unacknowledged.clone();
        let (from_upper, to_upper) = tokio::io::split(upper);
        let send = async {
            let sent = ledger.send(from_upper, output, resend, hello.grace).await;
            if sent.is_err() {
                // The peer may have exited after a farewell that has not been read yet. Reading it, or the end of the
                // input, cuts this wait short.
                tokio::time::sleep(LATE_FAREWELL).await;
            }
            sent
        };
        tokio::select! {
            // `receive` comes first, so that a farewell wins over a failed write. Otherwise an orderly end would look
            // like a loss.
            biased;
            ended = ledger.receive(input, to_upper, undelivered, hello.grace) => ended,
            ended = send => ended,
        }
    }
}

impl RecordLedger {
    async fn send(
        &self,
        mut upper: impl AsyncRead + Unpin,
        mut output: impl AsyncWrite + Unpin,
        resend: VecDeque<Bytes>,
        grace: Duration,
    ) -> Result<(), TransportLoss> {
        for data in resend {
            self.write_record(&mut output, data).await?;
        }
        let mut buffer = BytesMut::new();
        loop {
            let has_room = unpoisoned(&self.sent).unacknowledged.len() < UNACKNOWLEDGED_MAX;
            buffer.reserve(RECORD_BYTES_MAX);
            let mut room = (&mut buffer).limit(RECORD_BYTES_MAX);
            let has_ended = tokio::select! {
                read = upper.read_buf(&mut room), if has_room => !matches!(read, Ok(1..)),
                // The buffer stays empty, which makes a heartbeat. Several fit into one grace time, so that a late one
                // does not make an idle transport look dead.
                _ = tokio::time::timeout(grace / 4, self.wake_sender.notified()) => false,
            };
            if has_ended {
                drop(output.write_all(&self.header(FAREWELL)).await);
                return Ok(());
            }
            let data = buffer.split().freeze();
            // The record is stored before the write, which may be cancelled. The data has already been taken from the
            // multiplexer, so this is the only copy to send again.
            if !data.is_empty() {
                unpoisoned(&self.sent).unacknowledged.push_back(data.clone());
            }
            self.write_record(&mut output, data).await?;
        }
    }

    async fn receive(
        &self,
        mut input: impl AsyncRead + Unpin,
        mut upper: impl AsyncWrite + Unpin,
        undelivered: &mut Bytes,
        grace: Duration,
    ) -> Result<(), TransportLoss> {
        loop {
            // Delivery comes first, because a lost transport may have left part of a record undelivered. An error is
            // ignored: if the multiplexer is gone, `send` says farewell.
            drop(upper.write_all_buf(undelivered).await);
            let length = match self.read_header(&mut input, grace).await? {
                FAREWELL => return Ok(()),
                HEARTBEAT => continue,
                length => length as usize,
            };
            let mut data = Vec::with_capacity(length).limit(length);
            while data.has_remaining_mut() {
                if within_limit(grace, input.read_buf(&mut data)).await? == 0 {
                    return Err(TransportLoss::Closed);
                }
            }
            *undelivered = data.into_inner().into();
            let received = self.received.fetch_add(1, Ordering::Relaxed) + 1;
            if received.is_multiple_of(ACKNOWLEDGE_EVERY) {
                self.wake_sender.notify_one();
            }
        }
    }

    fn header(&self, length: u32) -> Bytes {
        let received = self.received.load(Ordering::Relaxed);
        [&length.to_be_bytes()[..], &received.to_be_bytes()].concat().into()
    }

    async fn write_record(
        &self,
        output: &mut (impl AsyncWrite + Unpin),
        data: Bytes,
    ) -> Result<(), TransportLoss> {
        let mut record = Buf::chain(self.header(data.len() as u32), data);
        output.write_all_buf(&mut record).await.map_err(|_| TransportLoss::Closed)
    }

    /// Returns the length of the next record, and forgets the records that it acknowledges.
    async fn read_header(
        &self,
        input: &mut (impl AsyncRead + Unpin),
        grace: Duration,
    ) -> Result<u32, TransportLoss> {
        let mut header = [0; 12];
        within_limit(grace, input.read_exact(&mut header)).await?;
        let mut fields = &header[..];
        let length = fields.get_u32();
        let acknowledged = fields.get_u64();
        if length == FAREWELL {
            return Ok(length);
        }
        let mut sent = unpoisoned(&self.sent);
        // The peer cannot take an acknowledgement back, or acknowledge a record that was never sent.
        let newly = acknowledged.checked_sub(sent.acknowledged).ok_or(TransportLoss::Corrupt)?;
        if newly > sent.unacknowledged.len() as u64 || length as usize > RECORD_BYTES_MAX {
            return Err(TransportLoss::Corrupt);
        }
        if newly > 0 && sent.unacknowledged.len() >= UNACKNOWLEDGED_MAX {
            self.wake_sender.notify_one();
        }
        sent.unacknowledged.drain(..newly as usize);
        sent.acknowledged = acknowledged;
        Ok(length)
    }
}

/// The reply to a caller whose session is unknown.
pub(super) fn farewell() -> Bytes {
    RecordLedger::default().header(FAREWELL)
}

async fn within_limit<T>(
    limit: Duration,
    work: impl Future<Output = std::io::Result<T>>,
) -> Result<T, TransportLoss> {
    let done = tokio::time::timeout(limit, work).await.map_err(|_| TransportLoss::Silent(limit))?;
    done.map_err(|_| TransportLoss::Closed)
}
