//! Owns the blocks of a file that were written and not flushed. It must not know who writes them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;

use super::device::BlockDevice;
use super::spill::{BLOCK_BYTES, Spill};
use crate::base::splitmix;

/// Beyond these limits, the changes in memory move to the spill file.
const MEMORY_BYTES_MAX: usize = 64 << 20;
const DISCARDS_MAX: usize = 256;
/// The most bytes of adjacent blocks that are written at once.
const RUN_BYTES_MAX: usize = 4 << 20;

type CacheBlock = Box<[u8; BLOCK_BYTES]>;

/// A file, and the changes that are not written to it yet. Dropping the cache loses these changes.
///
/// A real disk writes a full cache out. This one never does, because that would hide a missing `fsync` after a large write.
/// From the oldest to the newest, the layers are `file`, `spill`, `discarded` and `blocks`.
pub(super) struct Cache {
    file: Box<dyn BlockDevice + Send>,
    size_bytes: u64,
    spill: Spill,
    discarded: Vec<Range<u64>>,
    blocks: BTreeMap<u64, CacheBlock>,
}

impl Cache {
    /// A cache for `file`. The bytes from the file's end up to the size read as zeros. `scratch` is an empty file.
    pub(super) fn new(
        file: impl BlockDevice + Send + 'static,
        size_bytes: u64,
        scratch: File,
    ) -> Self {
        Self {
            file: Box::new(file),
            size_bytes,
            spill: Spill::new(scratch),
            discarded: Vec::new(),
            blocks: BTreeMap::new(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    /// Loses what is cached. With a seed, each block is written instead with a probability of one half.
    pub(super) fn lose_power(mut self, seed: Option<u64>) -> io::Result<()> {
        let Some(seed) = seed else { return Ok(()) };
        let keeps = |number| splitmix::after(seed, number) & 1 == 1;
        self.spill.retain_writes(keeps)?;
        self.discarded.clear();
        self.blocks.retain(|number, _| keeps(*number));
        self.flush()
    }

    /// The block in memory. A new block is read from the older layers, unless it will be overwritten completely.
    fn cached_block(&mut self, number: u64, overwritten: bool) -> io::Result<&mut CacheBlock> {
        let zeros = || Box::new([0; BLOCK_BYTES]);
        if !overwritten && !self.blocks.contains_key(&number) {
            let mut block = zeros();
            let length = block_length(number, self.size_bytes);
            self.read(number * BLOCK_BYTES as u64, &mut block[..length])?;
            self.blocks.insert(number, block);
        }
        Ok(self.blocks.entry(number).or_insert_with(zeros))
    }

    /// Moves all changes from memory to the spill file. If that fails, they stay in memory.
    fn spill_all(&mut self) -> io::Result<()> {
        for range in self.discarded.clone() {
            // The spill file knows only whole blocks, so a partly discarded block becomes a written one.
            for edge in [range.start, range.end] {
                if !edge.is_multiple_of(BLOCK_BYTES as u64) {
                    self.cached_block(block_number(edge), false)?;
                }
            }
            let start = range.start.next_multiple_of(BLOCK_BYTES as u64);
            let end = block_number(range.end) * BLOCK_BYTES as u64;
            self.spill.discard(start..end)?;
        }
        write_runs(&self.blocks, self.size_bytes, |offset, run| self.spill.write(offset, run))?;
        self.discarded.clear();
        self.blocks.clear();
        Ok(())
    }

    pub(super) fn check_bounds(&self, offset: u64, length: usize) -> io::Result<()> {
        match offset.checked_add(length as u64) {
            Some(end) if end <= self.size_bytes => Ok(()),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

impl BlockDevice for Cache {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.check_bounds(offset, into.len())?;
        self.file.read(offset, into)?;
        self.spill.overlay_onto(offset, into)?;
        let end = offset + into.len() as u64;
        self.discarded.iter().for_each(|range| zero_range(into, offset, range));
        for (&number, block) in self.blocks.range(block_number(offset)..=block_number(end)) {
            let at = number * BLOCK_BYTES as u64;
            let (from, to) = (offset.max(at), end.min(at + BLOCK_BYTES as u64));
            if from < to {
                into[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&block[(from - at) as usize..(to - at) as usize]);
            }
        }
        Ok(())
    }

    /// Caches `bytes`. They are written to the file by the next flush.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check_bounds(offset, bytes.len())?;
        // If the cache cannot spill, it takes nothing more: otherwise a guest could fill the memory.
        if self.memory_bytes() >= MEMORY_BYTES_MAX {
            self.spill_all()?;
        }
        let mut rest = bytes;
        let mut offset = offset;
        while !rest.is_empty() {
            let inside = (offset % BLOCK_BYTES as u64) as usize;
            let (part, after) = rest.split_at(rest.len().min(BLOCK_BYTES - inside));
            let whole = part.len() == BLOCK_BYTES;
            self.cached_block(block_number(offset), whole)?[inside..inside + part.len()]
                .copy_from_slice(part);
            offset += part.len() as u64;
            rest = after;
        }
        Ok(())
    }

    /// Makes only these bytes durable. Other unflushed writes can still be lost.
    fn write_through(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(offset, bytes)?;
        // A flush writes the older layers first, and would undo this write if the holder died halfway. Spilling merges the
        // layers.
        if !self.spill.is_empty() || !self.discarded.is_empty() {
            self.spill_all()?;
        }
        self.file.write_through(offset, bytes)
    }

    fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        self.check_bounds(range.end, 0)?;
        if self.discarded.len() >= DISCARDS_MAX {
            self.spill_all()?;
        }
        for (number, block) in
            self.blocks.range_mut(block_number(range.start)..=block_number(range.end))
        {
            zero_range(&mut block[..], number * BLOCK_BYTES as u64, &range);
        }
        match self.discarded.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.discarded.push(range),
        }
        Ok(())
    }

    /// Writes everything to the file, and the file to the host's disk. After an error it can be called again.
    fn flush(&mut self) -> io::Result<()> {
        self.spill.write_back(&mut *self.file, self.size_bytes)?;
        self.discarded.iter().try_for_each(|range| self.file.discard(range.clone()))?;
        self.discarded.clear();
        write_runs(&self.blocks, self.size_bytes, |offset, run| self.file.write(offset, run))?;
        self.blocks.clear();
        self.file.flush()
    }
}

/// Calls `write` with the offset and the bytes of all blocks, adjacent ones together.
fn write_runs(
    blocks: &BTreeMap<u64, CacheBlock>,
    size_bytes: u64,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut run: Vec<u8> = Vec::new();
    let mut start = 0;
    let mut next = 0;
    for (&number, block) in blocks {
        if number != next || run.len() >= RUN_BYTES_MAX {
            write(start, &run)?;
            run.clear();
            start = number * BLOCK_BYTES as u64;
        }
        run.extend_from_slice(&block[..block_length(number, size_bytes)]);
        next = number + 1;
    }
    write(start, &run)
}

fn block_number(offset: u64) -> u64 {
    offset / BLOCK_BYTES as u64
}

/// A disk may end inside its last block.
fn block_length(number: u64, size_bytes: u64) -> usize {
    (size_bytes - number * BLOCK_BYTES as u64).min(BLOCK_BYTES as u64) as usize
}

/// Zeroes those of the bytes from `offset` on that are in the range.
fn zero_range(bytes: &mut [u8], offset: u64, range: &Range<u64>) {
    let [from, to] = [range.start, range.end]
        .map(|at| at.saturating_sub(offset).min(bytes.len() as u64) as usize);
    bytes[from..to].fill(0);
}
