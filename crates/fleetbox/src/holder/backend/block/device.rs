//! Defines `BlockDevice`, the interface through which the network block device (NBD) server reads and writes a disk,
//! and implements it for plain files and for qcow2 overlays. Neither implementation has a cache of its own.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::disk::qcow2::WritableChain;

/// A disk that can be read and written at any byte offset.
pub(super) trait BlockDevice {
    /// Fills `into` from `offset` on. What was never written reads as zeros.
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes all earlier writes survive a power cut.
    fn flush(&mut self) -> io::Result<()>;

    /// Handles a write with the FUA (force unit access) flag, which must survive a power cut without a separate flush.
    fn write_through(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(offset, bytes)?;
        self.flush()
    }

    /// Whether the server offers [`BlockDevice::discard`] to its client. This is only asked of the device that the
    /// server talks to. A qcow2 overlay below a cache implements `discard` for that cache, and keeps this default.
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
        let mut filled_bytes = 0;
        while filled_bytes < into.len() {
            match self.read_at(&mut into[filled_bytes..], offset + filled_bytes as u64) {
                Ok(0) => break,
                Ok(count) => filled_bytes += count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        // The file may be shorter than the disk.
        into[filled_bytes..].fill(0);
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
        // Newly allocated clusters are only entered in the qcow2 tables by `flush`, so that many writes share one sync.
        self.write_deferred(bytes, offset)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.commit_mappings()?;
        self.sync()
    }

    fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        self.zero(range)
    }
}
