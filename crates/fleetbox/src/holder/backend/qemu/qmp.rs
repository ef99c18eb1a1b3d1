//! A client for the QEMU Machine Protocol (QMP, see qemu-qmp-ref(7)), which exchanges JSON lines over a socket.
//!
//! Each command carries an ID that QEMU repeats in its reply, and events can arrive at any time in between. So one
//! background task reads all messages, hands each reply to the caller that waits for it, and broadcasts the events. The
//! meaning of the commands is up to the callers.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{broadcast, oneshot};

use crate::base::erased::task;
use crate::base::mutex::unpoisoned;
use crate::holder::backend::vmm::{VmEvent, VmEvents};
use crate::sys;

/// How long QEMU may take to reply to a command. Its main loop replies at once unless it hangs.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Far above any real message. The limit keeps QEMU, or an attacker in it, from filling this process's memory.
const LINE_BYTES_MAX: u64 = 256 << 10;

/// The capacity of the event channel. Far fewer events arrive between two reads by a subscriber.
const EVENTS_KEPT: usize = 256;

type SharedReplies = Arc<Mutex<PendingReplies>>;

/// An asynchronous event from QEMU.
#[derive(Debug, Clone)]
pub(super) struct QmpEvent {
    pub name: String,
    pub data: Value,
    /// When the event was read.
    pub received_at: Instant,
}

/// The commands that are waiting for a reply.
#[derive(Default)]
struct PendingReplies {
    next_id: u64,
    by_id: HashMap<u64, oneshot::Sender<io::Result<Value>>>,
    /// Whether the connection has ended, so that no more replies can come.
    closed: bool,
}

pub(super) struct Qmp {
    writer: tokio::sync::Mutex<OwnedWriteHalf>,
    replies: SharedReplies,
    /// This sender is weak so that the channel closes when the reading task ends, which wakes all subscribers.
    events: broadcast::WeakSender<QmpEvent>,
}

impl Qmp {
    /// Reads QEMU's greeting, and ends the capability negotiation so that commands are accepted. Shutdowns and resets
    /// are reported to `vm_events`.
    pub(super) async fn connect(stream: UnixStream, vm_events: VmEvents) -> io::Result<Self> {
        let (reader, writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        if read_line(&mut reader, &mut String::new()).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let replies = SharedReplies::default();
        let (event_sender, _) = broadcast::channel(EVENTS_KEPT);
        let events = event_sender.downgrade();
        task::spawn(read_messages(reader, replies.clone(), vm_events, event_sender));

        let qmp = Self { writer: tokio::sync::Mutex::new(writer), replies, events };
        qmp.execute("qmp_capabilities").await?;
        Ok(qmp)
    }

    /// Runs a command without arguments, and waits until it has succeeded.
    pub(super) async fn execute(&self, command: &str) -> io::Result<()> {
        self.execute_with(command, &json!({})).await
    }

    /// Runs a command, and waits until it has succeeded.
    pub(super) async fn execute_with(&self, command: &str, arguments: &Value) -> io::Result<()> {
        self.ask(command, arguments).await.map(drop)
    }

    /// Runs a command such as `getfd`, and passes QEMU a copy of `fd` along with it.
    pub(super) async fn pass(
        &self,
        command: &str,
        arguments: &Value,
        fd: BorrowedFd<'_>,
    ) -> io::Result<()> {
        self.request(command, arguments, Some(fd)).await.map(drop)
    }

    /// Subscribes to QEMU's events from now on. The channel closes when the connection ends.
    pub(super) fn events(&self) -> broadcast::Receiver<QmpEvent> {
        match self.events.upgrade() {
            Some(events) => events.subscribe(),
            // The connection has already ended, so return a channel without a sender.
            None => broadcast::channel(1).1,
        }
    }

    /// Runs a command, and returns its result.
    pub(super) async fn ask(&self, command: &str, arguments: &Value) -> io::Result<Value> {
        self.request(command, arguments, None).await
    }

    async fn request(
        &self,
        command: &str,
        arguments: &Value,
        fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Value> {
        // Register before sending, so that the reading task cannot see the reply first.
        let (reply_sender, reply_receiver) = oneshot::channel();
        let id = {
            let mut pending = unpoisoned(&self.replies);
            if pending.closed {
                return Err(io::ErrorKind::NotConnected.into());
            }
            pending.next_id += 1;
            let id = pending.next_id;
            pending.by_id.insert(id, reply_sender);
            id
        };

        let mut line = json!({ "execute": command, "arguments": arguments, "id": id }).to_string();
        line.push('\n');
        {
            // The descriptor travels with the first bytes of the line. The lock keeps other commands from getting in
            // between those bytes and the rest.
            let mut writer = self.writer.lock().await;
            let sent_bytes = match fd {
                Some(fd) => send_with_fd(&writer, line.as_bytes(), fd).await?,
                None => 0,
            };
            writer.write_all(&line.as_bytes()[sent_bytes..]).await?;
        }

        let reply = tokio::time::timeout(REPLY_TIMEOUT, reply_receiver).await;
        // After a timeout the entry is still there. Without it, a late reply is ignored.
        unpoisoned(&self.replies).by_id.remove(&id);
        match reply {
            Ok(Ok(result)) => result,
            // The reading task has dropped the sender, because the connection ended.
            Ok(Err(_)) => Err(io::ErrorKind::NotConnected.into()),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Sends `fd` together with at least the first byte of the line. Returns how many bytes were sent.
async fn send_with_fd(
    writer: &OwnedWriteHalf,
    line: &[u8],
    fd: BorrowedFd<'_>,
) -> io::Result<usize> {
    let socket: &UnixStream = writer.as_ref();
    loop {
        socket.writable().await?;
        let send = || sys::fd::send(socket.as_fd(), line, Some(fd));
        match socket.try_io(Interest::WRITABLE, send) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            sent => return sent,
        }
    }
}

/// Reads a line and returns its length, which is 0 at the end of the connection. An overlong line is an error.
async fn read_line(
    reader: &mut (impl tokio::io::AsyncBufRead + Unpin),
    line: &mut String,
) -> io::Result<usize> {
    let length = reader.take(LINE_BYTES_MAX).read_line(line).await?;
    if length as u64 == LINE_BYTES_MAX && !line.ends_with('\n') {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message from QEMU is too long"));
    }
    Ok(length)
}

/// Reads and dispatches messages until the connection ends, and then fails all pending commands.
async fn read_messages(
    mut reader: impl tokio::io::AsyncBufRead + Unpin,
    replies: SharedReplies,
    vm_events: VmEvents,
    events: broadcast::Sender<QmpEvent>,
) {
    let mut line = String::new();
    loop {
        match read_line(&mut reader, &mut line).await {
            Ok(0) => break,
            Ok(_) => {}
            Err(e) => {
                log::warn!("stopped reading QEMU's messages: {e}");
                break;
            }
        }
        match serde_json::from_str::<Value>(&line) {
            Ok(message) => dispatch(message, &replies, &vm_events, &events),
            Err(e) => log::warn!("a line from QEMU is not JSON: {e}"),
        }
        line.clear();
    }
    let mut pending = unpoisoned(&replies);
    pending.closed = true;
    // Dropping the senders wakes all callers that wait.
    pending.by_id.clear();
}

/// Delivers one message, which is either an event or the reply to a command.
fn dispatch(
    mut message: Value,
    replies: &SharedReplies,
    vm_events: &VmEvents,
    events: &broadcast::Sender<QmpEvent>,
) {
    if let Some(name) = message["event"].as_str() {
        log::debug!("QEMU event {name}");
        let vm_event = match name {
            // QEMU also sends this event when the host ends it, as with SIGTERM. `guest` is false then.
            "SHUTDOWN" if message["data"]["guest"] == true => Some(VmEvent::GuestShutdown),
            "RESET" => Some(VmEvent::Reset),
            _ => None,
        };
        if let Some(vm_event) = vm_event {
            // This fails once the VM is gone.
            drop(vm_events.send(vm_event));
        }

        let name = name.to_owned();
        let event = QmpEvent { name, data: message["data"].take(), received_at: Instant::now() };
        // This fails if nobody has subscribed, which is the usual case.
        drop(events.send(event));
        return;
    }

    let Some(id) = message["id"].as_u64() else { return };
    let Some(reply_sender) = unpoisoned(replies).by_id.remove(&id) else { return };
    let error = &message["error"];
    let result = match error["desc"].as_str() {
        Some(description) => Err(io::Error::new(error_kind(&error["class"]), description)),
        None => Ok(message["return"].take()),
    };
    // The caller may have stopped waiting.
    drop(reply_sender.send(result));
}

/// Maps a QMP error class to an error kind. The other classes carry no useful meaning (QEMU's `qapi/error.json`).
fn error_kind(class: &Value) -> io::ErrorKind {
    match class.as_str() {
        Some("CommandNotFound") => io::ErrorKind::Unsupported,
        Some("DeviceNotFound") => io::ErrorKind::NotFound,
        _ => io::ErrorKind::Other,
    }
}

/// Fuzzes the client with a VMM that sends arbitrary bytes after the handshake, and then hangs up.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let (ours, mut theirs) = UnixStream::pair().expect("sockets");
        let greeting = b"{\"QMP\": {}}\r\n{\"return\": {}, \"id\": 1}\r\n";
        let input = [greeting, &data[..data.len().min(1 << 16)]].concat();
        let (sender, _shutdown) = tokio::sync::mpsc::unbounded_channel();
        let (written, qmp) = tokio::join!(
            async {
                let written = theirs.write_all(&input).await;
                theirs.shutdown().await.and(written)
            },
            Qmp::connect(ours, sender)
        );
        drop(written);
        if let Ok(qmp) = qmp {
            // The VMM is gone, so this must fail without waiting.
            let answer = tokio::time::timeout(REPLY_TIMEOUT / 2, qmp.execute("stop")).await;
            drop(answer.expect("an answer or an error"));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::super::migration;
    use super::*;
    use tokio::sync::mpsc;

    async fn talk(
        script: &'static [(&'static str, &'static str)],
    ) -> (Qmp, mpsc::UnboundedReceiver<VmEvent>) {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        tokio::spawn(async move {
            theirs.write_all(b"{\"QMP\": {}}\r\n").await.unwrap();
            let mut buffer = [0; 1024];
            for (expected, answer) in script {
                let n = theirs.read(&mut buffer).await.unwrap();
                let text = std::str::from_utf8(&buffer[..n]).unwrap();
                assert!(text.contains(expected), "{text}");
                theirs.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        let (sender, events) = mpsc::unbounded_channel();
        (Qmp::connect(ours, sender).await.unwrap(), events)
    }

    #[tokio::test]
    async fn answers_find_their_command_past_events_and_noise() {
        let (qmp, mut events) = talk(&[
            ("qmp_capabilities", "{\"return\": {}, \"id\": 1}\r\n"),
            (
                "system_powerdown",
                "noise\r\n{\"event\": \"SHUTDOWN\", \"data\": {\"guest\": true}}\r\n{\"return\": {}, \"id\": 2}\r\n",
            ),
        ])
        .await;
        qmp.execute("system_powerdown").await.unwrap();
        assert_eq!(events.recv().await, Some(VmEvent::GuestShutdown));
    }

    #[tokio::test]
    async fn a_refusal_and_a_hang_up_are_errors() {
        let (qmp, _events) = talk(&[
            ("qmp_capabilities", "{\"return\": {}, \"id\": 1}\r\n"),
            ("bad", "{\"error\": {\"class\": \"X\", \"desc\": \"no such thing\"}, \"id\": 2}\r\n"),
            (
                "new",
                "{\"error\": {\"class\": \"CommandNotFound\", \"desc\": \"x\"}, \"id\": 3}\r\n",
            ),
        ])
        .await;
        let refused = qmp.execute("bad").await.unwrap_err();
        assert_eq!(refused.to_string(), "no such thing");
        assert!(!migration::is_unknown_command(&refused));
        assert!(migration::is_unknown_command(&qmp.execute("new").await.unwrap_err()));
        assert!(qmp.execute("anything").await.is_err());
    }
    /// A VMM can close the connection and live on: no caller may wait for its events then.
    #[tokio::test]
    async fn the_end_of_the_connection_ends_the_wait_for_events() {
        let (qmp, _shutdown) = talk(&[(
            "qmp_capabilities",
            "{\"return\": {}, \"id\": 1}\r\n{\"event\": \"STOP\"}\r\n",
        )])
        .await;
        let mut events = qmp.events();
        let ended = async {
            while !matches!(events.recv().await, Err(broadcast::error::RecvError::Closed)) {}
            // A caller that begins to wait afterwards must not wait, either.
            qmp.events().recv().await
        };
        let ended = tokio::time::timeout(REPLY_TIMEOUT, ended).await.expect("an end");
        assert_eq!(ended.unwrap_err(), broadcast::error::RecvError::Closed);
    }

    #[tokio::test]
    async fn a_line_without_an_end_ends_the_connection() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let flood = tokio::spawn(async move {
            theirs.write_all(b"{\"QMP\": {}}\r\n").await.unwrap();
            let mut sent = 0;
            while theirs.write_all(&[b'x'; 4096]).await.is_ok() {
                sent += 4096;
            }
            sent
        });
        let (sender, _events) = mpsc::unbounded_channel();
        let Err(error) = Qmp::connect(ours, sender).await else { panic!("it has answered") };
        assert_eq!(error.kind(), io::ErrorKind::NotConnected);
        // Bytes that are already in the socket count, too.
        assert!(flood.await.unwrap() < 8 * LINE_BYTES_MAX);
    }
}
