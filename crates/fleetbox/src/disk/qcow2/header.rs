//! Owns the qcow2 header: which images can be read, which are refused, and why. It must not read tables or clusters.

use super::{MAGIC, QcowSource};
use crate::base::error::Result;
use crate::disk::space;

/// The largest disk that a VM can have. A header with a larger disk is damaged.
const SIZE_BYTES_MAX: u64 = 64 << 40;
/// QEMU's own bound (`QCOW_MAX_L1_SIZE`), so no image it makes is refused.
const L1_BYTES_MAX: u64 = 32 << 20;
/// The smallest clusters that can have parts: a part is at least a sector.
const EXTENDED_L2_CLUSTER_BITS_MIN: u32 = 14;
const HEADER_V2_BYTES: usize = 72;
const HEADER_V3_BYTES: usize = 104;

const INCOMPATIBLE_DIRTY: u64 = 1 << 0;
const INCOMPATIBLE_CORRUPT: u64 = 1 << 1;
const INCOMPATIBLE_DATA_FILE: u64 = 1 << 2;
const INCOMPATIBLE_COMPRESSION: u64 = 1 << 3;
const INCOMPATIBLE_EXTENDED_L2: u64 = 1 << 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    /// Raw deflate without a zlib header.
    Deflate,
    Zstd,
}

/// The place of the backing file's name in the image.
#[derive(Debug, Clone, Copy)]
pub(super) struct BackingFileName {
    pub name_offset: u64,
    pub name_bytes: u32,
}

#[derive(Debug, Clone)]
pub(super) struct QcowHeader {
    /// Whether the lowest bit of a table entry means "reads as zeros", as it does since version 3.
    pub has_zero_flag: bool,
    /// Whether each cluster has 32 parts, which the second-level tables map one by one.
    pub has_subclusters: bool,
    /// The file that has the clusters which are missing in this one, if there is one.
    pub backing: Option<BackingFileName>,
    pub cluster_bits: u32,
    pub size_bytes: u64,
    pub l1_offset: u64,
    /// The number of entries that cover the disk. The table may have more.
    pub l1_entries: usize,
    pub compression: Compression,
}

impl QcowHeader {
    /// Reads the header of an image without a backing file.
    pub(super) fn read_standalone(source: &QcowSource<'_>) -> Result<Self> {
        let header = Self::read_overlay(source)?;
        space::check_disk_bytes(header.size_bytes, source.path)?;
        if header.backing.is_some() {
            return Err(source.unsupported("it needs a backing file"));
        }
        Ok(header)
    }

    /// Reads the header of an image that may have a backing file.
    pub(super) fn read_overlay(source: &QcowSource<'_>) -> Result<Self> {
        let mut bytes = [0u8; HEADER_V3_BYTES + 8];
        let present = usize::try_from(source.length_bytes).unwrap_or(usize::MAX).min(bytes.len());
        source.read_at(&mut bytes[..present], 0)?;
        if bytes[..4] != MAGIC {
            return Err(source.damaged("it does not start with a qcow2 header"));
        }
        if present < HEADER_V2_BYTES {
            return Err(source.damaged("its header is truncated"));
        }
        let version = be32(&bytes, 4);
        if !(2..=3).contains(&version) {
            return Err(source.unsupported(&format!("version {version} is unknown")));
        }
        let has_zero_flag = version == 3;
        if be32(&bytes, 32) != 0 {
            return Err(source.unsupported("it is encrypted"));
        }
        let cluster_bits = be32(&bytes, 20);
        if !(9..=21).contains(&cluster_bits) {
            return Err(
                source.damaged(&format!("a cluster size of 2^{cluster_bits} bytes is invalid"))
            );
        }
        let compression = if has_zero_flag {
            check_v3_features(source, &bytes[..present])?
        } else {
            Compression::Deflate
        };
        let size_bytes = be64(&bytes, 24);
        if size_bytes == 0 || size_bytes > SIZE_BYTES_MAX {
            return Err(source.damaged(&format!("a disk size of {size_bytes} bytes is invalid")));
        }
        let l1_offset = be64(&bytes, 40);
        if !l1_offset.is_multiple_of(1 << cluster_bits) {
            return Err(source.damaged("its L1 table is not aligned to a cluster"));
        }
        let has_subclusters = has_zero_flag && be64(&bytes, 72) & INCOMPATIBLE_EXTENDED_L2 != 0;
        if has_subclusters && cluster_bits < EXTENDED_L2_CLUSTER_BITS_MIN {
            return Err(source.damaged("its clusters are too small for subclusters"));
        }
        let l1_entries =
            size_bytes.div_ceil(1 << (2 * cluster_bits - 3 - u32::from(has_subclusters)));
        if l1_entries > u64::from(be32(&bytes, 36)) || l1_entries * 8 > L1_BYTES_MAX {
            return Err(source.damaged("its L1 table does not match its disk size"));
        }
        Ok(Self {
            has_zero_flag,
            has_subclusters,
            backing: (be64(&bytes, 8) != 0).then(|| BackingFileName {
                name_offset: be64(&bytes, 8),
                name_bytes: be32(&bytes, 16),
            }),
            cluster_bits,
            size_bytes,
            l1_offset,
            l1_entries: usize::try_from(l1_entries).unwrap_or(usize::MAX),
            compression,
        })
    }

    /// The length of the raw disk.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.size_bytes.next_multiple_of(512)
    }

    pub(super) fn cluster_bytes(&self) -> usize {
        1 << self.cluster_bits
    }

    /// Entries in one second-level table: a cluster of 8-byte numbers, or of pairs of them.
    pub(super) fn l2_entries(&self) -> usize {
        1 << (self.cluster_bits - 3 - u32::from(self.has_subclusters))
    }
}

/// Checks the feature bits of a version 3 header and returns its compression. `bytes` may end before the header does.
fn check_v3_features(source: &QcowSource<'_>, bytes: &[u8]) -> Result<Compression> {
    if bytes.len() < HEADER_V3_BYTES {
        return Err(source.damaged("its header is truncated"));
    }
    let incompatible = be64(bytes, 72);
    let known = INCOMPATIBLE_DIRTY
        | INCOMPATIBLE_CORRUPT
        | INCOMPATIBLE_DATA_FILE
        | INCOMPATIBLE_COMPRESSION
        | INCOMPATIBLE_EXTENDED_L2;
    // A dirty image has only stale reference counts, which reading does not need.
    for (bit, refusal) in [
        (INCOMPATIBLE_CORRUPT, "it is marked as corrupt"),
        (INCOMPATIBLE_DATA_FILE, "it uses an external data file"),
        (!known, "it uses an unknown feature"),
    ] {
        if incompatible & bit != 0 {
            return Err(source.unsupported(refusal));
        }
    }
    let header_bytes = be32(bytes, 100) as usize;
    if header_bytes < HEADER_V3_BYTES {
        return Err(source.damaged("its header is too short"));
    }
    let word = if header_bytes > HEADER_V3_BYTES { bytes.get(HEADER_V3_BYTES) } else { None };
    match (word.copied().unwrap_or(0), incompatible & INCOMPATIBLE_COMPRESSION != 0) {
        (0, false) => Ok(Compression::Deflate),
        (1, true) => Ok(Compression::Zstd),
        (other, _) => Err(source.unsupported(&format!("compression type {other} is unknown"))),
    }
}

/// Both functions expect `at` within `bytes`: callers pass constants and have checked the length.
pub(super) fn be32(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].iter().fold(0, |n, b| n << 8 | u32::from(*b))
}

pub(super) fn be64(bytes: &[u8], at: usize) -> u64 {
    bytes[at..at + 8].iter().fold(0, |n, b| n << 8 | u64::from(*b))
}
