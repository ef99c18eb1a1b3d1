//! Writes a guest's pages to the sparse memory file of a snapshot.
//!
//! Pages arrive one at a time. Consecutive ones are collected in a buffer, the *run*, and written with one system call.
//! The file starts as one large hole, so a page of zeros is only written if it replaces other content.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

pub(super) const PAGE_BYTES: usize = 4096;
const RUN_BYTES_MAX: usize = 1 << 20;

pub(super) struct MemoryFile<'a> {
    file: &'a File,
    /// For each page, whether it has been written. All other pages are still zeros.
    is_written: Vec<bool>,
    /// The buffer, whose first `run_bytes` bytes have yet to be written to the file at `run_offset`.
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

    /// Converts an offset to a page index. The offset is checked, because it comes from a VMM that its guest may have
    /// taken over.
    pub(super) fn index_of(&self, offset: u64) -> io::Result<usize> {
        let index = offset as usize / PAGE_BYTES;
        if index >= self.is_written.len() {
            return Err(io::Error::other("the VMM sent a page outside the guest's memory"));
        }
        Ok(index)
    }

    /// Adds a page to the run, and returns its part of the buffer. The caller must fill it with the page's content.
    pub(super) fn page(&mut self, offset: u64) -> io::Result<&mut [u8]> {
        let index = self.index_of(offset)?;
        self.is_written[index] = true;

        let continues_run = offset == self.run_offset + self.run_bytes as u64;
        if !continues_run || self.run_bytes == RUN_BYTES_MAX {
            self.flush()?;
            self.run_offset = offset;
        }
        let start = self.run_bytes;
        self.run_bytes += PAGE_BYTES;
        Ok(&mut self.run[start..self.run_bytes])
    }

    /// Sets every byte of a page to `byte`. A page that is still a hole stays one if `byte` is zero.
    pub(super) fn fill_page(&mut self, offset: u64, byte: u8) -> io::Result<()> {
        if byte != 0 || self.is_written[self.index_of(offset)?] {
            self.page(offset)?.copy_from_slice(&[byte; PAGE_BYTES]);
        }
        Ok(())
    }

    /// Writes the current run to the file, without syncing it.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.run[..self.run_bytes], self.run_offset)?;
        self.run_bytes = 0;
        Ok(())
    }
}
