//! Copies a `vz` guest's console from a pipe to the console file, and watches it for a line that announces a reboot.
//!
//! Virtualization.framework does not report reboots, so that line is the only way to notice one. The caller decides
//! what to do about it.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::OFlags;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use crate::model::vz::REBOOT_MARK;
use crate::sys::nofollow;

/// The texts that announce a reboot if they end a line.
///
/// The first comes from a hook that the cloud-init seed installs. The second is for guests without that hook: systemd
/// prints it after syncing the disks, unless the console is quiet. The kernel's own message is of no use, because the
/// kernel has shut down the console device by then.
const REBOOT_LINES: [&str; 2] = [REBOOT_MARK, "systemd-shutdown[1]: Rebooting."];
/// How much output is kept between reads. This is at least the length of each of those texts.
const TAIL_BYTES: usize = 64;
/// The capacity of a pipe, so that one read can empty it.
const PIPE_BYTES: usize = 64 << 10;

pub(super) struct ConsoleCopy {
    pipe: pipe::Receiver,
    file: File,
    /// The most recent output, which may contain the start of an announcement that the next read completes.
    tail: Vec<u8>,
}

impl ConsoleCopy {
    /// Opens the console file. Also returns the write end of the pipe, for the VMM to inherit.
    pub(super) fn open(path: &Path) -> io::Result<(Self, OwnedFd)> {
        let file = nofollow::open_file(path, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)?;
        let (guest_end, pipe) = pipe::pipe()?;
        Ok((Self { pipe, file, tail: Vec::new() }, guest_end.into_blocking_fd()?))
    }

    /// Copies output until the guest announces a reboot. If the pipe closes first, this never returns, since the caller
    /// takes any return for a reboot. It is cancel safe.
    pub(super) async fn copy_until_reboot(&mut self) {
        let mut bytes = vec![0; PIPE_BYTES];
        while let Ok(count @ 1..) = self.pipe.read(&mut bytes).await {
            if self.append(&bytes[..count]) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Copies what is in the pipe now, without waiting. Returns whether that output announces a reboot.
    pub(super) fn drain(&mut self) -> bool {
        let mut bytes = vec![0; PIPE_BYTES];
        let Ok(count) = rustix::io::read(&self.pipe, &mut bytes[..]) else { return false };
        self.append(&bytes[..count])
    }

    /// Appends output to the file. Returns whether it completes the announcement of a reboot.
    fn append(&mut self, bytes: &[u8]) -> bool {
        // A guest must keep running even if the host's disk is full.
        if let Err(e) = self.file.write_all(bytes) {
            log::debug!("a part of a console is lost: {e}");
        }

        self.tail.extend(bytes);
        if REBOOT_LINES.iter().any(|text| ends_a_line(&self.tail, text)) {
            // Forget the announcement, so that it is only reported once.
            self.tail.clear();
            return true;
        }
        let excess_bytes = self.tail.len().saturating_sub(TAIL_BYTES);
        self.tail.drain(..excess_bytes);
        false
    }
}

/// Whether `text` occurs in the output directly before a line break. In the middle of a line it means nothing: a guest
/// that prints its user data also prints the hook's text.
fn ends_a_line(output: &[u8], text: &str) -> bool {
    memchr::memmem::find_iter(output, text.as_bytes())
        .any(|start| matches!(output.get(start + text.len()), Some(b'\r' | b'\n')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reboot_is_noticed_once_also_in_pieces() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (mut console, guest_end) = ConsoleCopy::open(file.path()).unwrap();
        let quoted = format!("{REBOOT_MARK:?}\nRebooting.\n[ 9.1] systemd-shut");
        let pieces = [&quoted, "down[1]: Rebooting.\r", "\n"];
        assert_eq!(pieces.map(|piece| console.append(piece.as_bytes())), [false, true, false]);
        File::from(guest_end).write_all(b"last words").unwrap();
        console.drain();
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), pieces.concat() + "last words");
    }
}
