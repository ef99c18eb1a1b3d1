//! Connects the file server to a guest.
//!
//! The guest's FUSE messages arrive on a byte stream, but `fuser` expects one whole message from each read, as
//! /dev/fuse gives. A pair of datagram sockets provides that, and this module cuts the stream into datagrams.

use std::io;

use fleetbox::__private::as_invoking;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixDatagram;
use tokio::sync::oneshot;

use super::scope::{Scope, UnsharedLinks};
use super::server::{self, GuestOwner, READ_BYTES_MAX};
use super::tree::Tree;

/// The size of `fuse_in_header`, which begins with the length of the whole request.
const REQUEST_HEADER_BYTES: usize = 40;
const REQUEST_BYTES_MAX: usize = 64 * 1024;
const REPLY_BYTES_MAX: usize = READ_BYTES_MAX as usize + 4096;

/// Serves the guest until the connection ends or the guest sends an invalid message. Returns the reason.
pub(super) async fn serve(
    requests: impl AsyncRead + Unpin,
    replies: impl AsyncWrite + Unpin,
    scope: Scope,
    unshared_links: UnsharedLinks,
) -> io::Error {
    let Err(error) = try_serve(requests, replies, scope, unshared_links).await;
    error
}

async fn try_serve(
    mut requests: impl AsyncRead + Unpin,
    replies: impl AsyncWrite + Unpin,
    scope: Scope,
    unshared_links: UnsharedLinks,
) -> io::Result<!> {
    // Before its first request, the guest sends the IDs of its login user, who will own the shared files.
    let uid = requests.read_u32_le().await?;
    let gid = requests.read_u32_le().await?;
    let tree = Tree::new(scope, unshared_links)?;
    // A datagram must fit into the sender's buffer, so make room for the largest reply.
    let (relay_socket, server_socket) = std::os::unix::net::UnixDatagram::pair()?;
    rustix::net::sockopt::set_socket_send_buffer_size(&server_socket, 2 * REPLY_BYTES_MAX)?;
    relay_socket.set_nonblocking(true)?;
    let socket = UnixDatagram::from_std(relay_socket)?;

    let (report_end, server_end) = oneshot::channel();
    // `fuser` blocks, so it gets a thread, which ends with this process. Under sudo, it only has the file access of the
    // user who called sudo.
    std::thread::Builder::new().name("file-server".to_owned()).spawn(move || {
        let served =
            as_invoking(|| server::serve(server_socket.into(), tree, GuestOwner { uid, gid }));
        drop(report_end.send(served.flatten()));
    })?;
    tokio::select! {
        failed = pass_requests(requests, &socket) => failed,
        failed = pass_replies(&socket, replies) => failed,
        served = server_end => {
            served.map_err(io::Error::other)??;
            Err(io::Error::other("the guest has unmounted them"))
        }
    }
}

/// Cuts the guest's stream into requests, and sends each to the server as one datagram.
async fn pass_requests(mut guest: impl AsyncRead + Unpin, server: &UnixDatagram) -> io::Result<!> {
    let mut buffer = vec![0; REQUEST_BYTES_MAX];
    loop {
        let length_field = guest.read_u32_le().await?;
        let length = length_field as usize;
        if !(REQUEST_HEADER_BYTES..=REQUEST_BYTES_MAX).contains(&length) {
            let message = format!("the guest has sent a request of {length} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        // The length field is part of the request, but has already been read, so put it back in front.
        let (start, rest) = buffer[..length].split_at_mut(size_of::<u32>());
        start.copy_from_slice(&length_field.to_le_bytes());
        guest.read_exact(rest).await?;
        server::check_request(&buffer[..length])?;
        server.send(&buffer[..length]).await?;
    }
}

async fn pass_replies(server: &UnixDatagram, mut guest: impl AsyncWrite + Unpin) -> io::Result<!> {
    let mut buffer = vec![0; REPLY_BYTES_MAX];
    loop {
        let length = server.recv(&mut buffer).await?;
        guest.write_all(&buffer[..length]).await?;
    }
}
