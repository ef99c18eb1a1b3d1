//! Owns reading ext2, ext3 and ext4: superblock, inodes and files. It must not trust any byte of them: nothing is
//! allocated by a size that the image names, and each step is paid for ([`ReadBudget`](super::disk::ReadBudget)). It
//! must not write, nor know which files matter.
//!
//! Checksums are not checked: damage is found by the checksum of the whole image, and a forged image has correct ones.
//! The layout is that of the kernel's `Documentation/filesystems/ext4/`.

mod blocks;
mod directory;
mod journal;

use std::time::Duration;

use self::journal::JournalOverlay;
use super::disk::{DiskRange, DiskReadError, le16, le32};
use crate::base::text::hex;
use crate::sys::random::Uuid;

const SUPERBLOCK_OFFSET: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const COMPAT_HAS_JOURNAL: u32 = 0x4;
const INCOMPAT_RECOVER: u32 = 0x4;
const INCOMPAT_64BIT: u32 = 0x80;
/// The incompatible features that do not concern a reader or are supported here: kinds of files in directories,
/// recovery, extents, 64 bits, multiple mount protection, flexible groups, attributes in inodes, checksum seeds, large
/// directories, inline data, encryption and case folding (of single inodes).
const INCOMPAT_SUPPORTED: u32 =
    0x2 | 0x4 | 0x40 | 0x80 | 0x100 | 0x200 | 0x400 | 0x2000 | 0x4000 | 0x8000 | 0x3_0000;
const INCOMPAT_LARGEDIR: u32 = 0x4000;
const ROOT_INODE: u32 = 2;
const GOOD_OLD_INODE_BYTES: usize = 128;
/// The length of an inode up to the nanoseconds of its modification time.
const PRECISE_INODE_BYTES: usize = 0x8c;
const ENCRYPT_FL: u32 = 0x800;
const INLINE_DATA_FL: u32 = 0x1000_0000;
/// For holes. A debug build copies and compares slices at full speed, but runs `fill` and `all` one byte at a time.
static ZEROS: [u8; 4096] = [0; 4096];

/// The kind of an inode, as far as it matters here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InodeKind {
    File,
    Directory,
    Symlink,
    Other,
}

/// A file, a directory or a link.
#[derive(Debug, Clone)]
pub(super) struct Inode {
    pub kind: InodeKind,
    /// The length that the inode claims.
    pub length_bytes: u64,
    pub permissions: u16,
    /// The modification time, since 1970.
    pub modified: Duration,
    number: u32,
    /// The time of the last change, in seconds since 1970.
    ctime_seconds: u32,
    flags: u32,
    /// The map of the inode's blocks, or the target of a short link.
    i_block: [u8; 60],
}

impl Inode {
    /// A text that differs if the file was changed or replaced.
    pub(super) fn stamp(&self) -> String {
        format!(
            "{} {} {} {}",
            self.number,
            self.length_bytes,
            self.ctime_seconds,
            hex(&self.i_block)
        )
    }
}

/// One file system.
pub(super) struct Ext4<'a> {
    range: DiskRange<'a>,
    block_bytes: usize,
    /// The block with the first group's descriptor.
    descriptor_table_block: u64,
    descriptor_bytes: u64,
    inode_bytes: u64,
    inode_count: u32,
    inodes_per_group: u32,
    incompatible_features: u32,
    /// For `root=UUID=…`.
    pub(super) uuid: Uuid,
    journal: JournalOverlay,
}

impl<'a> Ext4<'a> {
    pub(super) fn open(range: DiskRange<'a>) -> Result<Self, DiskReadError> {
        let mut bytes = [0; SUPERBLOCK_BYTES];
        range.read(&mut bytes, SUPERBLOCK_OFFSET)?;
        let mut ext4 = Self::from_superblock(range, &bytes)?;
        if ext4.incompatible_features & INCOMPAT_RECOVER != 0
            && le32(&bytes, 0x5c) & COMPAT_HAS_JOURNAL != 0
        {
            ext4.journal = journal::replay(&ext4, le32(&bytes, 0xe0))?;
        }
        Ok(ext4)
    }

    fn from_superblock(
        range: DiskRange<'a>,
        bytes: &[u8; SUPERBLOCK_BYTES],
    ) -> Result<Self, DiskReadError> {
        if le16(bytes, 0x38) != 0xef53 {
            return Err(DiskReadError::Damaged("its superblock lacks the ext4 magic number"));
        }
        let incompatible_features = le32(bytes, 0x60);
        if incompatible_features & !INCOMPAT_SUPPORTED != 0 {
            return Err(DiskReadError::Unsupported("an unknown feature"));
        }
        // Blocks have from 1 KiB to 64 KiB.
        let log_block_bytes = le32(bytes, 0x18);
        if log_block_bytes > 6 {
            return Err(DiskReadError::Damaged("its block size is invalid"));
        }
        let block_bytes = 1024_usize << log_block_bytes;
        let is_old = le32(bytes, 0x4c) == 0;
        let inode_bytes =
            if is_old { GOOD_OLD_INODE_BYTES } else { usize::from(le16(bytes, 0x58)) };
        let descriptor_bytes = match incompatible_features & INCOMPAT_64BIT {
            0 => 32,
            _ => usize::from(le16(bytes, 0xfe)),
        };
        let is_size =
            |size: usize, min| size.is_power_of_two() && (min..=block_bytes).contains(&size);
        // With such sizes no inode or descriptor lies in two blocks.
        if !is_size(inode_bytes, GOOD_OLD_INODE_BYTES) || !is_size(descriptor_bytes, 32) {
            return Err(DiskReadError::Damaged("its inode size or descriptor size is invalid"));
        }
        let mut uuid = Uuid([0; 16]);
        uuid.0.copy_from_slice(&bytes[0x68..0x78]);
        let ext4 = Self {
            range,
            block_bytes,
            descriptor_table_block: u64::from(le32(bytes, 0x14)) + 1,
            descriptor_bytes: descriptor_bytes as u64,
            inode_bytes: inode_bytes as u64,
            inode_count: le32(bytes, 0),
            inodes_per_group: le32(bytes, 0x28),
            incompatible_features,
            uuid,
            journal: JournalOverlay::default(),
        };
        ext4.check_geometry(bytes)?;
        Ok(ext4)
    }

    /// Compares the counts that the kernel compares when it mounts a file system (`ext4_check_geometry`).
    fn check_geometry(&self, bytes: &[u8; SUPERBLOCK_BYTES]) -> Result<(), DiskReadError> {
        let high =
            if self.incompatible_features & INCOMPAT_64BIT == 0 { 0 } else { le32(bytes, 0x150) };
        let blocks = u64::from(high) << 32 | u64::from(le32(bytes, 4));
        if blocks.checked_mul(self.block_bytes as u64).is_none_or(|b| b > self.range.length_bytes) {
            return Err(DiskReadError::Damaged("it claims more blocks than fit in its partition"));
        }
        let blocks = blocks.saturating_sub(self.descriptor_table_block - 1);
        let per_group = u64::from(le32(bytes, 0x20));
        let groups = blocks.checked_div(per_group).unwrap_or(0)
            + u64::from(blocks.checked_rem(per_group).unwrap_or(0) != 0);
        if groups.checked_mul(u64::from(self.inodes_per_group)) != Some(u64::from(self.inode_count))
        {
            return Err(DiskReadError::Damaged("its inode count does not match its block groups"));
        }
        Ok(())
    }

    fn read_inode(&self, number: u32) -> Result<Inode, DiskReadError> {
        if number == 0 || number > self.inode_count {
            return Err(DiskReadError::Damaged("it refers to an inode that does not exist"));
        }
        let (group, index) =
            ((number - 1) / self.inodes_per_group, (number - 1) % self.inodes_per_group);
        let mut descriptor = [0; 64];
        let descriptor = &mut descriptor[..self.descriptor_bytes.min(64) as usize];
        self.read_table_entry(
            self.descriptor_table_block,
            self.descriptor_bytes * u64::from(group),
            descriptor,
        )?;
        let high = if descriptor.len() < 64 { 0 } else { le32(descriptor, 0x28) };
        let table = u64::from(high) << 32 | u64::from(le32(descriptor, 8));
        let mut bytes = [0; PRECISE_INODE_BYTES];
        let stored = &mut bytes[..PRECISE_INODE_BYTES.min(self.inode_bytes as usize)];
        self.read_table_entry(table, self.inode_bytes * u64::from(index), stored)?;
        let is_precise =
            GOOD_OLD_INODE_BYTES + usize::from(le16(&bytes, 0x80)) >= PRECISE_INODE_BYTES;
        let nanoseconds = if is_precise { le32(&bytes, 0x88) >> 2 } else { 0 };
        let kind = match le16(&bytes, 0) & 0xf000 {
            0x8000 => InodeKind::File,
            0x4000 => InodeKind::Directory,
            0xa000 => InodeKind::Symlink,
            _ => InodeKind::Other,
        };
        // In other inodes the upper half means something else.
        let is_long = kind == InodeKind::File
            || kind == InodeKind::Directory && self.incompatible_features & INCOMPAT_LARGEDIR != 0;
        let high = if is_long { le32(&bytes, 0x6c) } else { 0 };
        let mut i_block = [0; 60];
        i_block.copy_from_slice(&bytes[0x28..0x64]);
        Ok(Inode {
            kind,
            length_bytes: u64::from(high) << 32 | u64::from(le32(&bytes, 4)),
            permissions: le16(&bytes, 0) & 0o777,
            modified: Duration::new(le32(&bytes, 0x10).into(), nanoseconds),
            number,
            ctime_seconds: le32(&bytes, 0x0c),
            flags: le32(&bytes, 0x20),
            i_block,
        })
    }

    /// Reads one of a table's items, which begins `at` bytes after the table's first block.
    fn read_table_entry(&self, table: u64, at: u64, bytes: &mut [u8]) -> Result<(), DiskReadError> {
        let block_bytes = self.block_bytes as u64;
        let block = table.saturating_add(at / block_bytes);
        self.read_block(block, (at % block_bytes) as usize, bytes)
    }

    /// Reads bytes within one block, with the content that the journal has for it.
    fn read_block(&self, block: u64, within: usize, bytes: &mut [u8]) -> Result<(), DiskReadError> {
        let (block, is_escaped) = self.journal.locate(block);
        let at = block.saturating_mul(self.block_bytes as u64);
        self.range.read(bytes, at.saturating_add(within as u64))?;
        if is_escaped {
            journal::restore_magic(within, bytes);
        }
        Ok(())
    }

    /// Reads from a file as many bytes as it has and as fit into `bytes`. Holes are read as zeros.
    pub(super) fn read_at(
        &self,
        inode: &Inode,
        from: u64,
        bytes: &mut [u8],
    ) -> Result<usize, DiskReadError> {
        if inode.flags & ENCRYPT_FL != 0 {
            return Err(DiskReadError::Unsupported("encrypted files"));
        }
        if inode.flags & INLINE_DATA_FL != 0 {
            return Err(DiskReadError::Unsupported("inline data"));
        }
        let rest = usize::try_from(inode.length_bytes.saturating_sub(from)).unwrap_or(usize::MAX);
        let wanted = rest.min(bytes.len());
        let mut done = 0;
        while done < wanted {
            let at = from + done as u64;
            let (block, within) = (at / self.block_bytes as u64, at % self.block_bytes as u64);
            let within = within as usize;
            let run = self.map_block(inode, block)?;
            let run_bytes =
                usize::try_from(run.blocks).unwrap_or(usize::MAX).saturating_mul(self.block_bytes);
            let length = (wanted - done).min(run_bytes - within);
            let piece = &mut bytes[done..done + length];
            match run.first {
                None => {
                    self.range.budget.charge_step(length)?;
                    for part in piece.chunks_mut(ZEROS.len()) {
                        part.copy_from_slice(&ZEROS[..part.len()]);
                    }
                }
                Some(first) => self.read_run(first, within, piece)?,
            }
            done += length;
        }
        Ok(wanted)
    }

    /// Reads neighbouring blocks in one step, unless the journal has some of them.
    fn read_run(&self, first: u64, within: usize, bytes: &mut [u8]) -> Result<(), DiskReadError> {
        let blocks = (within + bytes.len()).div_ceil(self.block_bytes) as u64;
        if !self.journal.contains_any(first, blocks) {
            return self.read_block(first, within, bytes);
        }
        let (mut block, mut within, mut rest) = (first, within, bytes);
        while !rest.is_empty() {
            let (piece, after) = rest.split_at_mut((self.block_bytes - within).min(rest.len()));
            self.read_block(block, within, piece)?;
            (block, within, rest) = (block.saturating_add(1), 0, after);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
