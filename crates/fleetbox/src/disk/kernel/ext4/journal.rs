//! Replays an ext4 journal in memory, so that a file system that was not unmounted cleanly reads correctly.
//!
//! ext4 writes a changed block to its journal first, and to its real location later. On the disk of a VM that was reset
//! or lost power, the journal may hold the only current copy. The disk is never written here. Instead, [`replay`]
//! returns a map that redirects reads to those copies.
//!
//! The journal (jbd2, see the kernel's `Documentation/filesystems/ext4/journal.rst`) is a file with a superblock and a
//! ring buffer of transactions. Its numbers are big-endian. A transaction consists of:
//!
//! - *Descriptor blocks*, each followed by copies of file system blocks. One *tag* per copy says which block it
//!   replaces. A later copy of a block supersedes an earlier one.
//! - *Revoke blocks*, which list blocks whose copies are no longer valid.
//! - A *commit block*. Without it, the transaction is incomplete and does not count.

use std::collections::BTreeMap;

use super::super::disk::{DiskReadError, be32};
use super::{Ext4, Inode, InodeKind, join_halves};

// Every block of the journal except the copies starts with this header.
const H_MAGIC: usize = 0;
const H_BLOCKTYPE: usize = 4;
const H_SEQUENCE: usize = 8;
const HEADER_BYTES: usize = 12;
const MAGIC: u32 = 0xc03b_3998;

// The values of `h_blocktype`.
const DESCRIPTOR_BLOCK: u32 = 1;
const COMMIT_BLOCK: u32 = 2;
const SUPERBLOCK_V2: u32 = 4;
const REVOKE_BLOCK: u32 = 5;

// Offsets in the journal's superblock.
const S_BLOCKSIZE: usize = 12;
const S_MAXLEN: usize = 16;
const S_FIRST: usize = 20;
const S_SEQUENCE: usize = 24;
const S_START: usize = 28;
const S_FEATURE_INCOMPAT: usize = 40;

const INCOMPAT_REVOKE: u32 = 0x1;
const INCOMPAT_64BIT: u32 = 0x2;
const INCOMPAT_CSUM_V2: u32 = 0x8;
const INCOMPAT_CSUM_V3: u32 = 0x10;
/// Asynchronous commits and fast commits are not supported.
const INCOMPAT_SUPPORTED: u32 =
    INCOMPAT_REVOKE | INCOMPAT_64BIT | INCOMPAT_CSUM_V2 | INCOMPAT_CSUM_V3;

// Offsets in a tag, and its flags.
const T_BLOCKNR: usize = 0;
const T_FLAGS: usize = 4;
const T_BLOCKNR_HIGH: usize = 8;
const FLAG_ESCAPE: u32 = 0x1;
const FLAG_SAME_UUID: u32 = 0x2;
const FLAG_LAST_TAG: u32 = 0x8;
/// A UUID follows each tag that lacks [`FLAG_SAME_UUID`].
const UUID_BYTES: usize = 16;

/// Maps each block that the journal replaces to its latest committed copy.
#[derive(Debug, Default)]
pub(super) struct JournalOverlay(BTreeMap<u64, JournalBlock>);

/// Where the current content of a block is stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct JournalBlock {
    /// A block number in the file system.
    pub block: u64,
    /// Whether the content must be repaired with [`restore_magic`].
    pub is_escaped: bool,
}

impl JournalOverlay {
    /// Returns the journal's copy of `block`, or the block itself if there is none.
    pub(super) fn locate(&self, block: u64) -> JournalBlock {
        self.0.get(&block).copied().unwrap_or(JournalBlock { block, is_escaped: false })
    }

    /// Whether the journal replaces any of `count` consecutive blocks.
    pub(super) fn contains_any(&self, first: u64, count: u64) -> bool {
        self.0.range(first..first.saturating_add(count)).next().is_some()
    }
}

/// Undoes the escaping of a copy. `bytes` were read from `offset_in_block` on.
///
/// A block that happens to start with the journal's magic number could be mistaken for a header. The kernel therefore
/// zeroes those four bytes in the copy, and sets [`FLAG_ESCAPE`] in its tag.
pub(super) fn restore_magic(offset_in_block: usize, bytes: &mut [u8]) {
    let magic = MAGIC.to_be_bytes();
    let rest_of_magic = magic.get(offset_in_block..).unwrap_or_default();
    for (byte, original) in bytes.iter_mut().zip(rest_of_magic) {
        *byte = *original;
    }
}

/// Reads the journal in the given inode, and returns the blocks that its committed transactions replace.
pub(super) fn replay(ext4: &Ext4<'_>, inode_number: u32) -> Result<JournalOverlay, DiskReadError> {
    let inode = ext4.read_inode(inode_number)?;
    if inode.kind != InodeKind::File {
        return Err(DiskReadError::Damaged("its journal is not a file"));
    }
    match JournalReader::open(ext4, inode)? {
        Some(reader) => reader.read(),
        None => Ok(JournalOverlay::default()),
    }
}

/// A cursor in the ring buffer. Positions are block numbers within the journal file.
struct JournalReader<'a> {
    ext4: &'a Ext4<'a>,
    inode: Inode,
    features: u32,
    ring: std::ops::Range<u32>,
    /// The block to read next.
    position: u32,
    /// Limits the reader to one lap around the ring.
    remaining_blocks: u32,
    /// The sequence number that the current transaction's headers must have.
    sequence: u32,
}

/// The changes of a transaction whose commit block has not been reached yet.
#[derive(Default)]
struct Transaction {
    /// Each replaced block, with its copy.
    copies: Vec<(u64, JournalBlock)>,
    revoked: Vec<u64>,
}

impl<'a> JournalReader<'a> {
    /// Parses the journal's superblock. Returns `None` if the journal is empty.
    fn open(ext4: &'a Ext4<'a>, inode: Inode) -> Result<Option<Self>, DiskReadError> {
        let mut bytes = [0; 1024];
        ext4.read_at(&inode, 0, &mut bytes)?;
        let block_bytes = be32(&bytes, S_BLOCKSIZE) as usize;
        if be32(&bytes, H_MAGIC) != MAGIC || block_bytes != ext4.block_bytes {
            return Err(DiskReadError::Damaged("its journal header is invalid"));
        }
        // This is the position of the oldest transaction. The kernel sets it to 0 when nothing needs replaying.
        let start = be32(&bytes, S_START);
        if start == 0 {
            return Ok(None);
        }

        let has_features = be32(&bytes, H_BLOCKTYPE) == SUPERBLOCK_V2;
        let features = if has_features { be32(&bytes, S_FEATURE_INCOMPAT) } else { 0 };
        if features & !INCOMPAT_SUPPORTED != 0 {
            return Err(DiskReadError::Unsupported("a journal with an unknown feature"));
        }
        // Block 0 is the superblock, so it cannot be part of the ring.
        let ring = be32(&bytes, S_FIRST)..be32(&bytes, S_MAXLEN);
        if ring.start == 0 || !ring.contains(&start) {
            return Err(DiskReadError::Damaged("its journal starts at an invalid block"));
        }

        let remaining_blocks = ring.end - ring.start;
        let sequence = be32(&bytes, S_SEQUENCE);
        Ok(Some(Self { ext4, inode, features, ring, position: start, remaining_blocks, sequence }))
    }

    /// Reads the log from its oldest transaction on. Each one's changes are collected separately, and only enter the
    /// result at its commit block. Checksums are skipped, not verified.
    fn read(mut self) -> Result<JournalOverlay, DiskReadError> {
        let mut overlay = BTreeMap::new();
        let mut transaction = Transaction::default();
        let mut block = vec![0; self.ext4.block_bytes];
        while self.remaining_blocks > 0 {
            let block_number = self.advance()?;
            self.ext4.read_block(block_number, 0, &mut block)?;
            // The log has no end marker. It ends at the first block that does not continue it, such as one left over
            // from an earlier lap. An unfinished transaction is dropped.
            if be32(&block, H_MAGIC) != MAGIC || be32(&block, H_SEQUENCE) != self.sequence {
                break;
            }

            match be32(&block, H_BLOCKTYPE) {
                DESCRIPTOR_BLOCK => self.read_descriptor(&block, &mut transaction)?,
                REVOKE_BLOCK => self.read_revocations(&block, &mut transaction)?,
                COMMIT_BLOCK => {
                    // A revocation cancels the copies of its own transaction as well as earlier ones, so apply it last.
                    let committed = std::mem::take(&mut transaction);
                    overlay.extend(committed.copies);
                    for revoked in committed.revoked {
                        overlay.remove(&revoked);
                    }
                    self.sequence = self.sequence.wrapping_add(1);
                }
                _ => break,
            }
        }
        Ok(JournalOverlay(overlay))
    }

    /// Moves past the next block of the ring, and returns its block number in the file system.
    fn advance(&mut self) -> Result<u64, DiskReadError> {
        let remaining = self.remaining_blocks.checked_sub(1);
        self.remaining_blocks =
            remaining.ok_or(DiskReadError::Damaged("its journal has no end"))?;
        let run = self.ext4.map_block(&self.inode, u64::from(self.position))?;

        self.position += 1;
        if self.position == self.ring.end {
            self.position = self.ring.start;
        }
        run.first.ok_or(DiskReadError::Damaged("its journal has holes"))
    }

    /// Adds a descriptor block's tags to the transaction, and moves past the copies that follow it without reading
    /// them. Each tag is charged to the disk's read budget, so that a forged journal cannot exhaust the memory.
    fn read_descriptor(
        &mut self,
        block: &[u8],
        transaction: &mut Transaction,
    ) -> Result<(), DiskReadError> {
        let mut rest = &block[HEADER_BYTES..block.len() - self.tail_bytes()];
        while let Some((tag, after_tag)) = rest.split_at_checked(self.tag_bytes()) {
            // In the older tag format, the upper half of this word is a checksum.
            let word = be32(tag, T_FLAGS);
            let flags = if self.has_feature(INCOMPAT_CSUM_V3) { word } else { word & 0xffff };
            let high = if self.has_feature(INCOMPAT_64BIT) { be32(tag, T_BLOCKNR_HIGH) } else { 0 };
            let replaced_block = join_halves(high, be32(tag, T_BLOCKNR));

            let copy =
                JournalBlock { block: self.advance()?, is_escaped: flags & FLAG_ESCAPE != 0 };
            self.ext4.range.budget.charge_record()?;
            transaction.copies.push((replaced_block, copy));

            if flags & FLAG_LAST_TAG != 0 {
                break;
            }
            let uuid_bytes = if flags & FLAG_SAME_UUID == 0 { UUID_BYTES } else { 0 };
            rest = after_tag.get(uuid_bytes..).unwrap_or_default();
        }
        Ok(())
    }

    /// Adds the block numbers in a revoke block to the transaction.
    fn read_revocations(
        &self,
        block: &[u8],
        transaction: &mut Transaction,
    ) -> Result<(), DiskReadError> {
        // The header is followed by `r_count`, the number of bytes of the block that are in use, and then the numbers.
        const R_COUNT: usize = HEADER_BYTES;
        const R_BLOCKS: usize = R_COUNT + 4;
        let used_bytes = be32(block, R_COUNT) as usize;
        let end = used_bytes.min(block.len() - self.tail_bytes());
        let numbers = block.get(R_BLOCKS..end).unwrap_or_default();

        let number_bytes = if self.has_feature(INCOMPAT_64BIT) { 8 } else { 4 };
        for number in numbers.chunks_exact(number_bytes) {
            self.ext4.range.budget.charge_record()?;
            let revoked: u64 = number.iter().fold(0, |value, byte| value << 8 | u64::from(*byte));
            transaction.revoked.push(revoked);
        }
        Ok(())
    }

    /// Whether the journal uses any of the features in `mask`.
    fn has_feature(&self, mask: u32) -> bool {
        self.features & mask != 0
    }

    /// The size of a tag, as `journal_tag_bytes` in the kernel's `fs/jbd2` computes it.
    fn tag_bytes(&self) -> usize {
        if self.has_feature(INCOMPAT_CSUM_V3) {
            return 16;
        }
        let mut bytes = 8;
        if self.has_feature(INCOMPAT_64BIT) {
            bytes += 4;
        }
        if self.has_feature(INCOMPAT_CSUM_V2) {
            bytes += 2;
        }
        bytes
    }

    /// The size of the checksum at the end of a descriptor or revoke block.
    fn tail_bytes(&self) -> usize {
        if self.has_feature(INCOMPAT_CSUM_V2 | INCOMPAT_CSUM_V3) { 4 } else { 0 }
    }
}
