//! The write cache of a *durable disk*, which loses its unflushed writes in a simulated power cut. The cache holds
//! writes and discards until the guest flushes. Without it, killing the VMM would lose almost nothing, because the
//! writes would already be in the host's page cache.
//!
//! A real disk writes some of its cache out when the cache is full. This one never does, because that would hide a
//! missing `fsync` after a large write. To bound its memory, it moves changes to a temporary file instead (see
//! `spill`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;

use super::device::BlockDevice;
use super::spill::{BLOCK_BYTES, Spill};
use crate::base::splitmix;

/// When the written blocks or the discarded ranges in memory reach their limit, all of them move to the spill file.
const MEMORY_BYTES_MAX: usize = 64 << 20;
const DISCARDS_MAX: usize = 256;
/// The most bytes of adjacent blocks that are written at once.
const RUN_BYTES_MAX: usize = 4 << 20;

type CacheBlock = Box<[u8; BLOCK_BYTES]>;

/// A disk, and the changes that have not been written to it yet. Dropping the cache loses these changes.
///
/// The content consists of four layers, in which a newer one hides the older ones. From oldest to newest, they are
/// `disk`, `spill`, `discarded` and `blocks`.
pub(super) struct Cache {
    disk: Box<dyn BlockDevice + Send>,
    size_bytes: u64,
    spill: Spill,
    /// The byte ranges that have been discarded.
    discarded: Vec<Range<u64>>,
    /// The complete content of each written block, by block number.
    blocks: BTreeMap<u64, CacheBlock>,
}

impl Cache {
    /// Creates an empty cache for `disk`. If that is shorter than `size_bytes`, the rest reads as zeros. `scratch` is
    /// an empty file to spill to.
    pub(super) fn new(
        disk: impl BlockDevice + Send + 'static,
        size_bytes: u64,
        scratch: File,
    ) -> Self {
        Self {
            disk: Box::new(disk),
            size_bytes,
            spill: Spill::new(scratch),
            discarded: Vec::new(),
            blocks: BTreeMap::new(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    /// Simulates a power cut. Without a seed, all unflushed changes are lost. With one, the cut is *torn*: each written
    /// block still reaches the disk with a probability of one half, and only the discards are all lost.
    pub(super) fn lose_power(mut self, seed: Option<u64>) -> io::Result<()> {
        let Some(seed) = seed else { return Ok(()) };
        // The choice only depends on the seed and the block's number, so it is the same in memory and in the spill
        // file.
        let survives = |number| splitmix::after(seed, number) & 1 == 1;
        self.spill.retain_writes(survives)?;
        self.discarded.clear();
        self.blocks.retain(|number, _| survives(*number));
        self.flush()
    }

    /// Returns a block in memory for writing. If it is not there yet, it is first read from the older layers, unless
    /// the caller is going to overwrite all of it.
    fn cached_block(&mut self, number: u64, overwrites_all: bool) -> io::Result<&mut CacheBlock> {
        let zeros = || Box::new([0; BLOCK_BYTES]);
        if !overwrites_all && !self.blocks.contains_key(&number) {
            let mut block = zeros();
            let length = block_length(number, self.size_bytes);
            self.read(block_start(number), &mut block[..length])?;
            self.blocks.insert(number, block);
        }
        Ok(self.blocks.entry(number).or_insert_with(zeros))
    }

    /// Moves all changes from memory to the spill file. If that fails, they stay in memory. The discards go first,
    /// because the file keeps only the last change of each block, and `blocks` is the newer layer.
    fn spill_all(&mut self) -> io::Result<()> {
        for range in self.discarded.clone() {
            // The spill file only tracks whole blocks. A partly discarded block is loaded, which zeroes that part, and
            // is then spilled as a written block.
            for edge in [range.start, range.end] {
                if !edge.is_multiple_of(BLOCK_BYTES as u64) {
                    self.cached_block(block_number(edge), false)?;
                }
            }
            let start = range.start.next_multiple_of(BLOCK_BYTES as u64);
            let end = block_start(block_number(range.end));
            self.spill.discard(start..end)?;
        }

        write_runs(&self.blocks, self.size_bytes, |offset, run| self.spill.write(offset, run))?;
        self.discarded.clear();
        self.blocks.clear();
        Ok(())
    }

    /// Fails unless the range lies within the disk.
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

        // Apply the layers from oldest to newest.
        self.disk.read(offset, into)?;
        self.spill.overlay_onto(offset, into)?;
        for range in &self.discarded {
            zero_range(into, offset, range);
        }
        let end = offset + into.len() as u64;
        for (&number, block) in self.blocks.range(block_number(offset)..=block_number(end)) {
            // Copy the part of the block that overlaps the request.
            let block_offset = block_start(number);
            let from = offset.max(block_offset);
            let to = end.min(block_offset + BLOCK_BYTES as u64);
            if from < to {
                let source = &block[(from - block_offset) as usize..(to - block_offset) as usize];
                into[(from - offset) as usize..(to - offset) as usize].copy_from_slice(source);
            }
        }
        Ok(())
    }

    /// Caches `bytes` until the next flush.
    fn write(&mut self, mut offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check_bounds(offset, bytes.len())?;
        // If spilling fails, so does the write. Otherwise a guest could fill this process's memory.
        if self.memory_bytes() >= MEMORY_BYTES_MAX {
            self.spill_all()?;
        }

        let mut remaining = bytes;
        while !remaining.is_empty() {
            let offset_in_block = (offset % BLOCK_BYTES as u64) as usize;
            let length = remaining.len().min(BLOCK_BYTES - offset_in_block);
            let block = self.cached_block(block_number(offset), length == BLOCK_BYTES)?;
            block[offset_in_block..offset_in_block + length].copy_from_slice(&remaining[..length]);
            offset += length as u64;
            remaining = &remaining[length..];
        }
        Ok(())
    }

    /// Makes only these bytes durable. Other unflushed writes can still be lost.
    fn write_through(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(offset, bytes)?;
        // The older layers may contain stale data or a discard for this range. A later flush writes those layers first,
        // so if this process died halfway through it, this durable write would be undone. Spilling merges the layers,
        // which leaves only the newest version of each block.
        if !self.spill.is_empty() || !self.discarded.is_empty() {
            self.spill_all()?;
        }
        self.disk.write_through(offset, bytes)
    }

    fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        self.check_bounds(range.end, 0)?;
        if self.discarded.len() >= DISCARDS_MAX {
            self.spill_all()?;
        }

        // Cached blocks hide the discarded ranges, so this discard must be applied to them directly.
        let numbers = block_number(range.start)..=block_number(range.end);
        for (&number, block) in self.blocks.range_mut(numbers) {
            zero_range(&mut block[..], block_start(number), &range);
        }
        match self.discarded.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.discarded.push(range),
        }
        Ok(())
    }

    /// Writes all layers to the disk, oldest first, and flushes it. After an error, it can be called again.
    fn flush(&mut self) -> io::Result<()> {
        self.spill.write_back(&mut *self.disk, self.size_bytes)?;

        for range in &self.discarded {
            self.disk.discard(range.clone())?;
        }
        self.discarded.clear();

        write_runs(&self.blocks, self.size_bytes, |offset, run| self.disk.write(offset, run))?;
        self.blocks.clear();
        self.disk.flush()
    }
}

/// Calls `write` with the offset and the bytes of each run of adjacent blocks. A run may be empty.
fn write_runs(
    blocks: &BTreeMap<u64, CacheBlock>,
    size_bytes: u64,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut run: Vec<u8> = Vec::new();
    let mut run_offset = 0;
    let mut next_number = 0;
    for (&number, block) in blocks {
        if number != next_number || run.len() >= RUN_BYTES_MAX {
            write(run_offset, &run)?;
            run.clear();
            run_offset = block_start(number);
        }
        run.extend_from_slice(&block[..block_length(number, size_bytes)]);
        next_number = number + 1;
    }
    write(run_offset, &run)
}

fn block_number(offset: u64) -> u64 {
    offset / BLOCK_BYTES as u64
}

fn block_start(number: u64) -> u64 {
    number * BLOCK_BYTES as u64
}

/// The number of bytes in a block. The last block is short if the disk ends inside it.
fn block_length(number: u64, size_bytes: u64) -> usize {
    (size_bytes - block_start(number)).min(BLOCK_BYTES as u64) as usize
}

/// Zeroes the part of `bytes` that lies in `range` of the disk. `bytes` is the disk's content at `offset`.
fn zero_range(bytes: &mut [u8], offset: u64, range: &Range<u64>) {
    let length = bytes.len() as u64;
    let from = range.start.saturating_sub(offset).min(length) as usize;
    let to = range.end.saturating_sub(offset).min(length) as usize;
    bytes[from..to].fill(0);
}
