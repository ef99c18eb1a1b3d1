//! A read-only ext2, ext3 and ext4 reader for untrusted disks. It lets the host read files, such as the kernel, from an
//! image without mounting it.
//!
//! The `ext4-view` crate is not used, because a forged image can make it panic or allocate gigabytes, and it cannot
//! read a journal that has wrapped around.
//!
//! The file system is an array of *blocks*, divided into *block groups*. The *superblock* gives their sizes and the
//! features in use. A table of *group descriptors* follows it, and each descriptor locates its group's table of
//! *inodes*. An inode holds a file's type, size and times, and the map of its blocks. Numbers are little-endian, and
//! the names of fields and flags are from the kernel's `Documentation/filesystems/ext4/`.
//!
//! To read a file:
//!
//! 1. [`Ext4::open`] validates the superblock. If the disk was not unmounted cleanly, `journal` finds the blocks whose
//!    latest content is still in the journal.
//! 2. `directory` resolves the path to an [`Inode`].
//! 3. [`Ext4::read_at`] asks `blocks` where each part of the file is, and reads it from there or from the journal.
//!
//! No allocation is sized by an unchecked number from the image, and every step is charged to a
//! [`ReadBudget`](super::disk::ReadBudget). Metadata checksums are ignored: the checksum of the whole image detects
//! accidental damage, and a forged image would have valid ones.

mod blocks;
mod directory;
mod journal;

use std::time::Duration;

use self::journal::JournalOverlay;
use super::disk::{DiskRange, DiskReadError, le16, le32};
use crate::base::text::hex;
use crate::sys::random::Uuid;

/// Offsets in `struct ext4_super_block`.
mod superblock {
    pub const S_INODES_COUNT: usize = 0x00;
    pub const S_BLOCKS_COUNT_LO: usize = 0x04;
    pub const S_FIRST_DATA_BLOCK: usize = 0x14;
    pub const S_LOG_BLOCK_SIZE: usize = 0x18;
    pub const S_BLOCKS_PER_GROUP: usize = 0x20;
    pub const S_INODES_PER_GROUP: usize = 0x28;
    pub const S_MAGIC: usize = 0x38;
    pub const S_REV_LEVEL: usize = 0x4c;
    pub const S_INODE_SIZE: usize = 0x58;
    pub const S_FEATURE_COMPAT: usize = 0x5c;
    pub const S_FEATURE_INCOMPAT: usize = 0x60;
    pub const S_UUID: usize = 0x68;
    pub const S_JOURNAL_INUM: usize = 0xe0;
    pub const S_DESC_SIZE: usize = 0xfe;
    pub const S_BLOCKS_COUNT_HI: usize = 0x150;
}

/// Offsets in `struct ext4_inode`.
mod inode {
    pub const I_MODE: usize = 0x00;
    pub const I_SIZE_LO: usize = 0x04;
    pub const I_CTIME: usize = 0x0c;
    pub const I_MTIME: usize = 0x10;
    pub const I_FLAGS: usize = 0x20;
    pub const I_BLOCK: usize = 0x28;
    pub const I_SIZE_HIGH: usize = 0x6c;
    pub const I_EXTRA_ISIZE: usize = 0x80;
    pub const I_MTIME_EXTRA: usize = 0x88;
}

// Offsets in `struct ext4_group_desc`, and its size without and with the upper halves of its block numbers.
const BG_INODE_TABLE_LO: usize = 0x08;
const BG_INODE_TABLE_HI: usize = 0x28;
const DESCRIPTOR_32BIT_BYTES: usize = 32;
const DESCRIPTOR_64BIT_BYTES: usize = 64;

const SUPERBLOCK_OFFSET: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const EXT4_MAGIC: u16 = 0xef53;
/// A block has `1024 << s_log_block_size` bytes, so at most 64 KiB.
const LOG_BLOCK_SIZE_MAX: u32 = 6;

const COMPAT_HAS_JOURNAL: u32 = 0x4;
/// The journal may hold changes that have not reached the file system.
const INCOMPAT_RECOVER: u32 = 0x4;
const INCOMPAT_64BIT: u32 = 0x80;
const INCOMPAT_LARGEDIR: u32 = 0x4000;
/// The incompatible features that are supported here, or that do not matter to a reader. Inline data, encryption and
/// case folding only apply to single inodes, so the rest of the file system stays readable.
const INCOMPAT_SUPPORTED: u32 = INCOMPAT_RECOVER
    | INCOMPAT_64BIT
    | INCOMPAT_LARGEDIR
    | 0x2 // INCOMPAT_FILETYPE
    | 0x40 // INCOMPAT_EXTENTS
    | 0x100 // INCOMPAT_MMP
    | 0x200 // INCOMPAT_FLEX_BG
    | 0x400 // INCOMPAT_EA_INODE
    | 0x2000 // INCOMPAT_CSUM_SEED
    | 0x8000 // INCOMPAT_INLINE_DATA
    | 0x1_0000 // INCOMPAT_ENCRYPT
    | 0x2_0000; // INCOMPAT_CASEFOLD

const ROOT_INODE: u32 = 2;
/// The size of an ext2 inode. A larger inode says in `i_extra_isize` how many more bytes it uses.
const GOOD_OLD_INODE_BYTES: usize = 128;
/// The part of an inode that is read. It ends with `i_mtime_extra`.
const PRECISE_INODE_BYTES: usize = 0x8c;
const I_BLOCK_BYTES: usize = 60;

// The file type in `i_mode`.
const S_IFMT: u16 = 0xf000;
const S_IFDIR: u16 = 0x4000;
const S_IFREG: u16 = 0x8000;
const S_IFLNK: u16 = 0xa000;

// Bits of `i_flags`.
const ENCRYPT_FL: u32 = 0x800;
const INLINE_DATA_FL: u32 = 0x1000_0000;

/// For filling and recognizing holes. A debug build copies and compares slices at full speed, but runs `fill` and `all`
/// one byte at a time.
static ZEROS: [u8; 4096] = [0; 4096];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InodeKind {
    File,
    Directory,
    Symlink,
    /// A device, a pipe or a socket.
    Other,
}

/// The fields of an inode that fleetbox uses.
#[derive(Debug, Clone)]
pub(super) struct Inode {
    pub kind: InodeKind,
    /// The size that the inode claims. It is not validated.
    pub length_bytes: u64,
    pub permissions: u16,
    /// The modification time, since the Unix epoch.
    pub modified: Duration,
    number: u32,
    ctime_seconds: u32,
    flags: u32,
    /// The root of the file's block map, or the target of a short symbolic link.
    i_block: [u8; I_BLOCK_BYTES],
}

impl Inode {
    /// A fingerprint that changes when the file is modified or replaced.
    pub(super) fn stamp(&self) -> String {
        let block_map = hex(&self.i_block);
        format!("{} {} {} {block_map}", self.number, self.length_bytes, self.ctime_seconds)
    }
}

/// An open file system.
pub(super) struct Ext4<'a> {
    /// The partition that contains it.
    range: DiskRange<'a>,
    block_bytes: usize,
    /// The first block of the group descriptors.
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

        let needs_recovery = ext4.incompatible_features & INCOMPAT_RECOVER != 0;
        let has_journal = le32(&bytes, superblock::S_FEATURE_COMPAT) & COMPAT_HAS_JOURNAL != 0;
        if needs_recovery && has_journal {
            ext4.journal = journal::replay(&ext4, le32(&bytes, superblock::S_JOURNAL_INUM))?;
        }
        Ok(ext4)
    }

    fn from_superblock(
        range: DiskRange<'a>,
        bytes: &[u8; SUPERBLOCK_BYTES],
    ) -> Result<Self, DiskReadError> {
        if le16(bytes, superblock::S_MAGIC) != EXT4_MAGIC {
            return Err(DiskReadError::Damaged("its superblock lacks the ext4 magic number"));
        }
        let incompatible_features = le32(bytes, superblock::S_FEATURE_INCOMPAT);
        if incompatible_features & !INCOMPAT_SUPPORTED != 0 {
            return Err(DiskReadError::Unsupported("an unknown feature"));
        }
        let log_block_size = le32(bytes, superblock::S_LOG_BLOCK_SIZE);
        if log_block_size > LOG_BLOCK_SIZE_MAX {
            return Err(DiskReadError::Damaged("its block size is invalid"));
        }
        let block_bytes = 1024_usize << log_block_size;

        // Revision 0 has no `s_inode_size`, and only a 64-bit file system has `s_desc_size`.
        let inode_bytes = match le32(bytes, superblock::S_REV_LEVEL) {
            0 => GOOD_OLD_INODE_BYTES,
            _ => usize::from(le16(bytes, superblock::S_INODE_SIZE)),
        };
        let descriptor_bytes = match incompatible_features & INCOMPAT_64BIT {
            0 => DESCRIPTOR_32BIT_BYTES,
            _ => usize::from(le16(bytes, superblock::S_DESC_SIZE)),
        };
        // With these sizes no inode or descriptor spans two blocks, which `read_table_entry` relies on.
        let is_valid =
            |size: usize, min| size.is_power_of_two() && (min..=block_bytes).contains(&size);
        if !is_valid(inode_bytes, GOOD_OLD_INODE_BYTES)
            || !is_valid(descriptor_bytes, DESCRIPTOR_32BIT_BYTES)
        {
            return Err(DiskReadError::Damaged("its inode size or descriptor size is invalid"));
        }

        let mut uuid = Uuid([0; 16]);
        uuid.0.copy_from_slice(&bytes[superblock::S_UUID..][..16]);
        let ext4 = Self {
            range,
            block_bytes,
            // The first data block contains the superblock, and the descriptors follow it.
            descriptor_table_block: u64::from(le32(bytes, superblock::S_FIRST_DATA_BLOCK)) + 1,
            descriptor_bytes: descriptor_bytes as u64,
            inode_bytes: inode_bytes as u64,
            inode_count: le32(bytes, superblock::S_INODES_COUNT),
            inodes_per_group: le32(bytes, superblock::S_INODES_PER_GROUP),
            incompatible_features,
            uuid,
            journal: JournalOverlay::default(),
        };
        ext4.check_geometry(bytes)?;
        Ok(ext4)
    }

    /// Checks that the superblock's counts agree with each other, as the kernel's `ext4_check_geometry` does.
    fn check_geometry(&self, bytes: &[u8; SUPERBLOCK_BYTES]) -> Result<(), DiskReadError> {
        let is_64bit = self.incompatible_features & INCOMPAT_64BIT != 0;
        let high = if is_64bit { le32(bytes, superblock::S_BLOCKS_COUNT_HI) } else { 0 };
        let block_count = join_halves(high, le32(bytes, superblock::S_BLOCKS_COUNT_LO));
        let total_bytes = block_count.checked_mul(self.block_bytes as u64);
        if total_bytes.is_none_or(|total| total > self.range.length_bytes) {
            return Err(DiskReadError::Damaged("it claims more blocks than fit in its partition"));
        }

        let first_data_block = u64::from(le32(bytes, superblock::S_FIRST_DATA_BLOCK));
        let data_blocks = block_count.saturating_sub(first_data_block);
        let group_count = match le32(bytes, superblock::S_BLOCKS_PER_GROUP) {
            0 => 0,
            blocks_per_group => data_blocks.div_ceil(u64::from(blocks_per_group)),
        };
        let expected_inodes = group_count.checked_mul(u64::from(self.inodes_per_group));
        if expected_inodes != Some(u64::from(self.inode_count)) {
            return Err(DiskReadError::Damaged("its inode count does not match its block groups"));
        }
        Ok(())
    }

    /// Reads an inode. Inodes are numbered from 1.
    fn read_inode(&self, number: u32) -> Result<Inode, DiskReadError> {
        if number == 0 || number > self.inode_count {
            return Err(DiskReadError::Damaged("it refers to an inode that does not exist"));
        }
        // `check_geometry` has ensured that `inodes_per_group` is not 0 if there are any inodes.
        let group = (number - 1) / self.inodes_per_group;
        let index = (number - 1) % self.inodes_per_group;
        let table_block = self.find_inode_table(group)?;

        // A 128-byte inode leaves the end of the buffer zero, which reads as "no extra fields".
        let mut bytes = [0; PRECISE_INODE_BYTES];
        let stored = &mut bytes[..PRECISE_INODE_BYTES.min(self.inode_bytes as usize)];
        self.read_table_entry(table_block, self.inode_bytes * u64::from(index), stored)?;
        Ok(self.parse_inode(number, &bytes))
    }

    /// Returns the first block of a group's inode table.
    fn find_inode_table(&self, group: u32) -> Result<u64, DiskReadError> {
        // A 32-bit descriptor leaves the end of the buffer zero, and with it the upper half of the block number.
        let mut descriptor = [0; DESCRIPTOR_64BIT_BYTES];
        let stored = &mut descriptor[..DESCRIPTOR_64BIT_BYTES.min(self.descriptor_bytes as usize)];
        let offset = self.descriptor_bytes * u64::from(group);
        self.read_table_entry(self.descriptor_table_block, offset, stored)?;
        Ok(join_halves(le32(&descriptor, BG_INODE_TABLE_HI), le32(&descriptor, BG_INODE_TABLE_LO)))
    }

    fn parse_inode(&self, number: u32, bytes: &[u8; PRECISE_INODE_BYTES]) -> Inode {
        let mode = le16(bytes, inode::I_MODE);
        let kind = match mode & S_IFMT {
            S_IFREG => InodeKind::File,
            S_IFDIR => InodeKind::Directory,
            S_IFLNK => InodeKind::Symlink,
            _ => InodeKind::Other,
        };

        // In other inodes, the field for the upper half of the size means something else.
        let has_64bit_size = match kind {
            InodeKind::File => true,
            InodeKind::Directory => self.incompatible_features & INCOMPAT_LARGEDIR != 0,
            InodeKind::Symlink | InodeKind::Other => false,
        };
        let size_high = if has_64bit_size { le32(bytes, inode::I_SIZE_HIGH) } else { 0 };

        // `i_mtime_extra` holds the nanoseconds, above two bits that extend the seconds.
        let used_bytes = GOOD_OLD_INODE_BYTES + usize::from(le16(bytes, inode::I_EXTRA_ISIZE));
        let has_nanoseconds = used_bytes >= PRECISE_INODE_BYTES;
        let nanoseconds = if has_nanoseconds { le32(bytes, inode::I_MTIME_EXTRA) >> 2 } else { 0 };

        let mut i_block = [0; I_BLOCK_BYTES];
        i_block.copy_from_slice(&bytes[inode::I_BLOCK..][..I_BLOCK_BYTES]);
        Inode {
            kind,
            length_bytes: join_halves(size_high, le32(bytes, inode::I_SIZE_LO)),
            permissions: mode & 0o777,
            modified: Duration::new(le32(bytes, inode::I_MTIME).into(), nanoseconds),
            number,
            ctime_seconds: le32(bytes, inode::I_CTIME),
            flags: le32(bytes, inode::I_FLAGS),
            i_block,
        }
    }

    /// Reads the entry at a byte `offset` in the table that starts at `table_block`. The entry must lie within one
    /// block.
    fn read_table_entry(
        &self,
        table_block: u64,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), DiskReadError> {
        let block_bytes = self.block_bytes as u64;
        let block = table_block.saturating_add(offset / block_bytes);
        self.read_block(block, (offset % block_bytes) as usize, buffer)
    }

    /// Reads from a block, or from the journal's copy of it if there is one. `buffer` may extend into the following
    /// blocks only if the journal replaces none of the blocks read.
    fn read_block(
        &self,
        block: u64,
        offset_in_block: usize,
        buffer: &mut [u8],
    ) -> Result<(), DiskReadError> {
        let location = self.journal.locate(block);
        let block_start = location.block.saturating_mul(self.block_bytes as u64);
        self.range.read(buffer, block_start.saturating_add(offset_in_block as u64))?;
        if location.is_escaped {
            journal::restore_magic(offset_in_block, buffer);
        }
        Ok(())
    }

    /// Reads a file from `offset` until `buffer` is full or the file ends, and returns the number of bytes read. Holes
    /// read as zeros.
    pub(super) fn read_at(
        &self,
        inode: &Inode,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, DiskReadError> {
        // These features are refused per file and not in `open`, so that the other files stay readable.
        if inode.flags & ENCRYPT_FL != 0 {
            return Err(DiskReadError::Unsupported("encrypted files"));
        }
        if inode.flags & INLINE_DATA_FL != 0 {
            return Err(DiskReadError::Unsupported("inline data"));
        }
        let rest_of_file = inode.length_bytes.saturating_sub(offset);
        let total_bytes = usize::try_from(rest_of_file).unwrap_or(usize::MAX).min(buffer.len());

        // Each iteration reads one run of contiguous blocks, or one hole.
        let mut done = 0;
        while done < total_bytes {
            let position = offset + done as u64;
            let offset_in_block = (position % self.block_bytes as u64) as usize;
            let run = self.map_block(inode, position / self.block_bytes as u64)?;
            let run_bytes =
                usize::try_from(run.blocks).unwrap_or(usize::MAX).saturating_mul(self.block_bytes);
            let length = (total_bytes - done).min(run_bytes - offset_in_block);

            let part = &mut buffer[done..done + length];
            if let Some(first_block) = run.first {
                self.read_run(first_block, offset_in_block, part)?;
            } else {
                // A hole costs as much budget as data does, because a file can claim any amount of holes.
                self.range.budget.charge_step(length)?;
                for chunk in part.chunks_mut(ZEROS.len()) {
                    chunk.copy_from_slice(&ZEROS[..chunk.len()]);
                }
            }
            done += length;
        }
        Ok(total_bytes)
    }

    /// Reads contiguous blocks. This takes a single read, unless the journal replaces some of them.
    fn read_run(
        &self,
        first_block: u64,
        mut offset_in_block: usize,
        buffer: &mut [u8],
    ) -> Result<(), DiskReadError> {
        let block_count = (offset_in_block + buffer.len()).div_ceil(self.block_bytes) as u64;
        if !self.journal.contains_any(first_block, block_count) {
            return self.read_block(first_block, offset_in_block, buffer);
        }

        let mut block = first_block;
        let mut done = 0;
        while done < buffer.len() {
            let length = (self.block_bytes - offset_in_block).min(buffer.len() - done);
            self.read_block(block, offset_in_block, &mut buffer[done..done + length])?;
            done += length;
            block = block.saturating_add(1);
            offset_in_block = 0;
        }
        Ok(())
    }
}

/// Combines a number that ext4 stores as two separate fields.
fn join_halves(high: u32, low: u32) -> u64 {
    (u64::from(high) << 32) | u64::from(low)
}

#[cfg(test)]
mod tests;
