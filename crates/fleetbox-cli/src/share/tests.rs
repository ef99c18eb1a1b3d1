//! Tests the file server as a hostile guest would use it: with raw FUSE messages, and names that no kernel sends.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinHandle;

use super::fuzz::{self, Host, SECRET, contains};
use super::relay;
use super::scope::{Scope, UnsharedLinks};

// From linux/fuse.h.
const LOOKUP: u32 = 1;
const READLINK: u32 = 5;
const READ: u32 = 15;
const WRITE: u32 = 16;
const INIT: u32 = 26;
const READDIR: u32 = 28;
const OPCODES: u64 = 54;
const ROOT: u64 = 1;

struct Guest {
    stream: DuplexStream,
    server: JoinHandle<std::io::Error>,
    unshared_links: UnsharedLinks,
}

impl Guest {
    async fn connect(scope: Scope) -> Self {
        let (stream, theirs) = tokio::io::duplex(1 << 20);
        let (requests, replies) = tokio::io::split(theirs);
        let unshared_links = UnsharedLinks::default();
        let server = tokio::spawn(relay::serve(requests, replies, scope, unshared_links.clone()));
        let mut guest = Self { stream, server, unshared_links };
        let owner = [0; 8];
        guest.stream.write_all(&owner).await.unwrap();
        let mut version = [7_u32, 31].map(u32::to_le_bytes).concat();
        version.resize(64, 0);
        guest.ask(INIT, 0, &version).await.unwrap();
        guest
    }

    async fn send(&mut self, opcode: u32, node: u64, body: &[u8]) -> std::io::Result<()> {
        let length = 40 + body.len() as u32;
        let mut request = [length, opcode].map(u32::to_le_bytes).concat();
        request.extend([1, node, 0, 0].map(u64::to_le_bytes).concat());
        request.extend(body);
        self.stream.write_all(&request).await
    }

    async fn ask(&mut self, opcode: u32, node: u64, body: &[u8]) -> Result<Vec<u8>, Errno> {
        self.send(opcode, node, body).await.unwrap();
        let length = self.stream.read_u32_le().await.unwrap();
        let error = self.stream.read_i32_le().await.unwrap();
        let _request_number = self.stream.read_u64_le().await.unwrap();
        let mut reply = vec![0; length as usize - 16];
        self.stream.read_exact(&mut reply).await.unwrap();
        if error == 0 { Ok(reply) } else { Err(Errno::from_raw_os_error(-error)) }
    }

    async fn look_up(&mut self, parent: u64, name: &[u8]) -> Result<u64, Errno> {
        let entry = self.ask(LOOKUP, parent, &[name, b"\0"].concat()).await?;
        Ok(u64::from_le_bytes(*entry.first_chunk().unwrap()))
    }

    async fn find(&mut self, path: &Path) -> Result<u64, Errno> {
        let mut node = ROOT;
        for name in path.iter().skip(1) {
            node = self.look_up(node, name.as_bytes()).await?;
        }
        Ok(node)
    }

    async fn read(&mut self, node: u64) -> Result<Vec<u8>, Errno> {
        self.ask(READ, node, &from_the_start(4096)).await
    }

    async fn read_path(&mut self, path: &Path) -> Result<Vec<u8>, Errno> {
        let node = self.find(path).await?;
        self.read(node).await
    }
}

/// A `fuse_read_in` for the first bytes of a file or directory.
fn from_the_start(size: u64) -> Vec<u8> {
    [0, 0, size, 0, 0].map(u64::to_le_bytes).concat()
}

#[tokio::test]
async fn no_name_leads_out_of_the_shared_directory() {
    let host = Host::new();
    let mut guest = Guest::connect(host.scope()).await;
    assert_eq!(guest.read_path(&host.top.join("work/sub/file")).await.unwrap(), b"shared");

    let work = guest.find(&host.top.join("work")).await.unwrap();
    let absolute = host.top.join("private/file");
    for name in
        [&b".."[..], b".", b"../private", b"link/file", b"state", absolute.as_os_str().as_bytes()]
    {
        assert_eq!(guest.look_up(work, name).await, Err(Errno::NOENT), "{}", name.escape_ascii());
    }
    for path in ["private/file", "work/link/file", "work/state/key"] {
        assert!(guest.find(&host.top.join(path)).await.is_err(), "{path}");
    }
    let top = guest.find(&host.top).await.unwrap();
    let listing = guest.ask(READDIR, top, &from_the_start(4096)).await.unwrap();
    assert!(contains(&listing, b"work") && !contains(&listing, b"private"));
}

#[tokio::test]
async fn a_link_out_of_the_scope_is_only_text_and_is_reported() {
    let host = Host::new();
    let mut guest = Guest::connect(host.scope()).await;
    let link = guest.find(&host.top.join("work/link")).await.unwrap();
    assert_eq!(guest.ask(READLINK, link, b"").await.unwrap(), b"../private");
    assert!(guest.read(link).await.is_err());
    assert!(guest.unshared_links.lock().unwrap().contains(&host.top.join("work/link")));
}

#[tokio::test]
async fn a_directory_that_becomes_a_link_is_not_followed() {
    let host = Host::new();
    let mut guest = Guest::connect(host.scope()).await;
    let sub = guest.find(&host.top.join("work/sub")).await.unwrap();
    let file = guest.look_up(sub, b"file").await.unwrap();
    fs::remove_dir_all(host.top.join("work/sub")).unwrap();
    symlink("../private", host.top.join("work/sub")).unwrap();
    assert!(guest.read(file).await.is_err());
    assert!(guest.look_up(sub, b"file").await.is_err());
}

#[tokio::test]
async fn a_fifo_is_never_opened() {
    let host = Host::new();
    let fifo = host.top.join("work/fifo");
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, 0o644.into()).unwrap();
    assert_eq!(Guest::connect(host.scope()).await.read_path(&fifo).await, Err(Errno::INVAL));
}

#[tokio::test]
async fn of_the_hosts_root_only_what_every_user_may_read_is_served() {
    let host = Host::new();
    let allow = |path: &str, mode| {
        fs::set_permissions(host.top.join(path), PermissionsExt::from_mode(mode)).unwrap();
    };
    allow("", 0o755);
    allow("private", 0o755);
    allow("private/file", 0o600);
    allow("work", 0o755);
    allow("work/sub", 0o755);
    allow("work/sub/file", 0o644);
    allow("work/state", 0o700);
    allow("work/state/key", 0o644);
    let scope = Scope { shared: Vec::new(), hidden: Vec::new(), has_host_root: true };
    let mut guest = Guest::connect(scope).await;
    assert_eq!(guest.read_path(&host.top.join("work/sub/file")).await.unwrap(), b"shared");
    assert_eq!(guest.read_path(&host.top.join("private/file")).await, Err(Errno::ACCESS));
    assert_eq!(guest.read_path(&host.top.join("work/state/key")).await, Err(Errno::NOENT));
}

#[tokio::test]
async fn a_request_of_an_impossible_size_ends_the_server() {
    for length in [0, 39, u32::MAX] {
        let mut guest = Guest::connect(Scope::default()).await;
        guest.stream.write_u32_le(length).await.unwrap();
        assert_eq!(guest.server.await.unwrap().kind(), std::io::ErrorKind::InvalidData);
    }
}

#[tokio::test]
async fn a_write_without_its_data_ends_the_server_without_a_panic() {
    let mut guest = Guest::connect(Scope::default()).await;
    guest.send(WRITE, ROOT, &from_the_start(1)).await.unwrap();
    assert_eq!(guest.server.await.unwrap().kind(), std::io::ErrorKind::InvalidData);
}

/// xorshift64, so that a failure can be repeated.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }

    fn body(&mut self) -> Vec<u8> {
        let names: [&[u8]; 6] = [b"..\0", b"link\0", b"file\0", b"state\0", b"private\0", b"sub\0"];
        match self.below(3) {
            0 => names[self.below(6) as usize].to_vec(),
            1 => from_the_start(1 << self.below(32)),
            _ => (0..self.below(200)).map(|_| self.below(256) as u8).collect(),
        }
    }
}

#[tokio::test]
async fn random_requests_neither_reveal_nor_change_anything() {
    let host = Host::new();
    let mut random = Random(1);
    for _ in 0..300 {
        let mut guest = Guest::connect(host.scope()).await;
        let last_node = guest.find(&host.top.join("work/sub/file")).await.unwrap();
        for _ in 0..10 {
            let opcode =
                [LOOKUP, READ, READDIR, random.below(OPCODES) as u32][random.below(4) as usize];
            let node = random.below(last_node + 4);
            // The server may already have given up.
            drop(guest.send(opcode, node, &random.body()).await);
        }
        // A server that has taken all of those answers this, and any other has ended.
        drop(guest.send(READLINK, u64::MAX, b"").await);
        let mut replies = Vec::new();
        let answered = async {
            let stale = (-Errno::STALE.raw_os_error()).to_le_bytes();
            let last_reply = [&stale[..], &1_u64.to_le_bytes()].concat();
            while !replies.ends_with(&last_reply)
                && guest.stream.read_buf(&mut replies).await.unwrap() > 0
            {}
        };
        tokio::time::timeout(Duration::from_mins(1), answered).await.expect("the server hangs");
        assert!(!contains(&replies, SECRET));
    }
    host.assert_unchanged();
}

#[test]
fn no_known_input_is_a_finding_and_the_corpus_reaches_the_files() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/shared_files");
    let mut replies = Vec::new();
    for input in fs::read_dir(corpus).unwrap() {
        replies.extend(fuzz::check_requests(&fs::read(input.unwrap().path()).unwrap()));
    }
    assert!(contains(&replies, b"shared") && contains(&replies, b"../private"));
}
