//! Owns what the server asks of a disk, and how files and overlays answer. It must not cache.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::disk::qcow2::WritableChain;

/// Bytes that can be read and written at any offset.
pub(super) trait BlockDevice {
    /// Fills `into` from `offset` on. What was never written reads as zeros.
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes all earlier writes survive a power cut.
    fn flush(&mut self) -> io::Result<()>;

    /// Writes with FUA: these bytes survive a power cut.
    fn write_through(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(offset, bytes).and_then(|()| self.flush())
    }

    /// Whether clients are offered [`BlockDevice::discard`].
    fn supports_discard(&self) -> bool {
        false
    }

    /// Makes the range read as zeros.
    fn discard(&mut self, _range: Range<u64>) -> io::Result<()> {
        Err(io::ErrorKind::InvalidInput.into())
    }
}

impl BlockDevice for File {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        while done < into.len() {
            match self.read_at(&mut into[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        into[done..].fill(0);
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

impl BlockDevice for WritableChain {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.read_at(into, offset)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_unnamed(bytes, offset)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.name_clusters().and_then(|()| self.sync())
    }

    fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        self.zero(range)
    }
}
