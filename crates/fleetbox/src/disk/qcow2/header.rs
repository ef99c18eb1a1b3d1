//! Parses the qcow2 header, and refuses images that are damaged or need an unsupported feature.
//!
//! The header starts the file, and gives the disk's size, the cluster size and the location of the L1 table. Version 2
//! ends after 72 bytes. Version 3 adds feature bitmaps, and a reader must refuse an image with an *incompatible*
//! feature that it does not know. The sizes are bounded here because the other modules allocate memory by them.

use super::{MAGIC, QcowSource};
use crate::base::error::Result;
use crate::disk::space;

/// The offsets of the header's fields, named as in the specification.
pub(super) mod field {
    pub const VERSION: usize = 4;
    pub const BACKING_FILE_OFFSET: usize = 8;
    pub const BACKING_FILE_SIZE: usize = 16;
    pub const CLUSTER_BITS: usize = 20;
    pub const SIZE: usize = 24;
    pub const CRYPT_METHOD: usize = 32;
    pub const L1_SIZE: usize = 36;
    pub const L1_TABLE_OFFSET: usize = 40;
    pub const REFCOUNT_TABLE_OFFSET: usize = 48;
    pub const REFCOUNT_TABLE_CLUSTERS: usize = 56;
    pub const NB_SNAPSHOTS: usize = 60;
    // The remaining fields exist only in version 3.
    pub const INCOMPATIBLE_FEATURES: usize = 72;
    pub const REFCOUNT_ORDER: usize = 96;
    pub const HEADER_LENGTH: usize = 100;
    pub const COMPRESSION_TYPE: usize = 104;
}

const HEADER_V2_BYTES: usize = 72;
/// The shortest version 3 header. It ends before the optional `compression_type`.
pub(super) const HEADER_V3_BYTES: usize = 104;
pub(super) const SECTOR_BYTES: u64 = 512;

/// The largest disk that a VM can have. A header with a larger disk is damaged.
const SIZE_BYTES_MAX: u64 = 64 << 40;
/// QEMU's own limit (`QCOW_MAX_L1_SIZE`), so that no image it creates is refused.
const L1_BYTES_MAX: u64 = 32 << 20;
/// Cluster sizes from 512 bytes, the format's minimum, to 2 MiB, QEMU's maximum.
const VALID_CLUSTER_BITS: std::ops::RangeInclusive<u32> = 9..=21;
/// A cluster must hold 32 subclusters of at least one sector each.
const EXTENDED_L2_CLUSTER_BITS_MIN: u32 = 14;

// The bits of `incompatible_features`.
const INCOMPATIBLE_DIRTY: u64 = 1 << 0;
const INCOMPATIBLE_CORRUPT: u64 = 1 << 1;
const INCOMPATIBLE_DATA_FILE: u64 = 1 << 2;
const INCOMPATIBLE_COMPRESSION: u64 = 1 << 3;
const INCOMPATIBLE_EXTENDED_L2: u64 = 1 << 4;

// The values of `compression_type`.
const COMPRESSION_DEFLATE: u8 = 0;
const COMPRESSION_ZSTD: u8 = 1;

/// The algorithm of all compressed clusters in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    /// Raw deflate without a zlib header.
    Deflate,
    Zstd,
}

/// Where in the image the name of its backing file is stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct BackingFileName {
    pub name_offset: u64,
    pub name_bytes: u32,
}

#[derive(Debug, Clone)]
pub(super) struct QcowHeader {
    /// Whether the lowest bit of an L2 entry means "reads as zeros", as it does since version 3.
    pub has_zero_flag: bool,
    /// Whether the image uses extended L2 entries, which map each cluster as 32 separate subclusters.
    pub has_subclusters: bool,
    /// The file that supplies the clusters which this one does not contain.
    pub backing: Option<BackingFileName>,
    /// The base 2 logarithm of the cluster size.
    pub cluster_bits: u32,
    /// The size of the virtual disk.
    pub size_bytes: u64,
    pub l1_offset: u64,
    /// The number of L1 entries that cover the disk. The stored table may be longer.
    pub l1_entries: usize,
    pub compression: Compression,
}

impl QcowHeader {
    /// Reads the header of an image that must not have a backing file, nor exceed the size limit for images.
    pub(super) fn read_standalone(source: &QcowSource<'_>) -> Result<Self> {
        let header = Self::read_overlay(source)?;
        space::check_disk_bytes(header.size_bytes, source.path)?;
        if header.backing.is_some() {
            return Err(source.unsupported("it needs a backing file"));
        }
        Ok(header)
    }

    /// Reads the header of an image that may have a backing file. This also reads VMs' own disks, which may be larger
    /// than any image, so only `SIZE_BYTES_MAX` applies.
    pub(super) fn read_overlay(source: &QcowSource<'_>) -> Result<Self> {
        // The extra bytes hold `compression_type` and its padding. A short file leaves the end of the buffer zero.
        let mut bytes = [0u8; HEADER_V3_BYTES + 8];
        let present_bytes = source.bytes_from(0).min(bytes.len());
        source.read_at(&mut bytes[..present_bytes], 0)?;
        if !bytes.starts_with(&MAGIC) {
            return Err(source.damaged("it does not start with a qcow2 header"));
        }
        if present_bytes < HEADER_V2_BYTES {
            return Err(source.damaged("its header is truncated"));
        }

        let version = be32(&bytes, field::VERSION);
        if !(2..=3).contains(&version) {
            return Err(source.unsupported(&format!("version {version} is unknown")));
        }
        let is_v3 = version == 3;
        if be32(&bytes, field::CRYPT_METHOD) != 0 {
            return Err(source.unsupported("it is encrypted"));
        }
        let cluster_bits = be32(&bytes, field::CLUSTER_BITS);
        if !VALID_CLUSTER_BITS.contains(&cluster_bits) {
            return Err(
                source.damaged(&format!("a cluster size of 2^{cluster_bits} bytes is invalid"))
            );
        }
        let compression = if is_v3 {
            check_v3_features(source, &bytes[..present_bytes])?
        } else {
            Compression::Deflate
        };

        let size_bytes = be64(&bytes, field::SIZE);
        if size_bytes == 0 || size_bytes > SIZE_BYTES_MAX {
            return Err(source.damaged(&format!("a disk size of {size_bytes} bytes is invalid")));
        }
        let l1_offset = be64(&bytes, field::L1_TABLE_OFFSET);
        if !l1_offset.is_multiple_of(1 << cluster_bits) {
            return Err(source.damaged("its L1 table is not aligned to a cluster"));
        }
        let has_subclusters =
            is_v3 && be64(&bytes, field::INCOMPATIBLE_FEATURES) & INCOMPATIBLE_EXTENDED_L2 != 0;
        if has_subclusters && cluster_bits < EXTENDED_L2_CLUSTER_BITS_MIN {
            return Err(source.damaged("its clusters are too small for subclusters"));
        }

        // Only the L1 entries that the disk needs are ever read. The header's own count just has to cover them.
        let bytes_per_l1_entry = 1u64 << (cluster_bits + l2_bits(cluster_bits, has_subclusters));
        let l1_entries = size_bytes.div_ceil(bytes_per_l1_entry);
        if l1_entries > u64::from(be32(&bytes, field::L1_SIZE)) || l1_entries * 8 > L1_BYTES_MAX {
            return Err(source.damaged("its L1 table does not match its disk size"));
        }

        let name_bytes = be32(&bytes, field::BACKING_FILE_SIZE);
        let backing = match be64(&bytes, field::BACKING_FILE_OFFSET) {
            0 => None,
            name_offset => Some(BackingFileName { name_offset, name_bytes }),
        };
        Ok(Self {
            has_zero_flag: is_v3,
            has_subclusters,
            backing,
            cluster_bits,
            size_bytes,
            l1_offset,
            l1_entries: usize::try_from(l1_entries).unwrap_or(usize::MAX),
            compression,
        })
    }

    /// The length of the raw copy: the disk's size, rounded up to whole sectors.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.size_bytes.next_multiple_of(SECTOR_BYTES)
    }

    pub(super) fn cluster_bytes(&self) -> usize {
        1 << self.cluster_bits
    }

    /// The number of entries in one L2 table.
    pub(super) fn l2_entries(&self) -> usize {
        1 << l2_bits(self.cluster_bits, self.has_subclusters)
    }
}

/// The base 2 logarithm of the number of entries in an L2 table. The table fills one cluster, and an entry takes
/// 8 bytes, or 16 with subclusters.
fn l2_bits(cluster_bits: u32, has_subclusters: bool) -> u32 {
    let entry_bits = if has_subclusters { 4 } else { 3 };
    cluster_bits - entry_bits
}

/// Refuses the version 3 features that are not supported, and returns the image's compression. `bytes` may end before
/// the header does.
fn check_v3_features(source: &QcowSource<'_>, bytes: &[u8]) -> Result<Compression> {
    if bytes.len() < HEADER_V3_BYTES {
        return Err(source.damaged("its header is truncated"));
    }

    let incompatible = be64(bytes, field::INCOMPATIBLE_FEATURES);
    let known = INCOMPATIBLE_DIRTY
        | INCOMPATIBLE_CORRUPT
        | INCOMPATIBLE_DATA_FILE
        | INCOMPATIBLE_COMPRESSION
        | INCOMPATIBLE_EXTENDED_L2;
    // A dirty image is accepted. Only its reference counts are stale, and reading does not use them.
    for (mask, reason) in [
        (INCOMPATIBLE_CORRUPT, "it is marked as corrupt"),
        (INCOMPATIBLE_DATA_FILE, "it uses an external data file"),
        (!known, "it uses an unknown feature"),
    ] {
        if incompatible & mask != 0 {
            return Err(source.unsupported(reason));
        }
    }

    let header_bytes = be32(bytes, field::HEADER_LENGTH) as usize;
    if header_bytes < HEADER_V3_BYTES {
        return Err(source.damaged("its header is too short"));
    }
    // If the header ends before this field, the byte at its offset belongs to whatever follows the header.
    let compression_type = match bytes.get(field::COMPRESSION_TYPE) {
        Some(&value) if header_bytes > field::COMPRESSION_TYPE => value,
        _ => COMPRESSION_DEFLATE,
    };
    // The feature bit must be set exactly if the compression is not the default.
    let has_compression_bit = incompatible & INCOMPATIBLE_COMPRESSION != 0;
    match (compression_type, has_compression_bit) {
        (COMPRESSION_DEFLATE, false) => Ok(Compression::Deflate),
        (COMPRESSION_ZSTD, true) => Ok(Compression::Zstd),
        (other, _) => Err(source.unsupported(&format!("compression type {other} is unknown"))),
    }
}

/// Reads a big-endian field. Panics if it is outside `bytes`, so the caller must have checked the length.
pub(super) fn be32(bytes: &[u8], offset: usize) -> u32 {
    bytes[offset..offset + 4].iter().fold(0, |value, byte| value << 8 | u32::from(*byte))
}

/// Like [`be32`], for a 64-bit field.
pub(super) fn be64(bytes: &[u8], offset: usize) -> u64 {
    bytes[offset..offset + 8].iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
}
