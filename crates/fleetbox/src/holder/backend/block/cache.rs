//! Owns the blocks of a file that were written and not flushed. It must not know who writes them.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::device::BlockDevice;
use crate::base::splitmix;

const BLOCK_BYTES: usize = 4096;
/// A fuller cache is written out without a flush, as disks do.
const CACHE_BYTES_MAX: usize = 64 << 20;
const DISCARDS_MAX: usize = 256;

type CacheBlock = Box<[u8; BLOCK_BYTES]>;

/// A file, and the blocks that are not written to it yet. Dropping the cache loses these blocks.
pub(super) struct Cache {
    file: Box<dyn BlockDevice + Send>,
    size_bytes: u64,
    blocks: BTreeMap<u64, CacheBlock>,
    /// What was discarded. It lies below the blocks.
    discarded: Vec<Range<u64>>,
}

impl Cache {
    /// A cache for `file`. The bytes from the file's end up to the size read as zeros.
    pub(super) fn new(file: impl BlockDevice + Send + 'static, size_bytes: u64) -> Self {
        Self { file: Box::new(file), size_bytes, blocks: BTreeMap::new(), discarded: Vec::new() }
    }

    pub(super) fn unflushed_bytes(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    /// Loses what is cached. With a seed, each block is written instead with a probability of one half.
    pub(super) fn lose_power(mut self, seed: Option<u64>) -> io::Result<()> {
        self.discarded.clear();
        self.blocks
            .retain(|number, _| seed.is_some_and(|seed| splitmix::after(seed, *number) & 1 == 1));
        self.flush()
    }

    /// The cached block. A new block is read from the file, unless it will be overwritten completely.
    fn block(&mut self, number: u64, overwritten: bool) -> io::Result<&mut CacheBlock> {
        match self.blocks.entry(number) {
            std::collections::btree_map::Entry::Occupied(known) => Ok(known.into_mut()),
            std::collections::btree_map::Entry::Vacant(free) => {
                let mut block = Box::new([0; BLOCK_BYTES]);
                if !overwritten {
                    let at = number * BLOCK_BYTES as u64;
                    self.file.read(at, &mut block[..length_of(number, self.size_bytes)])?;
                    self.discarded.iter().for_each(|range| clear(&mut block[..], at, range));
                }
                Ok(free.insert(block))
            }
        }
    }

    /// Writes all blocks to the file, adjacent ones together. If any write fails, all blocks stay cached.
    fn write_out(&mut self) -> io::Result<()> {
        self.discarded.iter().try_for_each(|range| self.file.discard(range.clone()))?;
        self.discarded.clear();
        let mut run: Vec<u8> = Vec::new();
        let mut start = 0;
        let mut next = 0;
        for (&number, block) in &self.blocks {
            if number != next || run.len() >= CACHE_BYTES_MAX / 16 {
                self.file.write(start, &run)?;
                run.clear();
                start = number * BLOCK_BYTES as u64;
            }
            run.extend_from_slice(&block[..length_of(number, self.size_bytes)]);
            next = number + 1;
        }
        self.file.write(start, &run)?;
        self.blocks.clear();
        Ok(())
    }

    pub(super) fn check(&self, offset: u64, length: usize) -> io::Result<()> {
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
        self.discarded.iter().for_each(|range| clear(into, offset, range));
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

    fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        self.check(range.end, 0)?;
        if self.discarded.len() >= DISCARDS_MAX {
            self.write_out()?;
        }
        for (number, block) in self.blocks.range_mut(number(range.start)..=number(range.end)) {
            clear(&mut block[..], number * BLOCK_BYTES as u64, &range);
        }
        match self.discarded.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.discarded.push(range),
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

/// A disk may end inside its last block.
fn length_of(number: u64, size_bytes: u64) -> usize {
    (size_bytes - number * BLOCK_BYTES as u64).min(BLOCK_BYTES as u64) as usize
}

/// Zeroes those of the bytes from `offset` on that are in the range.
fn clear(bytes: &mut [u8], offset: u64, range: &Range<u64>) {
    let [from, to] = [range.start, range.end]
        .map(|at| at.saturating_sub(offset).min(bytes.len() as u64) as usize);
    bytes[from..to].fill(0);
}
