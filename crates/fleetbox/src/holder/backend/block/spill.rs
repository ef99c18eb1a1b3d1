//! Stores the unflushed writes and discards of a *durable disk* (one that loses them in a simulated power cut) that do
//! not fit into the `cache`'s memory. The cache decides when they reach the disk. They wait in an unnamed temporary
//! file, which disappears however this process ends.
//!
//! An index of blocks in memory would grow with what the guest writes. So the disk is divided into *regions* of 64 MiB,
//! and memory only holds one entry for each region that has changed. Such a region gets a *slot* in the sparse file:
//!
//! ```text
//! │ one state byte for each block │ the data of each block, at its offset within the region │
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::device::BlockDevice;

/// The unit in which data is kept or lost in a *torn* power cut, where only some unflushed writes reach the disk.
pub(super) const BLOCK_BYTES: usize = 4096;
const REGION_BLOCKS: usize = 16 * 1024;
const REGION_BYTES: u64 = (REGION_BLOCKS * BLOCK_BYTES) as u64;
const SLOT_BYTES: u64 = REGION_BLOCKS as u64 + REGION_BYTES;
/// The most bytes that are copied to the disk at once.
const COPY_BYTES_MAX: usize = 1 << 20;
/// How often a long write-back flushes the disk. A qcow2 overlay keeps a list of its new clusters in memory until it is
/// flushed, and this bounds that list.
const COPIES_PER_FLUSH: usize = 4096;

// The values of a block's state byte.
const UNCHANGED: u8 = 0;
const WRITTEN: u8 = 1;
const DISCARDED: u8 = 2;

#[derive(Clone, Copy)]
enum Region {
    /// The whole region is discarded. This needs no slot, so trimming a huge disk is cheap.
    Discarded,
    /// The region has a slot, at this offset in the file.
    Stored(u64),
}

/// A byte range of the disk, within one region, whose blocks are all in the same state.
struct ChangedRange {
    range: Range<u64>,
    change: Change,
}

enum Change {
    Written { file_offset: u64 },
    Discarded,
}

/// Changes to whole blocks of a disk. Only the latest change of each block is kept.
pub(super) struct Spill {
    file: File,
    /// The regions that have changed, by region number.
    regions: BTreeMap<u64, Region>,
    /// The file offset for the next new slot.
    next_slot: u64,
}

impl Spill {
    pub(super) fn new(file: File) -> Self {
        Self { file, regions: BTreeMap::new(), next_slot: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Stores whole blocks. Only the last block of the disk may be short.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        for part in split_by_region(offset..offset + bytes.len() as u64) {
            let slot = self.ensure_slot(part.start / REGION_BYTES)?;
            let data = &bytes[(part.start - offset) as usize..(part.end - offset) as usize];
            // The data is written first, so that no block is marked as written without it if the host's disk is full.
            self.file.write_all_at(data, data_offset(slot, part.start))?;
            self.set_states(slot, &part, WRITTEN)?;
        }
        Ok(())
    }

    /// Discards whole blocks.
    pub(super) fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        for part in split_by_region(range) {
            let number = part.start / REGION_BYTES;
            // Slots are only freed by a write-back. So a region that has one keeps it, or a guest could grow the file
            // without limit by writing and discarding in turn.
            let has_slot = matches!(self.regions.get(&number), Some(Region::Stored(_)));
            let is_whole_region = part.end - part.start == REGION_BYTES;
            if is_whole_region && !has_slot {
                self.regions.insert(number, Region::Discarded);
            } else {
                let slot = self.ensure_slot(number)?;
                self.set_states(slot, &part, DISCARDED)?;
            }
        }
        Ok(())
    }

    /// Applies the changes to `bytes`, which were read from the disk at `offset`.
    pub(super) fn overlay_onto(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        for part in split_by_region(offset..offset + bytes.len() as u64) {
            for ChangedRange { range, change } in self.changed_ranges(&part)? {
                let into =
                    &mut bytes[(range.start - offset) as usize..(range.end - offset) as usize];
                match change {
                    Change::Written { file_offset } => {
                        self.file.read_exact_at(into, file_offset)?;
                    }
                    Change::Discarded => into.fill(0),
                }
            }
        }
        Ok(())
    }

    /// Simulates a torn power cut: forgets all discards, and each written block whose number `keeps` rejects.
    pub(super) fn retain_writes(&mut self, keeps: impl Fn(u64) -> bool) -> io::Result<()> {
        self.regions.retain(|_, region| matches!(region, Region::Stored(_)));
        let mut states = vec![UNCHANGED; REGION_BLOCKS];
        for (number, region) in &self.regions {
            let Region::Stored(slot) = *region else { continue };
            self.file.read_exact_at(&mut states, slot)?;
            let first_block = number * REGION_BLOCKS as u64;
            for (block, state) in (first_block..).zip(&mut states) {
                if *state != WRITTEN || !keeps(block) {
                    *state = UNCHANGED;
                }
            }
            self.file.write_all_at(&states, slot)?;
        }
        Ok(())
    }

    /// Moves all changes to the disk. After an error it can be called again.
    pub(super) fn write_back(
        &mut self,
        disk: &mut dyn BlockDevice,
        disk_bytes: u64,
    ) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let mut buffer = vec![0; COPY_BYTES_MAX];
        let mut copies = 0;
        for number in self.regions.keys() {
            let start = number * REGION_BYTES;
            let region = start..disk_bytes.min(start + REGION_BYTES);
            for ChangedRange { range, change } in self.changed_ranges(&region)? {
                let Change::Written { file_offset } = change else {
                    disk.discard(range)?;
                    continue;
                };
                for offset in range.clone().step_by(COPY_BYTES_MAX) {
                    let length = COPY_BYTES_MAX.min((range.end - offset) as usize);
                    let data = &mut buffer[..length];
                    self.file.read_exact_at(data, file_offset + (offset - range.start))?;
                    disk.write(offset, data)?;
                    copies += 1;
                    if copies % COPIES_PER_FLUSH == 0 {
                        disk.flush()?;
                    }
                }
            }
        }

        // Nothing is forgotten until everything is written, so a retry simply starts over.
        self.regions.clear();
        self.next_slot = 0;
        self.file.set_len(0)
    }

    /// Lists the changes within `part`, a byte range of the disk that must lie in one region.
    fn changed_ranges(&self, part: &Range<u64>) -> io::Result<Vec<ChangedRange>> {
        let slot = match self.regions.get(&(part.start / REGION_BYTES)) {
            None => return Ok(Vec::new()),
            Some(Region::Discarded) => {
                return Ok(vec![ChangedRange { range: part.clone(), change: Change::Discarded }]);
            }
            Some(Region::Stored(slot)) => *slot,
        };
        let mut states = vec![UNCHANGED; block_count(part)];
        self.file.read_exact_at(&mut states, state_offset(slot, part.start))?;

        // Each run of blocks in the same state becomes one range. `part` may begin or end inside a block, so the ranges
        // are clipped to it.
        let mut changes = Vec::new();
        let mut run_start = part.start - part.start % BLOCK_BYTES as u64;
        for run in states.chunk_by(u8::eq) {
            let run_end = run_start + (run.len() * BLOCK_BYTES) as u64;
            let range = run_start.max(part.start)..run_end.min(part.end);
            run_start = run_end;
            let change = match run[0] {
                WRITTEN => Change::Written { file_offset: data_offset(slot, range.start) },
                DISCARDED => Change::Discarded,
                _ => continue,
            };
            changes.push(ChangedRange { range, change });
        }
        Ok(changes)
    }

    /// Returns the file offset of a region's slot. A new slot starts with all blocks in the state that the whole region
    /// had.
    fn ensure_slot(&mut self, number: u64) -> io::Result<u64> {
        let state = match self.regions.get(&number) {
            Some(Region::Stored(slot)) => return Ok(*slot),
            Some(Region::Discarded) => DISCARDED,
            None => UNCHANGED,
        };
        let slot = self.next_slot;
        self.set_states(slot, &(0..REGION_BYTES), state)?;
        self.regions.insert(number, Region::Stored(slot));
        self.next_slot += SLOT_BYTES;
        Ok(slot)
    }

    fn set_states(&self, slot: u64, part: &Range<u64>, state: u8) -> io::Result<()> {
        self.file.write_all_at(&vec![state; block_count(part)], state_offset(slot, part.start))
    }
}

/// The file offset of the state byte for the block that contains `disk_offset`.
fn state_offset(slot: u64, disk_offset: u64) -> u64 {
    slot + disk_offset % REGION_BYTES / BLOCK_BYTES as u64
}

/// The file offset at which the disk's byte at `disk_offset` is stored.
fn data_offset(slot: u64, disk_offset: u64) -> u64 {
    slot + REGION_BLOCKS as u64 + disk_offset % REGION_BYTES
}

/// How many blocks the range touches.
fn block_count(range: &Range<u64>) -> usize {
    (range.end.div_ceil(BLOCK_BYTES as u64) - range.start / BLOCK_BYTES as u64) as usize
}

/// Splits a range of the disk at the borders of regions.
fn split_by_region(mut rest: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let border = (rest.start + 1).next_multiple_of(REGION_BYTES);
        let part = rest.start..rest.end.min(border);
        rest.start = part.end;
        (!part.is_empty()).then_some(part)
    })
}
