//! Owns finding the blocks that a journal has and its file system does not have yet, as on the disk of a VM that
//! was cut off. It must not write them back.
//!
//! The journal is a ring of transactions. Each has descriptors with their blocks after them, revocations, and a commit.
//! A transaction without a commit does not count. A later copy of a block replaces earlier ones, and a revoked block is
//! read from its place in the file system (`Documentation/filesystems/ext4/journal.rst`).

use std::collections::BTreeMap;

use super::super::disk::{ReadFault, be32};
use super::{Ext4, Inode, InodeKind};

const MAGIC: u32 = 0xc03b_3998;
const HEADER_BYTES: usize = 12;
const DESCRIPTOR: u32 = 1;
const COMMIT: u32 = 2;
const SUPERBLOCK_2: u32 = 4;
const REVOCATION: u32 = 5;
/// The incompatible features that are supported: revocations, 64 bits, and two kinds of checksums. Commits that
/// overtake their blocks, and fast commits, are not supported.
const READABLE: u32 = 0x1 | IS_64BIT | CHECKSUMS_2 | CHECKSUMS_3;
const IS_64BIT: u32 = 0x2;
const CHECKSUMS_2: u32 = 0x8;
const CHECKSUMS_3: u32 = 0x10;
const ESCAPED: u32 = 0x1;
const SAME_UUID: u32 = 0x2;
const LAST: u32 = 0x8;

/// The blocks whose content is in the journal.
#[derive(Debug, Default)]
pub(super) struct Replayed(BTreeMap<u64, JournalBlock>);

/// Where a block's content is. An escaped block began like the journal's own blocks, so its beginning was replaced.
#[derive(Debug, Clone, Copy)]
struct JournalBlock {
    block: u64,
    is_escaped: bool,
}

impl Replayed {
    /// Where to read the block, and whether its beginning was replaced.
    pub(super) fn place(&self, block: u64) -> (u64, bool) {
        self.0.get(&block).map_or((block, false), |copy| (copy.block, copy.is_escaped))
    }

    pub(super) fn has_any(&self, first: u64, blocks: u64) -> bool {
        self.0.range(first..first.saturating_add(blocks)).next().is_some()
    }
}

/// Restores the beginning of an escaped block in `bytes`, which begin at the offset `within` of the block.
pub(super) fn put_magic_back(within: usize, bytes: &mut [u8]) {
    let magic = MAGIC.to_be_bytes();
    for (byte, was) in bytes.iter_mut().zip(magic.get(within..).unwrap_or_default()) {
        *byte = *was;
    }
}

/// Finds the blocks that the journal in this inode has.
pub(super) fn replay(ext4: &Ext4<'_>, inode: u32) -> Result<Replayed, ReadFault> {
    let inode = ext4.inode(inode)?;
    if inode.kind != InodeKind::File {
        return Err(ReadFault::Damaged("its journal is not a file"));
    }
    match JournalReader::open(ext4, inode)? {
        Some(log) => log.read(),
        // The journal is empty.
        None => Ok(Replayed::default()),
    }
}

struct JournalReader<'a> {
    ext4: &'a Ext4<'a>,
    inode: Inode,
    features: u32,
    first: u32,
    end: u32,
    /// The block that is read next, and the number of blocks that may still be read.
    at: u32,
    left: u32,
    sequence: u32,
}

/// The blocks of one transaction.
#[derive(Default)]
struct Transaction {
    blocks: Vec<(u64, JournalBlock)>,
    revoked: Vec<u64>,
}

impl<'a> JournalReader<'a> {
    fn open(ext4: &'a Ext4<'a>, inode: Inode) -> Result<Option<Self>, ReadFault> {
        let mut bytes = [0; 1024];
        ext4.read_at(&inode, 0, &mut bytes)?;
        let (block_bytes, end, first) = (be32(&bytes, 12), be32(&bytes, 16), be32(&bytes, 20));
        let start = be32(&bytes, 28);
        let is_new = be32(&bytes, 4) == SUPERBLOCK_2;
        if be32(&bytes, 0) != MAGIC || block_bytes as usize != ext4.block_bytes {
            return Err(ReadFault::Damaged("its journal header is invalid"));
        }
        if start == 0 {
            return Ok(None);
        }
        let features = if is_new { be32(&bytes, 40) } else { 0 };
        if features & !READABLE != 0 {
            return Err(ReadFault::Unsupported("a journal with an unknown feature"));
        }
        if first == 0 || !(first..end).contains(&start) {
            return Err(ReadFault::Damaged("its journal starts at an invalid block"));
        }
        let (left, sequence) = (end - first, be32(&bytes, 24));
        Ok(Some(Self { ext4, inode, features, first, end, at: start, left, sequence }))
    }

    fn read(mut self) -> Result<Replayed, ReadFault> {
        let mut replayed = BTreeMap::new();
        let mut open = Transaction::default();
        let mut block = vec![0; self.ext4.block_bytes];
        while self.left > 0 {
            let place = self.next()?;
            self.ext4.read_block(place, 0, &mut block)?;
            if be32(&block, 0) != MAGIC || be32(&block, 8) != self.sequence {
                break;
            }
            match be32(&block, 4) {
                DESCRIPTOR => self.describe(&block, &mut open)?,
                REVOCATION => self.revoke(&block, &mut open)?,
                COMMIT => {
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
        Ok(Replayed(replayed))
    }

    /// Where the next block of the journal is.
    fn next(&mut self) -> Result<u64, ReadFault> {
        self.left = self.left.checked_sub(1).ok_or(ReadFault::Damaged("its journal has no end"))?;
        let run = self.ext4.run_at(&self.inode, u64::from(self.at))?;
        self.at = if self.at + 1 < self.end { self.at + 1 } else { self.first };
        run.first.ok_or(ReadFault::Damaged("its journal has holes"))
    }

    fn describe(&mut self, block: &[u8], open: &mut Transaction) -> Result<(), ReadFault> {
        let is_64bit = self.features & IS_64BIT != 0;
        let has_new_tags = self.features & CHECKSUMS_3 != 0;
        // This is `journal_tag_bytes` of the kernel's fs/jbd2.
        let tag_bytes = if has_new_tags {
            16
        } else {
            8 + 4 * usize::from(is_64bit) + 2 * usize::from(self.features & CHECKSUMS_2 != 0)
        };
        let mut rest = &block[HEADER_BYTES..block.len() - self.tail_bytes()];
        while let Some((tag, after)) = rest.split_at_checked(tag_bytes) {
            let flags = be32(tag, 4) & if has_new_tags { u32::MAX } else { 0xffff };
            let high = if is_64bit { be32(tag, 8) } else { 0 };
            let target = u64::from(high) << 32 | u64::from(be32(tag, 0));
            let copy = JournalBlock { block: self.next()?, is_escaped: flags & ESCAPED != 0 };
            self.ext4.stretch.budget.keep_record()?;
            open.blocks.push((target, copy));
            if flags & LAST != 0 {
                break;
            }
            let uuid_bytes = if flags & SAME_UUID == 0 { 16 } else { 0 };
            rest = after.get(uuid_bytes..).unwrap_or_default();
        }
        Ok(())
    }

    fn revoke(&self, block: &[u8], open: &mut Transaction) -> Result<(), ReadFault> {
        const BEGIN: usize = HEADER_BYTES + 4;
        let end = be32(block, HEADER_BYTES) as usize;
        let numbers =
            block.get(BEGIN..end.min(block.len() - self.tail_bytes())).unwrap_or_default();
        let number_bytes = if self.features & IS_64BIT != 0 { 8 } else { 4 };
        for number in numbers.chunks_exact(number_bytes) {
            self.ext4.stretch.budget.keep_record()?;
            open.revoked.push(number.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)));
        }
        Ok(())
    }

    /// The size of the checksum at the end of the journal's own blocks.
    fn tail_bytes(&self) -> usize {
        if self.features & (CHECKSUMS_2 | CHECKSUMS_3) == 0 { 0 } else { 4 }
    }
}
