//! Owns the two levels of mapping tables, which translate an offset on the disk to an offset in the file. It must not
//! read data clusters.

use super::QcowSource;
use super::header::{Compression, QcowHeader};
use crate::base::error::Result;
use crate::disk::space;

const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const FLAG_COMPRESSED: u64 = 1 << 62;
const FLAG_ZERO: u64 = 1;
/// The number of parts of a cluster, where clusters have parts.
const SUBCLUSTERS: usize = 32;

/// Where the content of one cluster of the disk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterMapping {
    /// The file does not have the cluster: it reads as the backing image does, or as zeros without one.
    Unallocated,
    /// The cluster reads as zeros.
    Zero,
    Plain {
        offset: u64,
    },
    /// The cluster is compressed. `length` is rounded up to sectors, so it may reach beyond the stream and the file.
    Compressed {
        offset: u64,
        length: usize,
    },
}

/// A cluster of the disk, or a part of one.
#[derive(Debug, Clone, Copy)]
pub(super) struct MappedRange {
    pub mapping: ClusterMapping,
    pub bytes: usize,
}

impl MappedRange {
    /// Whether the next piece of the disk follows this one in the file, or both have no data.
    pub(super) fn continues_into(&self, next: &Self) -> bool {
        match (self.mapping, next.mapping) {
            (ClusterMapping::Plain { offset }, ClusterMapping::Plain { offset: next }) => {
                offset.checked_add(self.bytes as u64) == Some(next)
            }
            (ClusterMapping::Unallocated, ClusterMapping::Unallocated)
            | (ClusterMapping::Zero, ClusterMapping::Zero) => true,
            _ => false,
        }
    }
}

/// Reads the first-level table: the offset of the second-level table for each stretch of the disk, or 0 for none. An
/// image that uses one table for two stretches is refused, because it repeats the same data.
pub(super) fn read_l1(source: &QcowSource<'_>, header: &QcowHeader) -> Result<Vec<u64>> {
    let table: Vec<u64> = read_entries(source, header.l1_offset, header.l1_entries)?
        .into_iter()
        .map(|entry| entry & OFFSET_MASK)
        .collect();
    let mut used: Vec<u64> = table.iter().copied().filter(|offset| *offset != 0).collect();
    used.sort_unstable();
    let l2_bytes = header.cluster_bytes() as u64;
    if used.iter().any(|offset| offset % l2_bytes != 0) {
        return Err(source.damaged("a table is not aligned to a cluster"));
    }
    if used.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(source.damaged("the same table maps two different regions of the disk"));
    }
    Ok(table)
}

/// Reads the pieces of `count` clusters from the second-level table at `l2_offset`, beginning with entry `first`.
pub(super) fn read_l2(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    l2_offset: u64,
    first: usize,
    count: usize,
) -> Result<Vec<MappedRange>> {
    let numbers = 1 + usize::from(header.has_subclusters);
    let begin = l2_offset.saturating_add((first * numbers * 8) as u64);
    let entries = read_entries(source, begin, count * numbers)?;
    let mut pieces = Vec::with_capacity(count);
    for entry in entries.chunks_exact(numbers) {
        let mapping = parse_l2_entry(source, header, entry[0])?;
        match (entry.get(1), mapping) {
            (Some(parts), ClusterMapping::Unallocated | ClusterMapping::Plain { .. }) => {
                for part in 0..SUBCLUSTERS {
                    let mapping = subcluster_mapping(source, header, mapping, *parts, part)?;
                    pieces
                        .push(MappedRange { mapping, bytes: header.cluster_bytes() / SUBCLUSTERS });
                }
            }
            _ => pieces.push(MappedRange { mapping, bytes: header.cluster_bytes() }),
        }
    }
    Ok(pieces)
}

/// Where one part of a cluster is. `parts` has a bit for each part with data, and 32 bits further one for each part that
/// reads as zeros.
fn subcluster_mapping(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    cluster: ClusterMapping,
    parts: u64,
    part: usize,
) -> Result<ClusterMapping> {
    let (has_data, is_zero) = (parts >> part & 1 != 0, parts >> (part + SUBCLUSTERS) & 1 != 0);
    match cluster {
        _ if is_zero && !has_data => Ok(ClusterMapping::Zero),
        _ if !has_data => Ok(ClusterMapping::Unallocated),
        ClusterMapping::Plain { offset } if !is_zero => {
            let begin = part * (header.cluster_bytes() / SUBCLUSTERS);
            Ok(ClusterMapping::Plain { offset: offset + begin as u64 })
        }
        _ => Err(source.damaged("a subcluster has contradictory flags")),
    }
}

/// Counts the bytes that are mapped to data. Refuses an image whose tables name the same data again and again: a small
/// file would fill the host's disk. `look` is called before each table.
pub(super) fn mapped_bytes(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    l1: &[u64],
    mut look: impl FnMut() -> Result<()>,
) -> Result<u64> {
    let (mut plain_bytes, mut compressed) = (0u64, 0u64);
    // A whole table of clusters with parts would take much memory.
    let count = header.l2_entries().min(4096);
    let tables = l1.iter().filter(|offset| **offset != 0);
    let stretches = tables.flat_map(|offset| {
        (0..header.l2_entries()).step_by(count).map(move |first| (*offset, first))
    });
    for (l2_offset, first) in stretches {
        look()?;
        for piece in read_l2(source, header, l2_offset, first, count)? {
            match piece.mapping {
                ClusterMapping::Unallocated | ClusterMapping::Zero => {}
                ClusterMapping::Plain { .. } => plain_bytes += piece.bytes as u64,
                ClusterMapping::Compressed { .. } => compressed += 1,
            }
        }
    }
    let cluster_bytes = header.cluster_bytes() as u64;
    let stream_bytes = match header.compression {
        // Deflate compresses by a factor of 1032 at most.
        Compression::Deflate => (cluster_bytes / 1032).max(4),
        // The smallest stream has a magic number, a header, and one block with one repeated byte.
        Compression::Zstd => 10,
    };
    if plain_bytes > source.length_bytes.next_multiple_of(cluster_bytes)
        || compressed > source.length_bytes / stream_bytes
    {
        return Err(source.damaged("its tables claim more data than the file contains"));
    }
    let mapped_bytes = plain_bytes + (compressed << header.cluster_bits);
    if mapped_bytes > space::DATA_BYTES_MAX {
        return Err(source.damaged(&format!(
            "it unpacks to {} GiB, but the maximum is {}",
            mapped_bytes >> 30,
            space::DATA_BYTES_MAX >> 30
        )));
    }
    Ok(mapped_bytes)
}

fn read_entries(source: &QcowSource<'_>, offset: u64, count: usize) -> Result<Vec<u64>> {
    // This check comes first, so that nothing is allocated for a table that the file cannot hold.
    if (count as u64).saturating_mul(8).saturating_add(offset) > source.length_bytes {
        return Err(source.damaged("a table is beyond its end (it may be truncated)"));
    }
    let mut bytes = vec![0; count * 8];
    source.read_at(&mut bytes, offset)?;
    let (entries, _) = bytes.as_chunks::<8>();
    Ok(entries.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
}

fn parse_l2_entry(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    entry: u64,
) -> Result<ClusterMapping> {
    if entry & FLAG_COMPRESSED != 0 {
        // The larger the clusters are, the more bits count sectors, and the fewer hold the offset.
        let offset_bits = 62 - (header.cluster_bits - 8);
        let offset = entry & ((1 << offset_bits) - 1);
        let sectors = ((entry & (FLAG_COMPRESSED - 1)) >> offset_bits) + 1;
        let length = (sectors * 512 - offset % 512) as usize;
        if offset >= source.length_bytes {
            return Err(source.damaged("compressed data is beyond its end (it may be truncated)"));
        }
        return Ok(ClusterMapping::Compressed { offset, length });
    }
    let offset = entry & OFFSET_MASK;
    if header.has_zero_flag && !header.has_subclusters && entry & FLAG_ZERO != 0 {
        return Ok(ClusterMapping::Zero);
    }
    if offset == 0 {
        return Ok(ClusterMapping::Unallocated);
    }
    if !offset.is_multiple_of(header.cluster_bytes() as u64) {
        return Err(source.damaged("a cluster offset is invalid"));
    }
    Ok(ClusterMapping::Plain { offset })
}
