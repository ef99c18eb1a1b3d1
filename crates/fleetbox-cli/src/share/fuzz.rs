//! The fuzz target `shared_files`, which sends arbitrary FUSE requests to the file server, and the host directory that
//! it and the unit tests serve.
//!
//! This crate has no library, so `fuzz/fuzz_targets/shared_files.rs` includes this file and the server's by their paths.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

use super::scope::{Scope, UnsharedLinks};
use super::server::{self, GuestOwner};
use super::tree::Tree;

pub(super) const SECRET: &[u8] = b"the secret of the host";
/// The server runs in the same thread as its client, so all requests and replies must fit into the socket's buffers.
const REQUESTS_MAX: usize = 32;
const REPLY_BYTES_MAX: usize = 8192;

/// A directory whose `work` is shared, except for `work/state`. Everything else contains [`SECRET`].
pub(super) struct Host {
    _dir: tempfile::TempDir,
    pub top: PathBuf,
}

impl Host {
    pub(super) fn new() -> Self {
        // TMPDIR may be closed to other users.
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let top = dir.path().canonicalize().unwrap();
        for name in ["work/sub", "work/state", "private"] {
            fs::create_dir_all(top.join(name)).unwrap();
        }
        fs::write(top.join("work/sub/file"), "shared").unwrap();
        fs::write(top.join("work/state/key"), SECRET).unwrap();
        fs::write(top.join("private/file"), SECRET).unwrap();
        symlink("../private", top.join("work/link")).unwrap();
        Self { _dir: dir, top }
    }

    pub(super) fn scope(&self) -> Scope {
        let shared = vec![self.top.join("work")];
        Scope { shared, hidden: vec![self.top.join("work/state")], has_host_root: false }
    }

    pub(super) fn assert_unchanged(&self) {
        assert_eq!(fs::read(self.top.join("work/sub/file")).unwrap(), b"shared");
        assert_eq!(fs::read_dir(self.top.join("work")).unwrap().count(), 3);
    }
}

/// Checks that the requests in `data` neither reveal nor change anything, and returns the replies.
///
/// A request is one byte with the length of the rest, followed by a FUSE message without its own length field.
pub(crate) fn check_requests(mut data: &[u8]) -> Vec<u8> {
    let host = Host::new();
    let (guest, server_socket) = UnixDatagram::pair().unwrap();
    for _ in 0..REQUESTS_MAX {
        let Some((&length, rest)) = data.split_first() else { break };
        let Some((request, rest)) = rest.split_at_checked(length.into()) else { break };
        let length_field = u32::from(length) + 4;
        let request = [&length_field.to_le_bytes(), request].concat();
        if server::check_request(&request).is_err() {
            break;
        }
        guest.send(&request).unwrap();
        data = rest;
    }

    // Once the requests have run out, the server's next read must end it.
    guest.shutdown(std::net::Shutdown::Write).unwrap();
    server_socket.shutdown(std::net::Shutdown::Read).unwrap();
    let tree = Tree::new(host.scope(), UnsharedLinks::default()).unwrap();
    drop(server::serve(server_socket.into(), tree, GuestOwner { uid: 0, gid: 0 }));

    let mut replies = Vec::new();
    let mut reply = [0; REPLY_BYTES_MAX];
    guest.set_nonblocking(true).unwrap();
    while let Ok(length @ 1..) = guest.recv(&mut reply) {
        replies.extend(&reply[..length]);
    }
    assert!(!contains(&replies, SECRET));
    host.assert_unchanged();
    replies
}

pub(super) fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
