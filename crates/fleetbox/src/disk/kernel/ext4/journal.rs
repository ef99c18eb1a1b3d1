//! Owns finding the blocks that a journal has and its file system does not have yet, as on the disk of a VM that
//! was cut off. It must not write them back.
//!
//! The journal is a ring of transactions. Each has descriptors with their blocks after them, revocations, and a commit.
//! A transaction without a commit does not count. A later copy of a block replaces earlier ones, and a revoked block is
//! read from its place in the file system (`Documentation/filesystems/ext4/journal.rst`).

use std::collections::BTreeMap;

use super::super::disk::{DiskReadError, be32};
use super::{Ext4, Inode, InodeKind};

const MAGIC: u32 = 0xc03b_3998;
const HEADER_BYTES: usize = 12;
const DESCRIPTOR_BLOCK: u32 = 1;
const COMMIT_BLOCK: u32 = 2;
const SUPERBLOCK_V2: u32 = 4;
const REVOKE_BLOCK: u32 = 5;
/// The incompatible features that are supported: revocations, 64 bits, and two kinds of checksums. Commits that
/// overtake their blocks, and fast commits, are not supported.
const INCOMPAT_SUPPORTED: u32 = 0x1 | INCOMPAT_64BIT | INCOMPAT_CSUM_V2 | INCOMPAT_CSUM_V3;
const INCOMPAT_64BIT: u32 = 0x2;
const INCOMPAT_CSUM_V2: u32 = 0x8;
const INCOMPAT_CSUM_V3: u32 = 0x10;
const FLAG_ESCAPE: u32 = 0x1;
const FLAG_SAME_UUID: u32 = 0x2;
const FLAG_LAST_TAG: u32 = 0x8;

/// The blocks whose content is in the journal.
#[derive(Debug, Default)]
pub(super) struct JournalOverlay(BTreeMap<u64, JournalBlock>);

/// Where a block's content is. An escaped block began like the journal's own blocks, so its beginning was replaced.
#[derive(Debug, Clone, Copy)]
struct JournalBlock {
    block: u64,
    is_escaped: bool,
}

impl JournalOverlay {
    /// Where to read the block, and whether its beginning was replaced.
    pub(super) fn locate(&self, block: u64) -> (u64, bool) {
        self.0.get(&block).map_or((block, false), |copy| (copy.block, copy.is_escaped))
    }

    pub(super) fn contains_any(&self, first: u64, blocks: u64) -> bool {
        self.0.range(first..first.saturating_add(blocks)).next().is_some()
    }
}

/// Restores the beginning of an escaped block in `bytes`, which begin at the offset `within` of the block.
pub(super) fn restore_magic(within: usize, bytes: &mut [u8]) {
    let magic = MAGIC.to_be_bytes();
    for (byte, was) in bytes.iter_mut().zip(magic.get(within..).unwrap_or_default()) {
        *byte = *was;
    }
}

/// Finds the blocks that the journal in this inode has.
pub(super) fn replay(ext4: &Ext4<'_>, inode: u32) -> Result<JournalOverlay, DiskReadError> {
    let inode = ext4.read_inode(inode)?;
    if inode.kind != InodeKind::File {
        return Err(DiskReadError::Damaged("its journal is not a file"));
    }
    match JournalReader::open(ext4, inode)? {
        Some(log) => log.read(),
        // The journal is empty.
        None => Ok(JournalOverlay::default()),
    }
}

struct JournalReader<'a> {
    ext4: &'a Ext4<'a>,
    inode: Inode,
    features: u32,
    first: u32,
    end: u32,
    /// The block that is read next, and the number of blocks that may still be read.
    position: u32,
    remaining_blocks: u32,
    sequence: u32,
}

/// The blocks of one transaction.
#[derive(Default)]
struct Transaction {
    blocks: Vec<(u64, JournalBlock)>,
    revoked: Vec<u64>,
}

impl<'a> JournalReader<'a> {
    fn open(ext4: &'a Ext4<'a>, inode: Inode) -> Result<Option<Self>, DiskReadError> {
        let mut bytes = [0; 1024];
        ext4.read_at(&inode, 0, &mut bytes)?;
        let (block_bytes, end, first) = (be32(&bytes, 12), be32(&bytes, 16), be32(&bytes, 20));
        let start = be32(&bytes, 28);
        let is_new = be32(&bytes, 4) == SUPERBLOCK_V2;
        if be32(&bytes, 0) != MAGIC || block_bytes as usize != ext4.block_bytes {
            return Err(DiskReadError::Damaged("its journal header is invalid"));
        }
        if start == 0 {
            return Ok(None);
        }
        let features = if is_new { be32(&bytes, 40) } else { 0 };
        if features & !INCOMPAT_SUPPORTED != 0 {
            return Err(DiskReadError::Unsupported("a journal with an unknown feature"));
        }
        if first == 0 || !(first..end).contains(&start) {
            return Err(DiskReadError::Damaged("its journal starts at an invalid block"));
        }
        let (remaining_blocks, sequence) = (end - first, be32(&bytes, 24));
        Ok(Some(Self {
            ext4,
            inode,
            features,
            first,
            end,
            position: start,
            remaining_blocks,
            sequence,
        }))
    }

    fn read(mut self) -> Result<JournalOverlay, DiskReadError> {
        let mut replayed = BTreeMap::new();
        let mut open = Transaction::default();
        let mut block = vec![0; self.ext4.block_bytes];
        while self.remaining_blocks > 0 {
            let place = self.advance()?;
            self.ext4.read_block(place, 0, &mut block)?;
            if be32(&block, 0) != MAGIC || be32(&block, 8) != self.sequence {
                break;
            }
            match be32(&block, 4) {
                DESCRIPTOR_BLOCK => self.read_descriptor(&block, &mut open)?,
                REVOKE_BLOCK => self.read_revocations(&block, &mut open)?,
                COMMIT_BLOCK => {
                    let done = std::mem::take(&mut open);
                    replayed.extend(done.blocks);
                    // A revocation applies to this transaction and to all before it.
                    for block in done.revoked {
                        replayed.remove(&block);
                    }
                    self.sequence = self.sequence.wrapping_add(1);
                }
                _ => break,
            }
        }
        Ok(JournalOverlay(replayed))
    }

    /// Where the next block of the journal is.
    fn advance(&mut self) -> Result<u64, DiskReadError> {
        self.remaining_blocks = self
            .remaining_blocks
            .checked_sub(1)
            .ok_or(DiskReadError::Damaged("its journal has no end"))?;
        let run = self.ext4.map_block(&self.inode, u64::from(self.position))?;
        self.position = if self.position + 1 < self.end { self.position + 1 } else { self.first };
        run.first.ok_or(DiskReadError::Damaged("its journal has holes"))
    }

    fn read_descriptor(
        &mut self,
        block: &[u8],
        open: &mut Transaction,
    ) -> Result<(), DiskReadError> {
        let is_64bit = self.features & INCOMPAT_64BIT != 0;
        let has_new_tags = self.features & INCOMPAT_CSUM_V3 != 0;
        // This is `journal_tag_bytes` of the kernel's fs/jbd2.
        let tag_bytes = if has_new_tags {
            16
        } else {
            8 + 4 * usize::from(is_64bit) + 2 * usize::from(self.features & INCOMPAT_CSUM_V2 != 0)
        };
        let mut rest = &block[HEADER_BYTES..block.len() - self.tail_bytes()];
        while let Some((tag, after)) = rest.split_at_checked(tag_bytes) {
            let flags = be32(tag, 4) & if has_new_tags { u32::MAX } else { 0xffff };
            let high = if is_64bit { be32(tag, 8) } else { 0 };
            let target = u64::from(high) << 32 | u64::from(be32(tag, 0));
            let copy =
                JournalBlock { block: self.advance()?, is_escaped: flags & FLAG_ESCAPE != 0 };
            self.ext4.range.budget.charge_record()?;
            open.blocks.push((target, copy));
            if flags & FLAG_LAST_TAG != 0 {
                break;
            }
            let uuid_bytes = if flags & FLAG_SAME_UUID == 0 { 16 } else { 0 };
            rest = after.get(uuid_bytes..).unwrap_or_default();
        }
        Ok(())
    }

    fn read_revocations(&self, block: &[u8], open: &mut Transaction) -> Result<(), DiskReadError> {
        const BEGIN: usize = HEADER_BYTES + 4;
        let end = be32(block, HEADER_BYTES) as usize;
        let numbers =
            block.get(BEGIN..end.min(block.len() - self.tail_bytes())).unwrap_or_default();
        let number_bytes = if self.features & INCOMPAT_64BIT != 0 { 8 } else { 4 };
        for number in numbers.chunks_exact(number_bytes) {
            self.ext4.range.budget.charge_record()?;
            open.revoked.push(number.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)));
        }
        Ok(())
    }

    /// The size of the checksum at the end of the journal's own blocks.
    fn tail_bytes(&self) -> usize {
        if self.features & (INCOMPAT_CSUM_V2 | INCOMPAT_CSUM_V3) == 0 { 0 } else { 4 }
    }
}
