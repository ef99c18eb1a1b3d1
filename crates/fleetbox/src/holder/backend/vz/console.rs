//! Owns copying a guest's console to its file. The framework does not tell when a guest reboots, so this also looks for the
//! guest's last line before a reboot. It must not act on that line.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::OFlags;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use crate::model::vz::REBOOT_MARK;
use crate::sys::nofollow;

/// The second is for guests without the seed's hook. systemd prints it when it has synced the disks, unless the console is
/// quiet. The kernel's own line comes after it has shut the console's device down.
const REBOOT_LINES: [&str; 2] = [REBOOT_MARK, "systemd-shutdown[1]: Rebooting."];
/// No mark is longer.
const TAIL_BYTES: usize = 64;
/// A pipe holds this much.
const PIPE_BYTES: usize = 64 << 10;

pub(super) struct ConsoleCopy {
    pipe: pipe::Receiver,
    file: File,
    /// The last bytes, which may be the beginning of the line.
    tail: Vec<u8>,
}

impl ConsoleCopy {
    /// Also returns the end that the guest writes to.
    pub(super) fn open(path: &Path) -> io::Result<(Self, OwnedFd)> {
        let file = nofollow::open_file(path, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)?;
        let (guest_end, pipe) = pipe::pipe()?;
        Ok((Self { pipe, file, tail: Vec::new() }, guest_end.into_blocking_fd()?))
    }

    /// Copies until the guest announces a reboot, which may be never. Nothing is lost if it is cancelled.
    pub(super) async fn copy_until_reboot(&mut self) {
        let mut bytes = vec![0; PIPE_BYTES];
        while let Ok(count @ 1..) = self.pipe.read(&mut bytes).await {
            if self.append(&bytes[..count]) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Copies what is in the pipe now. Returns whether that announces a reboot.
    pub(super) fn drain(&mut self) -> bool {
        let mut bytes = vec![0; PIPE_BYTES];
        rustix::io::read(&self.pipe, &mut bytes[..]).is_ok_and(|count| self.append(&bytes[..count]))
    }

    /// Writes the bytes to the file. Returns whether they complete the line.
    fn append(&mut self, bytes: &[u8]) -> bool {
        // A guest must run on when the host's disk is full.
        if let Err(e) = self.file.write_all(bytes) {
            log::debug!("a part of a console is lost: {e}");
        }
        self.tail.extend(bytes);
        // A guest that prints its user data shows a mark in the middle of a line.
        let reboots = REBOOT_LINES.iter().any(|mark| {
            memchr::memmem::find_iter(&self.tail, mark.as_bytes())
                .any(|at| matches!(self.tail.get(at + mark.len()), Some(b'\r' | b'\n')))
        });
        self.tail.drain(..self.tail.len().saturating_sub(if reboots { 0 } else { TAIL_BYTES }));
        reboots
    }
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
