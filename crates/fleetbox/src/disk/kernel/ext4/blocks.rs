//! Owns finding a file's blocks, by its tree of extents or, for older files, its map of blocks. It must not read what
//! is in the blocks.

use super::super::disk::{DiskReadError, le16, le32};
use super::{Ext4, Inode};

const EXTENTS_FL: u32 = 0x8_0000;
const ENTRY_BYTES: usize = 12;
const EXTENT_MAGIC: u16 = 0xf30a;
const DEPTH_MAX: u16 = 5;
/// The maximum number of blocks in a file. Their numbers have 32 bits.
const FILE_BLOCKS_MAX: u64 = 1 << 32;
/// The number of blocks that the inode names itself.
const DIRECT_BLOCKS: u64 = 12;

/// One or more neighbouring blocks of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlockRun {
    /// The first block on the disk; `None` for a hole.
    pub first: Option<u64>,
    pub blocks: u64,
}

impl Ext4<'_> {
    /// Where the given block of the file is, and how many of the following ones are its neighbours there.
    pub(super) fn map_block(&self, inode: &Inode, block: u64) -> Result<BlockRun, DiskReadError> {
        // A hole needs no reading, but takes time.
        self.range.budget.charge_step(0)?;
        if block >= FILE_BLOCKS_MAX {
            return Err(DiskReadError::Damaged("a file exceeds the maximum file size"));
        }
        if inode.flags & EXTENTS_FL == 0 {
            return self.map_by_indirect_blocks(inode, block);
        }
        self.map_by_extents(inode, block)
    }

    fn map_by_extents(&self, inode: &Inode, block: u64) -> Result<BlockRun, DiskReadError> {
        let mut node = inode.i_block.to_vec();
        let mut depth = None;
        // The block of the file at which the next part of the tree begins.
        let mut end = FILE_BLOCKS_MAX;
        loop {
            let (entries, here) = parse_node(&node)?;
            // Each step leads one level down, so there can be no loop.
            if depth.is_some_and(|above: u16| above.checked_sub(1) != Some(here))
                || here > DEPTH_MAX
            {
                return Err(DiskReadError::Damaged("an extent tree is invalid"));
            }
            depth = Some(here);
            let after = entries.partition_point(|entry| u64::from(le32(entry, 0)) <= block);
            if let Some(next) = entries.get(after) {
                end = end.min(u64::from(le32(next, 0)));
            }
            let hole = BlockRun { first: None, blocks: end.saturating_sub(block).max(1) };
            let Some(entry) = after.checked_sub(1).map(|at| entries[at]) else { return Ok(hole) };
            if here == 0 {
                return Ok(run_in_extent(&entry, block).unwrap_or(hole));
            }
            let child = u64::from(le16(&entry, 8)) << 32 | u64::from(le32(&entry, 4));
            node = vec![0; self.block_bytes];
            self.read_block(child, 0, &mut node)?;
        }
    }

    /// The map names twelve blocks, then one list of blocks, one list of such lists, and one list of those.
    fn map_by_indirect_blocks(&self, inode: &Inode, block: u64) -> Result<BlockRun, DiskReadError> {
        let per_block = self.block_bytes as u64 / 4;
        let found =
            |number: u32| BlockRun { first: (number != 0).then(|| u64::from(number)), blocks: 1 };
        if block < DIRECT_BLOCKS {
            return Ok(found(le32(&inode.i_block, block as usize * 4)));
        }
        let (mut rest, mut levels, mut span) = (block - DIRECT_BLOCKS, 1, per_block);
        while rest >= span {
            rest -= span;
            levels += 1;
            span = span.saturating_mul(per_block);
            if levels > 3 {
                return Err(DiskReadError::Damaged("a file exceeds the maximum file size"));
            }
        }
        let mut number = le32(&inode.i_block, (DIRECT_BLOCKS as usize + levels - 1) * 4);
        for _ in 0..levels {
            if number == 0 {
                break;
            }
            span /= per_block;
            let mut bytes = [0; 4];
            let index = (rest / span) as usize;
            self.read_block(u64::from(number), index * 4, &mut bytes)?;
            number = u32::from_le_bytes(bytes);
            rest %= span;
        }
        Ok(found(number))
    }
}

/// The entries of a tree's node, and the node's distance from the leaves.
fn parse_node(node: &[u8]) -> Result<(&[[u8; ENTRY_BYTES]], u16), DiskReadError> {
    let (parts, _) = node.as_chunks::<ENTRY_BYTES>();
    let Some((header, entries)) = parts.split_first() else {
        return Err(DiskReadError::Damaged("an extent tree is truncated"));
    };
    if le16(header, 0) != EXTENT_MAGIC {
        return Err(DiskReadError::Damaged("an extent tree is invalid"));
    }
    let entries = entries.get(..usize::from(le16(header, 2)));
    let entries = entries.ok_or(DiskReadError::Damaged("an extent tree is truncated"))?;
    Ok((entries, le16(header, 6)))
}

fn run_in_extent(entry: &[u8; ENTRY_BYTES], block: u64) -> Option<BlockRun> {
    /// A greater length means an extent that has no content yet.
    const BLOCKS_MAX: u64 = 1 << 15;
    let skipped = block.checked_sub(u64::from(le32(entry, 0)))?;
    let length = u64::from(le16(entry, 4));
    let is_empty = length > BLOCKS_MAX;
    let blocks = if is_empty { length - BLOCKS_MAX } else { length };
    let blocks = blocks.checked_sub(skipped).filter(|left| *left > 0)?;
    let first = u64::from(le16(entry, 6)) << 32 | u64::from(le32(entry, 8));
    Some(BlockRun { first: (!is_empty).then_some(first + skipped), blocks })
}
