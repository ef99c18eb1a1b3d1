//! Owns the first line that each side sends.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::base::error::{Error, ErrorKind, Result};

const WORD: &str = "fleetbox-engine ";
/// The number of the framing, and the release: requests are the library's own types, so both must be equal.
const VERSION: &str = concat!("3 ", env!("CARGO_PKG_VERSION"));
const LINE_BYTES_MAX: usize = 200;
/// Enough for a login with a second factor.
const TIMEOUT: Duration = Duration::from_mins(2);

pub(in crate::engine) fn line() -> String {
    format!("{WORD}{VERSION}\n")
}

/// Sends this side's line, and checks the other's. It reads no byte beyond.
pub(super) async fn exchange(io: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<()> {
    // A peer that has ended may have said why.
    drop(io.write_all(line().as_bytes()).await);
    drop(io.flush().await);
    let mut said = Vec::new();
    let read = async {
        while said.len() < LINE_BYTES_MAX && !said.ends_with(b"\n") {
            said.push(io.read_u8().await.ok()?);
        }
        Some(())
    };
    let in_time = tokio::time::timeout(TIMEOUT, read).await.is_ok();
    let mismatch = |message| Error::new(ErrorKind::ProtocolMismatch, message);
    if said == line().as_bytes() {
        Ok(())
    } else if line().as_bytes().starts_with(&said) {
        let message = if in_time {
            "the stream ended before the handshake"
        } else {
            "the handshake timed out"
        };
        Err(Error::new(ErrorKind::HostUnreachable, message))
    } else if let Some(theirs) = said.strip_prefix(WORD.as_bytes()) {
        let theirs = theirs.trim_ascii().escape_ascii();
        Err(mismatch(format!(
            "the other side has protocol and release {theirs}, and this one {VERSION}"
        ))
        .hint("use the same release of fleetbox on both sides"))
    } else {
        Err(mismatch(format!("expected the handshake, but got \"{}\"", said.escape_ascii())).hint("nothing else may write to the stream of `fleetbox serve --stdio`, such as a shell's start-up file"))
    }
}
