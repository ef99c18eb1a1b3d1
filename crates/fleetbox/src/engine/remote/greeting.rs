//! The first line that each side sends: `fleetbox-engine PROTOCOL VERSION+BUILD`.
//!
//! Requests are the library's own types, so a caller only accepts an engine that was built from the same source.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::base::error::{Error, ErrorKind, Result};

/// The version of the protocol between a caller and a remote engine.
pub const ENGINE_PROTOCOL: u32 = 4;
/// The digest of the library's source.
pub const BUILD: &str = env!("SOURCE_DIGEST");
/// The tag of the pod image that matches this build.
pub const IMAGE_TAG: &str = concat!(env!("CARGO_PKG_VERSION"), "-p4-", env!("SOURCE_DIGEST"));

const WORD: &str = "fleetbox-engine ";
/// This is one literal, so that searching a binary for it identifies the build without running it.
pub(super) const CURRENT: &str =
    concat!("fleetbox-engine 4 ", env!("CARGO_PKG_VERSION"), "+", env!("SOURCE_DIGEST"), "\n");
/// The greeting of release 34a6117. Its callers run any `fleetbox` on the host's PATH, so every engine still answers it. That
/// also makes it the common language for listing and removing VMs in the pods of other builds.
pub(in crate::engine) const RELEASED: &str = "fleetbox-engine 3 0.1.0\n";
const LINE_BYTES_MAX: usize = 200;
/// Enough for a login with a second factor.
const TIMEOUT: Duration = Duration::from_mins(2);

/// The caller's side: sends `line`, and expects the same back.
pub(super) async fn offer(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    line: &str,
) -> Result<()> {
    write_line(io, line).await;
    check(&read_line(io).await?, line)
}

/// The engine's side. It answers a mismatch too, so that the caller can name both builds.
pub(super) async fn answer(io: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<()> {
    let received = read_line(io).await?;
    let line = if received == RELEASED.as_bytes() { RELEASED } else { CURRENT };
    write_line(io, line).await;
    check(&received, line)
}

async fn write_line(io: &mut (impl AsyncWrite + Unpin), line: &str) {
    // If the peer has ended, its output explains more than this error would.
    drop(io.write_all(line.as_bytes()).await);
    drop(io.flush().await);
}

/// Reads byte by byte, because what follows the line belongs to the next layer.
async fn read_line(io: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>> {
    let read = async {
        let mut line = Vec::new();
        while line.len() < LINE_BYTES_MAX
            && !line.ends_with(b"\n")
            && let Ok(byte) = io.read_u8().await
        {
            line.push(byte);
        }
        line
    };
    let line = tokio::time::timeout(TIMEOUT, read).await;
    line.map_err(|_| Error::new(ErrorKind::HostUnreachable, "the handshake timed out"))
}

fn check(received: &[u8], expected: &str) -> Result<()> {
    if received == expected.as_bytes() {
        return Ok(());
    }
    // An empty or truncated greeting is a lost connection, not another build.
    if expected.as_bytes().starts_with(received) {
        return Err(Error::new(
            ErrorKind::HostUnreachable,
            "the stream ended before the handshake",
        ));
    }
    let Some(theirs) = received.strip_prefix(WORD.as_bytes()) else {
        let message = format!("expected the handshake, but got \"{}\"", received.escape_ascii());
        let hint = "nothing else may write to the stream of `fleetbox serve --stdio`, such as a shell's start-up file";
        return Err(Error::new(ErrorKind::ProtocolMismatch, message).hint(hint));
    };
    let theirs = theirs.trim_ascii().escape_ascii();
    let ours = expected[WORD.len()..].trim();
    let message =
        format!("the other side uses protocol and release {theirs}, but this side uses {ours}");
    Err(Error::new(ErrorKind::ProtocolMismatch, message)
        .hint("use the same build on both sides; `fleetbox version` shows it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_and_the_tag_name_the_protocol() {
        assert!(CURRENT.starts_with(&format!("{WORD}{ENGINE_PROTOCOL} ")));
        assert!(IMAGE_TAG.ends_with(&format!("-p{ENGINE_PROTOCOL}-{BUILD}")));
    }
}
