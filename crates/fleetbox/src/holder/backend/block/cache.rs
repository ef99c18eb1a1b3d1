//! Owns the blocks of a file that were written and not flushed. It must not know who writes them.

use std::collections::BTreeMap;
use std::io;

use super::device::BlockDevice;

const BLOCK_BYTES: usize = 4096;
/// A fuller cache is written out without a flush, as disks do.
const CACHE_BYTES_MAX: usize = 64 << 20;

type CacheBlock = Box<[u8; BLOCK_BYTES]>;

/// A file, and the blocks that are not written to it yet. Dropping the cache loses these blocks.
pub(super) struct Cache {
    file: Box<dyn BlockDevice + Send>,
    size_bytes: u64,
    blocks: BTreeMap<u64, CacheBlock>,
}

impl Cache {
    /// A cache for `file`. The bytes from the file's end up to the size read as zeros.
    pub(super) fn new(file: impl BlockDevice + Send + 'static, size_bytes: u64) -> Self {
        Self { file: Box::new(file), size_bytes, blocks: BTreeMap::new() }
    }

    pub(super) fn unflushed_bytes(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    /// The cached block. A new block is read from the file, unless it will be overwritten completely.
    fn block(&mut self, number: u64, overwritten: bool) -> io::Result<&mut CacheBlock> {
        match self.blocks.entry(number) {
            std::collections::btree_map::Entry::Occupied(known) => Ok(known.into_mut()),
            std::collections::btree_map::Entry::Vacant(free) => {
                let mut block = Box::new([0; BLOCK_BYTES]);
                if !overwritten {
                    self.file.read(number * BLOCK_BYTES as u64, &mut block[..])?;
                }
                Ok(free.insert(block))
            }
        }
    }

    /// Writes all blocks to the file, adjacent ones together. If any write fails, all blocks stay cached.
    fn write_out(&mut self) -> io::Result<()> {
        let mut run: Vec<u8> = Vec::new();
        let mut start = 0;
        let mut next = 0;
        for (&number, block) in &self.blocks {
            if number != next || run.len() >= CACHE_BYTES_MAX / 16 {
                self.file.write(start, &run)?;
                run.clear();
                start = number * BLOCK_BYTES as u64;
            }
            run.extend_from_slice(&block[..]);
            next = number + 1;
        }
        self.file.write(start, &run)?;
        self.blocks.clear();
        Ok(())
    }

    fn check(&self, offset: u64, length: usize) -> io::Result<()> {
        match offset.checked_add(length as u64) {
            Some(end) if end <= self.size_bytes => Ok(()),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

impl BlockDevice for Cache {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.check(offset, into.len())?;
        self.file.read(offset, into)?;
        let end = offset + into.len() as u64;
        for (&number, block) in self.blocks.range(number(offset)..=number(end)) {
            let at = number * BLOCK_BYTES as u64;
            let (from, to) = (offset.max(at), end.min(at + BLOCK_BYTES as u64));
            if from < to {
                into[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&block[(from - at) as usize..(to - at) as usize]);
            }
        }
        Ok(())
    }

    /// Caches `bytes`. They are written to the file by the next flush, or sooner.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check(offset, bytes.len())?;
        // If the cache cannot be written out, it takes nothing more: otherwise a guest could fill the memory.
        if self.unflushed_bytes() > CACHE_BYTES_MAX {
            self.write_out()?;
        }
        let mut rest = bytes;
        let mut offset = offset;
        while !rest.is_empty() {
            let inside = (offset % BLOCK_BYTES as u64) as usize;
            let (part, after) = rest.split_at(rest.len().min(BLOCK_BYTES - inside));
            let whole = part.len() == BLOCK_BYTES;
            self.block(number(offset), whole)?[inside..inside + part.len()].copy_from_slice(part);
            offset += part.len() as u64;
            rest = after;
        }
        if self.unflushed_bytes() > CACHE_BYTES_MAX {
            self.write_out()?;
        }
        Ok(())
    }

    /// Writes everything to the file, and the file to the host's disk.
    fn flush(&mut self) -> io::Result<()> {
        self.write_out()?;
        self.file.flush()
    }
}

fn number(offset: u64) -> u64 {
    offset / BLOCK_BYTES as u64
}
