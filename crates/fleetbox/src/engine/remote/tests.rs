//! Tests `serve` and the link against broken peers: malformed requests, interrupted uploads, and programs that are not
//! engines.

use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use h2::client::SendRequest;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinHandle;

use super::blob::{self, BlobId};
use super::link::{self, OpenStream};
use super::stream::{ServerMessage, StreamPart};
use super::{greeting, serve};
use crate::base::codec::PART_BYTES_MAX;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::HostPool;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::store::{lock, optional};

struct ServedRoot {
    root: tempfile::TempDir,
    requests: SendRequest<Bytes>,
    caller: JoinHandle<()>,
    server: JoinHandle<Result<()>>,
}

impl ServedRoot {
    async fn new() -> Self {
        Self::at(tempfile::tempdir().unwrap()).await
    }

    async fn at(root: tempfile::TempDir) -> Self {
        let (ours, theirs) = tokio::io::duplex(4096);
        let (up, requests) = tokio::sync::oneshot::channel();
        let server = tokio::spawn(serve::serve(theirs, Paths::at(root.path()).unwrap(), |_| true));
        let caller = tokio::spawn(async { drop(link::drive(ours, |it| drop(up.send(it))).await) });
        Self { root, requests: requests.await.unwrap(), caller, server }
    }

    async fn open(&self, kind: &str) -> OpenStream {
        link::open(self.requests.clone(), kind).await.unwrap()
    }

    /// Also returns the offset that the server asks for.
    async fn offer(&self, id: &BlobId) -> (OpenStream, String) {
        let mut stream = self.open("blob").await;
        stream.writer.message(id).await.unwrap();
        let offset = answer(&mut stream).await;
        (stream, offset)
    }

    fn blobs(&self) -> Vec<u64> {
        let entries = optional::entries(&self.root.path().join("cache/blobs")).unwrap();
        entries.into_iter().map(|entry| entry.metadata().unwrap().len()).collect()
    }

    async fn cut_and_connect(self) -> Self {
        self.caller.abort();
        self.server.await.unwrap().unwrap();
        Self::at(self.root).await
    }
}

async fn answer(stream: &mut OpenStream) -> String {
    match stream.reader.next().await.unwrap().unwrap() {
        StreamPart::Data(data) => String::from_utf8(data.into()).unwrap(),
        StreamPart::Message(text) => panic!("{text:?}"),
    }
}

async fn failure(mut stream: OpenStream) -> Error {
    stream.writer.end();
    let ServerMessage::Failed(error) = stream.reader.message().await.unwrap() else {
        panic!("no error")
    };
    error
}

fn file_with(at: u64, bytes: &[u8]) -> File {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(bytes, at).unwrap();
    file
}

#[tokio::test]
async fn a_bad_request_fails_alone() {
    let served = ServedRoot::new().await;
    let framed =
        |text: &str| [b"M", &(text.len() as u32).to_be_bytes()[..], text.as_bytes()].concat();
    for (bytes, said) in [
        ([b"M", &(PART_BYTES_MAX as u32 + 1).to_be_bytes()[..]].concat(), "the maximum is"),
        (framed(r#"{"list":{}}"#)[..9].to_vec(), "truncated"),
        (Vec::new(), "missing"),
        (framed(r#"{"lust":{}}"#), "unknown variant"),
        (
            framed(r#"{"remove_snapshot":{"id":{"name":"..","golden":false}}}"#),
            "not a valid file name",
        ),
        (framed(r#"{"record":{"vm":{"cluster":"a","name":"a","mtu":1}}}"#), "unknown field `mtu`"),
        (framed(&"[".repeat(100_000)), "cannot parse"),
    ] {
        let mut stream = served.open("call").await;
        stream.writer.0.send_data(bytes.into(), false).unwrap();
        let error = failure(stream).await;
        assert!(
            error.kind() == ErrorKind::ProtocolMismatch && error.report().contains(said),
            "{error:?}"
        );
    }
    let mut stream = served.open("call").await;
    stream.writer.message(&json!({"list": {}})).await.unwrap();
    assert_eq!(answer(&mut stream).await, "[]");
}

#[tokio::test]
async fn a_blob_is_kept_only_with_its_digest_and_is_sent_once() {
    let served = ServedRoot::new().await;
    let id = blob::identify(&file_with(1 << 30, b"right")).await.unwrap();
    for (at, chunk, kind) in [
        (1 << 30, &b"wrong"[..], ErrorKind::ChecksumMismatch),
        (u64::MAX, b"right", ErrorKind::ProtocolMismatch),
        (0, &vec![1; 1 << 20], ErrorKind::ProtocolMismatch),
    ] {
        let (mut stream, _) = served.offer(&id).await;
        stream.writer.data(&blob::encode_chunk(at, chunk).unwrap()).await.unwrap();
        assert_eq!((failure(stream).await.kind(), served.blobs()), (kind, vec![]));
    }
    let (mut stream, _) = served.offer(&id).await;
    stream.writer.data(&blob::encode_chunk(1 << 30, b"right").unwrap()).await.unwrap();
    stream.writer.end();
    assert_eq!([answer(&mut stream).await, served.offer(&id).await.1], ["null"; 2]);
    assert_eq!(served.blobs(), [id.length]);
}

#[tokio::test]
async fn a_cut_leaves_nothing_of_a_short_transfer_and_a_long_one_goes_on() {
    for (at, left) in [(1 << 20, 0), (1 << 30, 1)] {
        let served = ServedRoot::new().await;
        let id = blob::identify(&file_with(at, b"right")).await.unwrap();
        let (mut stream, _) = served.offer(&id).await;
        stream.writer.data(&blob::encode_chunk(at, b"ri").unwrap()).await.unwrap();
        while served.blobs() == [0] {
            tokio::task::yield_now().await;
        }
        let served = served.cut_and_connect().await;
        assert_eq!(served.blobs().len() as u64, left);
        let (mut stream, offset) = served.offer(&id).await;
        assert_eq!(offset, (at * left).to_string());
        stream.writer.data(&blob::encode_chunk(at, b"right").unwrap()).await.unwrap();
        stream.writer.end();
        assert_eq!(answer(&mut stream).await, "null");
    }
}

#[tokio::test]
async fn a_lease_ends_with_its_stream_or_its_connection() {
    let mut served = ServedRoot::new().await;
    let lock = served.root.path().join("cache/setups/aturn.lock");
    make_private_dir(lock.parent().unwrap()).unwrap();
    for cuts in [false, true] {
        let mut stream = served.open("call").await;
        stream.writer.message(&json!({"setup_turn": {"family": "a"}})).await.unwrap();
        answer(&mut stream).await;
        assert!(lock::try_lock(&lock).unwrap().is_none());
        if cuts {
            served = served.cut_and_connect().await;
        } else {
            drop(stream);
        }
        lock::lock(&lock, || ()).await.unwrap();
    }
}

#[tokio::test]
async fn noise_after_the_handshake_ends_the_server() {
    let root = tempfile::tempdir().unwrap();
    let (mut ours, theirs) = tokio::io::duplex(4096);
    ours.write_all(&[b'x'; 100]).await.unwrap();
    let ended = serve::serve(theirs, Paths::at(root.path()).unwrap(), |_| true).await;
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::ProtocolMismatch);
}

#[test]
fn a_peer_that_is_no_engine_is_an_error_with_the_host_and_the_cause() {
    let greets = format!("printf '{}'", greeting::CURRENT);
    for (line, kind, said) in [
        (format!("echo Welcome; {greets}"), ErrorKind::ProtocolMismatch, r#"got "Welcome\n""#),
        ("exec cat /dev/zero".to_owned(), ErrorKind::ProtocolMismatch, r"\x00"),
        ("echo fleetbox-engine 2 9.9.9".to_owned(), ErrorKind::ProtocolMismatch, "release 2 9.9.9"),
        ("printf 'no %s' entry >&2".to_owned(), ErrorKind::HostUnreachable, "no entry"),
        (format!("{greets}; exec yes"), ErrorKind::ProtocolMismatch, "corrupt"),
    ] {
        let error = crate::engine::now(HostPool::parse(&format!("exec:{line}")).unwrap().connect())
            .unwrap_err();
        assert!(
            error.kind() == kind
                && error.report().contains(said)
                && error.message().contains("exec:"),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn connections_to_two_lent_ports_may_have_the_same_source_port() {
    let served = ServedRoot::new().await;
    let mut source = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let mut pending = Vec::new();
    for text in ["first", "second"] {
        let mut lent = served.open("lend").await;
        lent.writer.message(&()).await.unwrap();
        let Ok(Some(StreamPart::Data(port))) = lent.reader.next().await else { panic!("no port") };
        let port: u16 = serde_json::from_slice(&port).unwrap();

        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(source).unwrap();
        source = socket.local_addr().unwrap();
        let mut guest = socket.connect((source.ip(), port).into()).await.unwrap();
        guest.write_all(text.as_bytes()).await.unwrap();
        let number: u16 = lent.reader.message().await.unwrap();
        pending.push((text, number, guest));
    }

    for (text, number, _guest) in &pending {
        let mut stream = served.open("socket").await;
        stream.writer.message(&json!({ "Arrived": number })).await.unwrap();
        let Ok(Some(StreamPart::Data(data))) = stream.reader.next().await else { panic!("{text}") };
        assert_eq!(data, text.as_bytes());
    }
}
