//! Translates a block number within an ext4 file (*logical*) to a block number in the file system (*physical*).
//!
//! The map starts in the 60 bytes of the inode's `i_block`, in one of two forms:
//!
//! - An *extent tree*, in ext4. An *extent* is a run of logical blocks that are also physically contiguous. Each node
//!   consists of a header and entries, 12 bytes each, sorted by their first logical block. The entries of a leaf are
//!   extents, and the entries of other nodes point to child nodes.
//! - *Indirect blocks*, in ext2 and ext3. `i_block` lists the first twelve blocks directly, and then the roots of three
//!   trees of block numbers, with one, two and three levels.
//!
//! A logical block that is not mapped is a *hole*, and reads as zeros.

use super::super::disk::{DiskReadError, le16, le32};
use super::{Ext4, Inode, join_halves};

/// The bit of `i_flags` that selects an extent tree.
const EXTENTS_FL: u32 = 0x8_0000;
/// Logical block numbers have 32 bits.
const FILE_BLOCKS_MAX: u64 = 1 << 32;

const ENTRY_BYTES: usize = 12;
const EXTENT_MAGIC: u16 = 0xf30a;
const DEPTH_MAX: u16 = 5;
// Offsets in `struct ext4_extent_header`.
const EH_MAGIC: usize = 0;
const EH_ENTRIES: usize = 2;
const EH_DEPTH: usize = 6;
// Offsets in `struct ext4_extent_idx`, which points to a child node.
const EI_LEAF_LO: usize = 4;
const EI_LEAF_HI: usize = 8;
// Offsets in `struct ext4_extent`.
const EE_LEN: usize = 4;
const EE_START_HI: usize = 6;
const EE_START_LO: usize = 8;

const DIRECT_BLOCKS: u64 = 12;
const INDIRECT_LEVELS_MAX: usize = 3;
/// The size of a block number in `i_block` or an indirect block.
const POINTER_BYTES: usize = 4;

/// Consecutive blocks of a file that are physically contiguous, or that are all holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlockRun {
    /// The first physical block, or `None` for a hole.
    pub first: Option<u64>,
    pub blocks: u64,
}

struct ExtentNode<'a> {
    /// The number of levels below this node, which is 0 for a leaf.
    depth: u16,
    entries: &'a [[u8; ENTRY_BYTES]],
}

impl Ext4<'_> {
    /// Returns the run that starts at the `logical` block of a file.
    pub(super) fn map_block(&self, inode: &Inode, logical: u64) -> Result<BlockRun, DiskReadError> {
        // A lookup takes time even if it reads nothing from the disk.
        self.range.budget.charge_step(0)?;
        if logical >= FILE_BLOCKS_MAX {
            return Err(DiskReadError::Damaged("a file exceeds the maximum file size"));
        }
        if inode.flags & EXTENTS_FL == 0 {
            self.map_by_indirect_blocks(inode, logical)
        } else {
            self.map_by_extents(inode, logical)
        }
    }

    /// Descends from the root of the extent tree to the leaf that covers `logical`.
    fn map_by_extents(&self, inode: &Inode, logical: u64) -> Result<BlockRun, DiskReadError> {
        let mut node_bytes = inode.i_block.to_vec();
        let mut expected_depth: Option<u16> = None;
        // The nearest entry after `logical` on any level. If `logical` is in a hole, the hole ends there.
        let mut next_mapped = FILE_BLOCKS_MAX;
        loop {
            // A forged node could point back to an ancestor. Requiring each child's `depth` to be exactly one less than
            // its parent's ends the descent after a few steps.
            let node = parse_node(&node_bytes)?;
            if node.depth > DEPTH_MAX || expected_depth.is_some_and(|depth| depth != node.depth) {
                return Err(DiskReadError::Damaged("an extent tree is invalid"));
            }

            // Only the last entry that starts at or before `logical` can cover it.
            let split = node.entries.partition_point(|entry| first_logical_block(entry) <= logical);
            let (earlier, later) = node.entries.split_at(split);
            if let Some(next) = later.first() {
                next_mapped = next_mapped.min(first_logical_block(next));
            }
            // A run must never be empty, even in a forged tree with unsorted entries, or a reader would not advance.
            let hole = BlockRun { first: None, blocks: next_mapped.saturating_sub(logical).max(1) };
            let Some(entry) = earlier.last() else { return Ok(hole) };
            if node.depth == 0 {
                return Ok(run_in_extent(entry, logical).unwrap_or(hole));
            }

            let child = join_halves(le16(entry, EI_LEAF_HI).into(), le32(entry, EI_LEAF_LO));
            expected_depth = Some(node.depth - 1);
            node_bytes = vec![0; self.block_bytes];
            self.read_block(child, 0, &mut node_bytes)?;
        }
    }

    /// Follows the direct or indirect pointers to `logical`. The run always has one block.
    fn map_by_indirect_blocks(
        &self,
        inode: &Inode,
        logical: u64,
    ) -> Result<BlockRun, DiskReadError> {
        if logical < DIRECT_BLOCKS {
            return Ok(single_block(le32(&inode.i_block, logical as usize * POINTER_BYTES)));
        }

        // Find the tree that covers the block. Each tree covers `pointers_per_block` times as much as the one before.
        let pointers_per_block = (self.block_bytes / POINTER_BYTES) as u64;
        let mut index_in_tree = logical - DIRECT_BLOCKS;
        let mut tree_blocks = pointers_per_block;
        let mut levels = 1;
        while index_in_tree >= tree_blocks {
            index_in_tree -= tree_blocks;
            tree_blocks = tree_blocks.saturating_mul(pointers_per_block);
            levels += 1;
            if levels > INDIRECT_LEVELS_MAX {
                return Err(DiskReadError::Damaged("a file exceeds the maximum file size"));
            }
        }

        // Descend into it. A zero pointer on any level means a hole.
        let root_slot = DIRECT_BLOCKS as usize + levels - 1;
        let mut pointer = le32(&inode.i_block, root_slot * POINTER_BYTES);
        for _ in 0..levels {
            if pointer == 0 {
                break;
            }
            tree_blocks /= pointers_per_block;
            let slot = (index_in_tree / tree_blocks) as usize;
            index_in_tree %= tree_blocks;

            let mut bytes = [0; POINTER_BYTES];
            self.read_block(u64::from(pointer), slot * POINTER_BYTES, &mut bytes)?;
            pointer = u32::from_le_bytes(bytes);
        }
        Ok(single_block(pointer))
    }
}

fn single_block(pointer: u32) -> BlockRun {
    let first = if pointer == 0 { None } else { Some(u64::from(pointer)) };
    BlockRun { first, blocks: 1 }
}

fn parse_node(bytes: &[u8]) -> Result<ExtentNode<'_>, DiskReadError> {
    let (slots, _) = bytes.as_chunks::<ENTRY_BYTES>();
    let Some((header, slots)) = slots.split_first() else {
        return Err(DiskReadError::Damaged("an extent tree is truncated"));
    };
    if le16(header, EH_MAGIC) != EXTENT_MAGIC {
        return Err(DiskReadError::Damaged("an extent tree is invalid"));
    }
    let Some(entries) = slots.get(..usize::from(le16(header, EH_ENTRIES))) else {
        return Err(DiskReadError::Damaged("an extent tree is truncated"));
    };
    Ok(ExtentNode { depth: le16(header, EH_DEPTH), entries })
}

/// Both kinds of entry start with this field, `ee_block` or `ei_block`.
fn first_logical_block(entry: &[u8; ENTRY_BYTES]) -> u64 {
    u64::from(le32(entry, 0))
}

/// Returns the rest of an extent from `logical` on, or `None` if the extent does not cover that block.
fn run_in_extent(extent: &[u8; ENTRY_BYTES], logical: u64) -> Option<BlockRun> {
    /// This is added to the length of an *uninitialized* extent, whose blocks are allocated but read as zeros.
    const EXT_INIT_MAX_LEN: u64 = 1 << 15;
    let stored_length = u64::from(le16(extent, EE_LEN));
    let is_uninitialized = stored_length > EXT_INIT_MAX_LEN;
    let length = if is_uninitialized { stored_length - EXT_INIT_MAX_LEN } else { stored_length };

    let skipped = logical.checked_sub(first_logical_block(extent))?;
    if skipped >= length {
        return None;
    }
    let start = join_halves(le16(extent, EE_START_HI).into(), le32(extent, EE_START_LO));
    let first = if is_uninitialized { None } else { Some(start + skipped) };
    Some(BlockRun { first, blocks: length - skipped })
}
