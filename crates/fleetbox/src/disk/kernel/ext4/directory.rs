//! Owns directories and paths: finding names, and following a limited number of symbolic links. It must not read files.
//!
//! Directories are read from front to back: the nodes of a hash tree look like unused entries.

use super::super::disk::{DiskReadError, le16, le32};
use super::{Ext4, Inode, InodeKind, ROOT_INODE, ZEROS};

/// These are the limits of Linux (`PATH_MAX`, `MAXSYMLINKS`).
const LINK_BYTES_MAX: u64 = 4095;
const LINKS_MAX: usize = 40;
/// Links that are shorter than this are stored in their inode.
const INLINE_LINK_BYTES: u64 = 60;
const ENTRY_HEAD_BYTES: usize = 8;

/// The inode that a path leads to.
pub(in super::super) struct FoundInode {
    pub inode: Inode,
    /// The path from the root, with all links followed.
    pub path: Vec<u8>,
}

impl Ext4<'_> {
    /// Finds the inode at a path. `follows` tells whether a link at the path's end is followed.
    pub(in super::super) fn resolve_path(
        &self,
        path: &[u8],
        follows: bool,
    ) -> Result<Option<FoundInode>, DiskReadError> {
        let root = self.read_inode(ROOT_INODE)?;
        let mut way: Vec<(Vec<u8>, Inode)> = Vec::new();
        // The names that are still to be found, the next one last.
        let mut names: Vec<Vec<u8>> = reversed_components(path);
        let mut links = 0;
        while let Some(name) = names.pop() {
            if name == b".." {
                way.pop();
                continue;
            }
            let here = way.last().map_or(&root, |(_, inode)| inode);
            let Some(number) = self.look_up(here, &name)? else { return Ok(None) };
            let inode = self.read_inode(number)?;
            if inode.kind != InodeKind::Symlink || names.is_empty() && !follows {
                way.push((name, inode));
                continue;
            }
            links += 1;
            if links > LINKS_MAX {
                return Err(DiskReadError::Damaged("a path contains too many symbolic links"));
            }
            let target = self.read_link(&inode)?;
            if target.starts_with(b"/") {
                way.clear();
            }
            names.extend(reversed_components(&target));
        }
        let path = way.iter().flat_map(|(name, _)| [&b"/"[..], name]).collect::<Vec<_>>().concat();
        let inode = way.pop().map_or(root, |(_, inode)| inode);
        Ok(Some(FoundInode { inode, path }))
    }

    fn read_link(&self, link: &Inode) -> Result<Vec<u8>, DiskReadError> {
        if link.length_bytes > LINK_BYTES_MAX {
            return Err(DiskReadError::Damaged("a symbolic link exceeds the maximum path length"));
        }
        let length = link.length_bytes as usize;
        if link.length_bytes < INLINE_LINK_BYTES {
            return Ok(link.i_block[..length].to_vec());
        }
        let mut target = vec![0; length];
        self.read_at(link, 0, &mut target)?;
        Ok(target)
    }

    fn look_up(&self, dir: &Inode, name: &[u8]) -> Result<Option<u32>, DiskReadError> {
        let mut found = None;
        self.for_each_entry(dir, |entry_name, number| {
            found = (entry_name == name).then_some(number);
            found.is_none()
        })?;
        Ok(found)
    }

    /// Shows each entry of a directory while `show` returns true. Other inodes have no entries.
    pub(in super::super) fn for_each_entry(
        &self,
        dir: &Inode,
        mut show: impl FnMut(&[u8], u32) -> bool,
    ) -> Result<(), DiskReadError> {
        if dir.kind != InodeKind::Directory {
            return Ok(());
        }
        let mut block = vec![0; self.block_bytes];
        let mut at = 0;
        while at < dir.length_bytes {
            let length = self.read_at(dir, at, &mut block)?;
            at += length as u64;
            let mut rest = &block[..length];
            while rest.len() >= ENTRY_HEAD_BYTES {
                let entry_bytes = record_length(rest);
                let name_end = ENTRY_HEAD_BYTES + usize::from(rest[6]);
                // A hole in the directory reads as an empty block.
                if entry_bytes == 0 && rest.chunks(ZEROS.len()).all(|part| ZEROS.starts_with(part))
                {
                    break;
                }
                if entry_bytes < ENTRY_HEAD_BYTES
                    || entry_bytes > rest.len()
                    || name_end > entry_bytes
                {
                    return Err(DiskReadError::Damaged("a directory has an invalid entry"));
                }
                let number = le32(rest, 0);
                if number != 0 && !show(&rest[ENTRY_HEAD_BYTES..name_end], number) {
                    return Ok(());
                }
                rest = &rest[entry_bytes..];
            }
        }
        Ok(())
    }
}

/// The length of an entry. 16 bits cannot hold the length of a block of 64 KiB, so the lowest two bits are used as the
/// highest ones (`ext4_rec_len_from_disk`).
fn record_length(block: &[u8]) -> usize {
    const LONGEST: usize = 1 << 16;
    let told = usize::from(le16(block, 4));
    if block.len() == LONGEST && (told == 0 || told == LONGEST - 1) {
        return LONGEST;
    }
    told & !3 | (told & 3) << 16
}

/// The names of a path, the last one first.
fn reversed_components(path: &[u8]) -> Vec<Vec<u8>> {
    let names = path.split(|byte| *byte == b'/').rev();
    names.filter(|name| !name.is_empty() && *name != b".").map(<[u8]>::to_vec).collect()
}
