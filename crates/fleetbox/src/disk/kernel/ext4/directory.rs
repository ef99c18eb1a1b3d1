//! Lists ext4 directories, and resolves paths through them and through symbolic links.
//!
//! Each block of a directory is filled with variable-length entries (`struct ext4_dir_entry_2`): an inode number, the
//! entry's length, the name's length, a file type and the name. An entry with inode 0 is unused. A large directory also
//! has a hash index, but the index's nodes are disguised as unused entries, so a linear scan works on every directory.

use super::super::disk::{DiskReadError, le16, le32};
use super::{Ext4, I_BLOCK_BYTES, Inode, InodeKind, ROOT_INODE, ZEROS};

/// Linux's `PATH_MAX`, without the final NUL.
const LINK_BYTES_MAX: u64 = 4095;
/// Linux's `MAXSYMLINKS`. It stops links that form a loop.
const LINKS_MAX: usize = 40;

// Offsets in a directory entry.
const INODE_OFFSET: usize = 0;
const REC_LEN_OFFSET: usize = 4;
const NAME_LEN_OFFSET: usize = 6;
const NAME_OFFSET: usize = 8;

/// The result of resolving a path.
pub(in super::super) struct FoundInode {
    pub inode: Inode,
    /// The absolute path, with links and `..` resolved.
    pub path: Vec<u8>,
}

impl Ext4<'_> {
    /// Resolves `path`, starting at the root. Returns `None` if it does not exist.
    ///
    /// Links in the middle of the path are always followed, and one at its end only if `follow_last` is set.
    pub(in super::super) fn resolve_path(
        &self,
        path: &[u8],
        follow_last: bool,
    ) -> Result<Option<FoundInode>, DiskReadError> {
        let root = self.read_inode(ROOT_INODE)?;
        // The names and inodes from the root to the current position.
        let mut resolved: Vec<(Vec<u8>, Inode)> = Vec::new();
        // A stack of the remaining components. Following a link pushes its target, so no recursion is needed.
        let mut pending = reversed_components(path);
        let mut links_followed = 0;

        while let Some(name) = pending.pop() {
            // `resolved` contains no followed links, so dropping its last item gives the real parent directory.
            if name == b".." {
                resolved.pop();
                continue;
            }
            let dir = resolved.last().map_or(&root, |(_, inode)| inode);
            let Some(number) = self.look_up(dir, &name)? else { return Ok(None) };
            let inode = self.read_inode(number)?;

            let is_last = pending.is_empty();
            let follows = inode.kind == InodeKind::Symlink && (follow_last || !is_last);
            if !follows {
                resolved.push((name, inode));
                continue;
            }

            links_followed += 1;
            if links_followed > LINKS_MAX {
                return Err(DiskReadError::Damaged("a path contains too many symbolic links"));
            }
            let target = self.read_link(&inode)?;
            // The link itself is not added to `resolved`, so a relative target starts at the link's directory. An
            // absolute one starts at the root of this file system, never the host's.
            if target.starts_with(b"/") {
                resolved.clear();
            }
            pending.extend(reversed_components(&target));
        }

        let mut path = Vec::new();
        for (name, _) in &resolved {
            path.push(b'/');
            path.extend_from_slice(name);
        }
        let inode = resolved.pop().map_or(root, |(_, inode)| inode);
        Ok(Some(FoundInode { inode, path }))
    }

    fn read_link(&self, link: &Inode) -> Result<Vec<u8>, DiskReadError> {
        // The length comes from the image, so bound it before allocating.
        if link.length_bytes > LINK_BYTES_MAX {
            return Err(DiskReadError::Damaged("a symbolic link exceeds the maximum path length"));
        }
        let length = link.length_bytes as usize;
        // A short target is stored in the inode, in place of the block map.
        if length < I_BLOCK_BYTES {
            return Ok(link.i_block[..length].to_vec());
        }
        let mut target = vec![0; length];
        self.read_at(link, 0, &mut target)?;
        Ok(target)
    }

    /// Returns the inode number of the entry `name` in `dir`.
    fn look_up(&self, dir: &Inode, name: &[u8]) -> Result<Option<u32>, DiskReadError> {
        let mut found = None;
        self.for_each_entry(dir, |entry_name, number| {
            if entry_name == name {
                found = Some(number);
            }
            found.is_none()
        })?;
        Ok(found)
    }

    /// Calls `visit` with the name and inode number of each entry, until it returns false. An inode that is not a
    /// directory has no entries.
    pub(in super::super) fn for_each_entry(
        &self,
        dir: &Inode,
        mut visit: impl FnMut(&[u8], u32) -> bool,
    ) -> Result<(), DiskReadError> {
        if dir.kind != InodeKind::Directory {
            return Ok(());
        }
        let mut block = vec![0; self.block_bytes];
        let mut offset = 0;
        while offset < dir.length_bytes {
            let length = self.read_at(dir, offset, &mut block)?;
            offset += length as u64;

            let mut rest = &block[..length];
            while rest.len() >= NAME_OFFSET {
                let entry_bytes = record_length(rest);
                // A hole in the directory reads as zeros, and contains no entries.
                if entry_bytes == 0 && is_all_zeros(rest) {
                    break;
                }
                // The entry must contain its name and fit into the block. It then also has a length that moves us on.
                let name_end = NAME_OFFSET + usize::from(rest[NAME_LEN_OFFSET]);
                if entry_bytes < name_end || entry_bytes > rest.len() {
                    return Err(DiskReadError::Damaged("a directory has an invalid entry"));
                }

                let number = le32(rest, INODE_OFFSET);
                if number != 0 && !visit(&rest[NAME_OFFSET..name_end], number) {
                    return Ok(());
                }
                rest = &rest[entry_bytes..];
            }
        }
        Ok(())
    }
}

fn is_all_zeros(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

/// Decodes the length of the first entry in `rest_of_block`, like the kernel's `ext4_rec_len_from_disk`.
fn record_length(rest_of_block: &[u8]) -> usize {
    // `rec_len` has 16 bits, which is too few for an entry that fills a 64 KiB block. That length is stored as 0 or
    // 0xffff. Also, lengths are multiples of four, so the lowest two bits are reused as bits 16 and 17.
    const LARGEST_BLOCK_BYTES: usize = 1 << 16;
    let stored = usize::from(le16(rest_of_block, REC_LEN_OFFSET));
    if rest_of_block.len() == LARGEST_BLOCK_BYTES && (stored == 0 || stored == 0xffff) {
        return LARGEST_BLOCK_BYTES;
    }
    (stored & !3) | ((stored & 3) << 16)
}

/// The components of a path from last to first, without `.` and empty ones.
fn reversed_components(path: &[u8]) -> Vec<Vec<u8>> {
    let names = path.split(|byte| *byte == b'/').rev();
    names.filter(|name| !name.is_empty() && *name != b".").map(<[u8]>::to_vec).collect()
}
