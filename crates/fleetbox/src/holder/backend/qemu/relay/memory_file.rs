//! Writes pages to a sparse memory file, with one system call for each run of consecutive pages.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

pub(super) const PAGE_BYTES: usize = 4096;
const RUN_BYTES_MAX: usize = 1 << 20;

pub(super) struct MemoryFile<'a> {
    file: &'a File,
    /// For each page, whether it may be anything but zeros.
    is_written: Vec<bool>,
    /// The first `run_bytes` are still to be written at `run_offset`.
    run: Vec<u8>,
    run_offset: u64,
    run_bytes: usize,
}

impl<'a> MemoryFile<'a> {
    pub(super) fn new(file: &'a File) -> io::Result<Self> {
        let page_count = file.metadata()?.len() as usize / PAGE_BYTES;
        let is_written = vec![false; page_count];
        Ok(Self { file, is_written, run: vec![0; RUN_BYTES_MAX], run_offset: 0, run_bytes: 0 })
    }

    /// The offsets come from a VMM, which its guest may have taken over.
    pub(super) fn index_of(&self, offset: u64) -> io::Result<usize> {
        let index = offset as usize / PAGE_BYTES;
        if index >= self.is_written.len() {
            return Err(io::Error::other("the VMM sent a page outside the guest's memory"));
        }
        Ok(index)
    }

    /// The buffer for the new content of a page, which the caller must fill.
    pub(super) fn page(&mut self, offset: u64) -> io::Result<&mut [u8]> {
        let index = self.index_of(offset)?;
        self.is_written[index] = true;
        if offset != self.run_offset + self.run_bytes as u64 || self.run_bytes == RUN_BYTES_MAX {
            self.flush()?;
            self.run_offset = offset;
        }
        let begin = self.run_bytes;
        self.run_bytes += PAGE_BYTES;
        Ok(&mut self.run[begin..self.run_bytes])
    }

    pub(super) fn fill_page(&mut self, offset: u64, byte: u8) -> io::Result<()> {
        if byte != 0 || self.is_written[self.index_of(offset)?] {
            self.page(offset)?.copy_from_slice(&[byte; PAGE_BYTES]);
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.run[..self.run_bytes], self.run_offset)?;
        self.run_bytes = 0;
        Ok(())
    }
}
