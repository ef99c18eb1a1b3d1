//! Reads the L1 and L2 tables of a qcow2 image, which say where in the file each cluster of the disk is stored.
//!
//! An L1 entry holds the file offset of an L2 table, or 0 if that region of the disk is unallocated. An L2 entry
//! describes one cluster, in one of two forms:
//!
//! ```text
//! standard:    bit 62 clear; bits 9-55: file offset, or 0 if unallocated; bit 0: reads as zeros
//! compressed:  bit 62 set; below it: a sector count, then the file offset of the compressed stream
//! ```
//!
//! With *extended L2 entries*, a second word follows each entry and splits its cluster into 32 *subclusters*. Bits 0-31
//! say which subclusters are allocated, and bits 32-63 which read as zeros. Nothing here reads a cluster's data.

use super::QcowSource;
use super::header::{Compression, QcowHeader, SECTOR_BYTES};
use crate::base::error::Result;
use crate::disk::space;

/// Tables consist of 64-bit words.
const WORD_BYTES: usize = 8;
/// The file offset in an L1 entry or a standard L2 entry.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const FLAG_COMPRESSED: u64 = 1 << 62;
pub(super) const FLAG_ZERO: u64 = 1;
const SUBCLUSTERS: usize = 32;

/// Where the content of a cluster or subcluster is stored. Offsets are file offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterMapping {
    /// The content comes from the backing file, or is zeros if there is none.
    Unallocated,
    /// The content is zeros, whatever the backing file contains.
    Zero,
    /// The content is stored uncompressed.
    Plain { offset: u64 },
    /// `length` is rounded up to a sector boundary, so it may reach beyond the end of the stream and of the file.
    Compressed { offset: u64, length: usize },
}

/// A range of the disk with a single mapping, usually one cluster or subcluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct MappedRange {
    pub mapping: ClusterMapping,
    pub bytes: usize,
}

impl MappedRange {
    /// Whether this range and the `next` one on the disk can be treated as one: they are contiguous in the file, both
    /// unallocated, or both zero.
    pub(super) fn continues_into(&self, next: &Self) -> bool {
        match (self.mapping, next.mapping) {
            (ClusterMapping::Plain { offset }, ClusterMapping::Plain { offset: next_offset }) => {
                offset.checked_add(self.bytes as u64) == Some(next_offset)
            }
            (ClusterMapping::Unallocated, ClusterMapping::Unallocated)
            | (ClusterMapping::Zero, ClusterMapping::Zero) => true,
            _ => false,
        }
    }
}

/// Reads the L1 table. Returns the file offset of the L2 table for each region of the disk, or 0 if it has none.
pub(super) fn read_l1(source: &QcowSource<'_>, header: &QcowHeader) -> Result<Vec<u64>> {
    let entries = read_words(source, header.l1_offset, header.l1_entries)?;
    let l1_table: Vec<u64> = entries.into_iter().map(|entry| entry & OFFSET_MASK).collect();

    let mut l2_offsets: Vec<u64> = l1_table.iter().copied().filter(|offset| *offset != 0).collect();
    let cluster_bytes = header.cluster_bytes() as u64;
    if l2_offsets.iter().any(|offset| !offset.is_multiple_of(cluster_bytes)) {
        return Err(source.damaged("a table is not aligned to a cluster"));
    }

    // By reusing one L2 table, a small file could repeat the same data all over a huge disk.
    l2_offsets.sort_unstable();
    if l2_offsets.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(source.damaged("the same table maps two different regions of the disk"));
    }
    Ok(l1_table)
}

/// Reads `entry_count` entries from the L2 table at `l2_offset`. Returns one range for each cluster, or for each
/// subcluster if the cluster is split.
pub(super) fn read_l2(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    l2_offset: u64,
    first_entry: usize,
    entry_count: usize,
) -> Result<Vec<MappedRange>> {
    let words_per_entry = if header.has_subclusters { 2 } else { 1 };
    let start = l2_offset.saturating_add((first_entry * words_per_entry * WORD_BYTES) as u64);
    let words = read_words(source, start, entry_count * words_per_entry)?;

    let mut ranges = Vec::with_capacity(entry_count);
    for entry in words.chunks_exact(words_per_entry) {
        let cluster = parse_l2_entry(source, header, entry[0])?;
        // A compressed cluster is never split.
        let is_compressed = matches!(cluster, ClusterMapping::Compressed { .. });
        if !header.has_subclusters || is_compressed {
            ranges.push(MappedRange { mapping: cluster, bytes: header.cluster_bytes() });
            continue;
        }
        for index in 0..SUBCLUSTERS {
            let mapping = subcluster_mapping(source, header, cluster, entry[1], index)?;
            ranges.push(MappedRange { mapping, bytes: header.cluster_bytes() / SUBCLUSTERS });
        }
    }
    Ok(ranges)
}

/// Decodes the first word of an L2 entry.
fn parse_l2_entry(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    entry: u64,
) -> Result<ClusterMapping> {
    if entry & FLAG_COMPRESSED != 0 {
        // The sector count and the offset share 62 bits. Larger clusters need more of them for the count.
        let count_bits = header.cluster_bits - 8;
        let offset_bits = 62 - count_bits;
        let offset = entry & ((1 << offset_bits) - 1);
        // The stream may start in the middle of a sector, and the stored count leaves out that first sector.
        let sectors = ((entry & (FLAG_COMPRESSED - 1)) >> offset_bits) + 1;
        let length = (sectors * SECTOR_BYTES - offset % SECTOR_BYTES) as usize;
        if offset >= source.length_bytes {
            return Err(source.damaged("compressed data is beyond its end (it may be truncated)"));
        }
        return Ok(ClusterMapping::Compressed { offset, length });
    }

    // Extended entries mark zeros in their bitmap instead.
    if header.has_zero_flag && !header.has_subclusters && entry & FLAG_ZERO != 0 {
        return Ok(ClusterMapping::Zero);
    }
    let offset = entry & OFFSET_MASK;
    if offset == 0 {
        return Ok(ClusterMapping::Unallocated);
    }
    if !offset.is_multiple_of(header.cluster_bytes() as u64) {
        return Err(source.damaged("a cluster offset is invalid"));
    }
    Ok(ClusterMapping::Plain { offset })
}

/// Decodes subcluster `index` of `cluster`. `bitmap` is the second word of its extended L2 entry.
fn subcluster_mapping(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    cluster: ClusterMapping,
    bitmap: u64,
    index: usize,
) -> Result<ClusterMapping> {
    let is_allocated = (bitmap >> index) & 1 != 0;
    let is_zero = (bitmap >> (index + SUBCLUSTERS)) & 1 != 0;
    if !is_allocated {
        return Ok(if is_zero { ClusterMapping::Zero } else { ClusterMapping::Unallocated });
    }

    // An allocated subcluster needs a cluster to be stored in, and cannot also be zero.
    match cluster {
        ClusterMapping::Plain { offset } if !is_zero => {
            let offset_in_cluster = index * (header.cluster_bytes() / SUBCLUSTERS);
            Ok(ClusterMapping::Plain { offset: offset + offset_in_cluster as u64 })
        }
        _ => Err(source.damaged("a subcluster has contradictory flags")),
    }
}

/// Walks all L2 tables and returns how many bytes of the disk contain data. `check_cancel` is called before each read.
///
/// Many entries can point to the same data, so a small file could fill the host's disk when it is converted. An image
/// is therefore refused if it maps more data than a file of its length can hold, or more than the limit for all images.
pub(super) fn mapped_bytes(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    l1_table: &[u64],
    mut check_cancel: impl FnMut() -> Result<()>,
) -> Result<u64> {
    /// Each entry can expand to 32 ranges, so reading a whole table at once could take a lot of memory.
    const ENTRIES_PER_READ_MAX: usize = 4096;
    let entries_per_read = header.l2_entries().min(ENTRIES_PER_READ_MAX);

    let mut plain_bytes = 0u64;
    let mut compressed_clusters = 0u64;
    for &l2_offset in l1_table.iter().filter(|offset| **offset != 0) {
        for first_entry in (0..header.l2_entries()).step_by(entries_per_read) {
            check_cancel()?;
            for range in read_l2(source, header, l2_offset, first_entry, entries_per_read)? {
                match range.mapping {
                    ClusterMapping::Unallocated | ClusterMapping::Zero => {}
                    ClusterMapping::Plain { .. } => plain_bytes += range.bytes as u64,
                    ClusterMapping::Compressed { .. } => compressed_clusters += 1,
                }
            }
        }
    }

    let cluster_bytes = header.cluster_bytes() as u64;
    // The entries give compressed lengths only in whole sectors, which neighboring streams share, so their sum can
    // exceed the length of a valid file. Each stream is instead charged the least that it can occupy.
    let smallest_stream_bytes = match header.compression {
        // Deflate compresses by a factor of 1032 at most.
        Compression::Deflate => (cluster_bytes / 1032).max(4),
        // A magic number, a frame header, and one block with one repeated byte.
        Compression::Zstd => 10,
    };
    // The length is rounded up because the file's last cluster may end early.
    if plain_bytes > source.length_bytes.next_multiple_of(cluster_bytes)
        || compressed_clusters > source.length_bytes / smallest_stream_bytes
    {
        return Err(source.damaged("its tables claim more data than the file contains"));
    }

    let mapped_bytes = plain_bytes + (compressed_clusters << header.cluster_bits);
    if mapped_bytes > space::DATA_BYTES_MAX {
        return Err(source.damaged(&format!(
            "it unpacks to {} GiB, but the maximum is {}",
            mapped_bytes >> 30,
            space::DATA_BYTES_MAX >> 30
        )));
    }
    Ok(mapped_bytes)
}

fn read_words(source: &QcowSource<'_>, offset: u64, count: usize) -> Result<Vec<u64>> {
    // Check the bounds first, so that nothing is allocated for a table that the file cannot hold.
    let end = (count as u64).saturating_mul(WORD_BYTES as u64).saturating_add(offset);
    if end > source.length_bytes {
        return Err(source.damaged("a table is beyond its end (it may be truncated)"));
    }

    let mut bytes = vec![0; count * WORD_BYTES];
    source.read_at(&mut bytes, offset)?;
    let (words, _) = bytes.as_chunks::<WORD_BYTES>();
    Ok(words.iter().map(|word| u64::from_be_bytes(*word)).collect())
}
