//! Writes to the top qcow2 overlay of a disk. This serves VMMs that cannot use qcow2 themselves, and merges layers.
//! Giving those VMMs raw disks instead would mean a second kind of disk in snapshots, layers and images. This writer
//! only appends, so it is far smaller than a crate for the whole format.
//!
//! The first write to a cluster copies it into the overlay. New clusters are appended to the file, and none is ever
//! freed or moved. Each one needs two pieces of metadata (QEMU's `docs/interop/qcow2.txt`):
//!
//! - An entry in an *L2 table*, which maps a cluster of the disk to it. The *L1 table* points to the L2 tables.
//! - A *refcount* of 1, which marks it as in use. The *refcount table* points to *refcount blocks*, which hold one
//!   count for each cluster of the file, including the clusters of the tables and blocks themselves.
//!
//! The order of the writes keeps the file consistent if the host crashes: a table only points to a cluster after the
//! cluster's data and refcount have been synced. At worst, a crash leaks clusters. To avoid a sync for every new
//! cluster, the L2 entries wait in memory as *pending mappings*, and are written in a batch.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::super::header::{HEADER_V3_BYTES, be32, be64, field};
use super::super::table::FLAG_ZERO;
use super::{ClusterMapping, DiskChain};

// Only the layout of fleetbox's own overlays is supported: 64 KiB clusters, and refcounts of 2^4 bits.
const CLUSTER_BITS: u32 = 16;
const REFCOUNT_ORDER: u32 = 4;
const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
const REFCOUNT_BYTES: u64 = 2;
/// The size of an entry in the L1 table, an L2 table or the refcount table.
const ENTRY_BYTES: u64 = 8;
const L2_ENTRIES: u64 = CLUSTER_BYTES / ENTRY_BYTES;
const REFCOUNTS_PER_BLOCK: u64 = CLUSTER_BYTES / REFCOUNT_BYTES;
/// Set in an L1 or L2 entry whose cluster has a refcount of exactly 1, and so can be overwritten in place.
const FLAG_COPIED: u64 = 1 << 63;

/// A disk whose top overlay accepts writes.
pub(crate) struct WritableChain {
    chain: DiskChain,
    /// The top overlay, open for writing.
    file: File,
    /// The file offsets that the refcount table occupies. It is never enlarged.
    refcount_table: Range<u64>,
    /// The file offset of the next new cluster.
    file_end: u64,
    /// The L2 entries that are not written yet, as file offsets by the cluster's index on the disk.
    pending_mappings: BTreeMap<u64, u64>,
    syncs: bool,
}

impl WritableChain {
    /// `file` is the chain's top overlay, open for writing. If `syncs` is false, a host crash may corrupt it.
    pub(crate) fn new(chain: DiskChain, file: File, syncs: bool) -> io::Result<Self> {
        let mut header = [0; HEADER_V3_BYTES];
        file.read_exact_at(&mut header, 0)?;

        // The incompatible, compatible and autoclear features. The writer supports none of them.
        let features = &header[field::INCOMPATIBLE_FEATURES..field::REFCOUNT_ORDER];
        let is_supported = be32(&header, field::VERSION) == 3
            && be32(&header, field::CLUSTER_BITS) == CLUSTER_BITS
            && be32(&header, field::NB_SNAPSHOTS) == 0
            && be32(&header, field::REFCOUNT_ORDER) == REFCOUNT_ORDER
            && features.iter().all(|byte| *byte == 0);
        if chain.overlays.is_empty() || !is_supported {
            return Err(damaged("another program has changed the format of the overlay"));
        }

        let table_offset = be64(&header, field::REFCOUNT_TABLE_OFFSET);
        let table_bytes = u64::from(be32(&header, field::REFCOUNT_TABLE_CLUSTERS)) * CLUSTER_BYTES;
        let refcount_table = table_offset..table_offset.saturating_add(table_bytes);
        let file_end = file.metadata()?.len().next_multiple_of(CLUSTER_BYTES);
        Ok(Self { chain, file, refcount_table, file_end, pending_mappings: BTreeMap::new(), syncs })
    }

    pub(crate) fn length_bytes(&self) -> u64 {
        self.chain.length_bytes()
    }

    fn check_range(&self, disk_offset: u64, length: usize) -> io::Result<()> {
        let end = disk_offset.checked_add(length as u64);
        if end.is_none_or(|end| end > self.length_bytes()) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        Ok(())
    }

    /// Reads from the disk, including the clusters whose mappings are still pending.
    pub(crate) fn read_at(&self, buffer: &mut [u8], disk_offset: u64) -> io::Result<()> {
        self.check_range(disk_offset, buffer.len())?;
        for (disk_offset, part) in split_at_clusters(disk_offset, buffer.len()) {
            let buffer = &mut buffer[part];
            match self.pending_mappings.get(&(disk_offset / CLUSTER_BYTES)) {
                Some(file_offset) => {
                    self.file.read_exact_at(buffer, file_offset + disk_offset % CLUSTER_BYTES)?;
                }
                None => self.chain.read(buffer, disk_offset).map_err(io::Error::other)?,
            }
        }
        Ok(())
    }

    /// Writes the data and its mappings, so that other readers of the file see it.
    pub(crate) fn write_at(&mut self, data: &[u8], disk_offset: u64) -> io::Result<()> {
        self.write_deferred(data, disk_offset)?;
        self.commit_mappings()
    }

    /// Writes the data, but leaves the mappings of new clusters pending, so that many writes can share one sync. Other
    /// readers of the file only see those clusters after [`WritableChain::commit_mappings`].
    pub(crate) fn write_deferred(&mut self, data: &[u8], disk_offset: u64) -> io::Result<()> {
        self.check_range(disk_offset, data.len())?;
        for (disk_offset, part) in split_at_clusters(disk_offset, data.len()) {
            let data = &data[part];
            let offset_in_cluster = disk_offset % CLUSTER_BYTES;
            if let Some(file_offset) = self.writable_cluster(disk_offset)? {
                self.file.write_all_at(data, file_offset + offset_in_cluster)?;
                continue;
            }

            // Copy on write. The new cluster will hide the old one entirely, so it must include the bytes that this
            // write does not cover.
            let mut content = vec![0; CLUSTER_BYTES as usize];
            if data.len() < content.len() {
                let cluster_start = disk_offset - offset_in_cluster;
                self.chain.read(&mut content, cluster_start).map_err(io::Error::other)?;
            }
            content[offset_in_cluster as usize..][..data.len()].copy_from_slice(data);
            let file_offset = self.append_cluster(&content)?;
            self.pending_mappings.insert(disk_offset / CLUSTER_BYTES, file_offset);
        }
        Ok(())
    }

    /// Makes a range of the disk read as zeros. Whole clusters are only flagged, and so take no new space.
    pub(crate) fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
        self.check_range(range.end, 0)?;
        // The loop works on the tables in the file, so they must be up to date.
        self.commit_mappings()?;

        let mut disk_offset = range.start;
        while disk_offset < range.end {
            // Beyond the end of the base image, whatever no overlay maps is zero already. `usize::MAX` selects all
            // overlays.
            let (is_mapped, run_bytes) =
                self.chain.is_mapped_in_top(usize::MAX, disk_offset).map_err(io::Error::other)?;
            if !is_mapped && disk_offset >= self.chain.base_bytes {
                disk_offset = disk_offset.saturating_add(run_bytes);
                continue;
            }

            let length = (range.end - disk_offset).min(CLUSTER_BYTES - disk_offset % CLUSTER_BYTES);
            if length == CLUSTER_BYTES {
                self.set_zero_flag(disk_offset / CLUSTER_BYTES)?;
            } else {
                self.write_at(&vec![0; length as usize], disk_offset)?;
            }
            disk_offset += length;
        }
        Ok(())
    }

    fn set_zero_flag(&mut self, cluster_index: u64) -> io::Result<()> {
        let entry_offset = self.l2_entry_offset(cluster_index)?;
        let entry = self.read_entry(entry_offset)?;
        // Clusters are never freed, so an allocated one stays in its entry for the next write to reuse. Only a cluster
        // with `FLAG_COPIED` may be overwritten, so any other entry is cleared.
        let allocation = if entry & FLAG_COPIED == 0 { 0 } else { entry };
        self.write_entry(entry_offset, allocation | FLAG_ZERO)
    }

    /// Syncs the new clusters, and then writes their pending L2 entries. It can be called again after an error.
    pub(crate) fn commit_mappings(&mut self) -> io::Result<()> {
        if !self.pending_mappings.is_empty() {
            self.sync()?;
        }
        // Remove each mapping only after it is written, so that an error loses none.
        while let Some((&cluster_index, &file_offset)) = self.pending_mappings.first_key_value() {
            let entry_offset = self.l2_entry_offset(cluster_index)?;
            self.write_entry(entry_offset, file_offset | FLAG_COPIED)?;
            self.pending_mappings.remove(&cluster_index);
        }
        Ok(())
    }

    /// Returns the file offset of the cluster for `disk_offset`, if the top overlay has one that can be written in
    /// place.
    fn writable_cluster(&mut self, disk_offset: u64) -> io::Result<Option<u64>> {
        let cluster_index = disk_offset / CLUSTER_BYTES;
        if let Some(file_offset) = self.pending_mappings.get(&cluster_index) {
            return Ok(Some(*file_offset));
        }
        let (range, _) = self.chain.overlays[0].find(disk_offset).map_err(io::Error::other)?;
        match range.mapping {
            ClusterMapping::Plain { offset } => self.check_cluster_offset(offset).map(Some),
            ClusterMapping::Zero => self.reuse_zeroed_cluster(cluster_index),
            ClusterMapping::Unallocated | ClusterMapping::Compressed { .. } => Ok(None),
        }
    }

    /// Both QEMU and `set_zero_flag` may leave a cluster allocated when they flag it as zero. If this entry has such a
    /// cluster, prepares it for writing and returns its file offset.
    fn reuse_zeroed_cluster(&mut self, cluster_index: u64) -> io::Result<Option<u64>> {
        let entry_offset = self.l2_entry_offset(cluster_index)?;
        let file_offset = self.read_entry(entry_offset)? & !(FLAG_COPIED | FLAG_ZERO);
        if file_offset == 0 {
            return Ok(None);
        }

        // The cluster still holds its old data, which would reappear once the pending mapping clears the flag.
        self.check_cluster_offset(file_offset)?;
        self.file.write_all_at(&vec![0; CLUSTER_BYTES as usize], file_offset)?;
        self.pending_mappings.insert(cluster_index, file_offset);
        Ok(Some(file_offset))
    }

    /// Returns the file offset of the L2 entry for a cluster of the disk. Creates its table if necessary.
    fn l2_entry_offset(&mut self, cluster_index: u64) -> io::Result<u64> {
        let l2_offset = self.ensure_l2_table(cluster_index / L2_ENTRIES)?;
        Ok(l2_offset + cluster_index % L2_ENTRIES * ENTRY_BYTES)
    }

    /// Returns the file offset of the L2 table for an L1 entry. Creates the table if necessary.
    fn ensure_l2_table(&mut self, l1_index: u64) -> io::Result<u64> {
        let existing = self.chain.overlays[0].l1_table[l1_index as usize];
        if existing != 0 {
            return self.check_cluster_offset(existing);
        }

        // Sync the empty table before the L1 entry points to it.
        let l2_offset = self.append_cluster(&vec![0; CLUSTER_BYTES as usize])?;
        self.sync()?;
        let entry_offset = self.chain.overlays[0].header.l1_offset + l1_index * ENTRY_BYTES;
        self.write_entry(entry_offset, l2_offset | FLAG_COPIED)?;
        self.chain.overlays[0].l1_table[l1_index as usize] = l2_offset;
        Ok(l2_offset)
    }

    /// Appends a cluster to the file and sets its refcount to 1. Returns its file offset. Neither is synced yet: the
    /// caller must sync before it makes a table point to the cluster.
    fn append_cluster(&mut self, content: &[u8]) -> io::Result<u64> {
        const ONE_REFERENCE: [u8; 2] = 1u16.to_be_bytes();
        loop {
            // Find the refcount of the cluster at the end of the file.
            let file_offset = self.file_end;
            let file_cluster = file_offset / CLUSTER_BYTES;
            let block_index = file_cluster / REFCOUNTS_PER_BLOCK;
            let offset_in_block = file_cluster % REFCOUNTS_PER_BLOCK * REFCOUNT_BYTES;
            let entry_offset = self.refcount_table.start.saturating_add(block_index * ENTRY_BYTES);
            if !self.refcount_table.contains(&entry_offset) {
                return Err(io::ErrorKind::StorageFull.into());
            }

            // Usually the refcount block exists, and the loop ends here in its first iteration.
            let block_offset = self.read_entry(entry_offset)?;
            if block_offset != 0 {
                self.file.write_all_at(content, file_offset)?;
                self.check_cluster_offset(block_offset)?;
                self.file.write_all_at(&ONE_REFERENCE, block_offset + offset_in_block)?;
                self.file_end += CLUSTER_BYTES;
                return Ok(file_offset);
            }

            // No refcount block covers this part of the file yet, and a new block needs a refcount too. So this cluster
            // becomes the block and holds its own refcount. The next iteration puts the content after it.
            let mut block = vec![0; CLUSTER_BYTES as usize];
            block[offset_in_block as usize..][..ONE_REFERENCE.len()]
                .copy_from_slice(&ONE_REFERENCE);
            self.file.write_all_at(&block, file_offset)?;
            self.sync()?;
            self.write_entry(entry_offset, file_offset)?;
            self.file_end += CLUSTER_BYTES;
        }
    }

    /// Checks that an offset from a table is the start of a cluster within the file, and returns it.
    fn check_cluster_offset(&self, file_offset: u64) -> io::Result<u64> {
        if file_offset >= self.file_end || !file_offset.is_multiple_of(CLUSTER_BYTES) {
            return Err(damaged("the overlay refers to a cluster that does not exist"));
        }
        Ok(file_offset)
    }

    fn read_entry(&self, file_offset: u64) -> io::Result<u64> {
        let mut entry = [0; 8];
        self.file.read_exact_at(&mut entry, file_offset)?;
        Ok(u64::from_be_bytes(entry))
    }

    fn write_entry(&self, file_offset: u64, entry: u64) -> io::Result<()> {
        self.file.write_all_at(&entry.to_be_bytes(), file_offset)
    }

    /// Syncs the overlay, unless syncing is turned off.
    pub(crate) fn sync(&self) -> io::Result<()> {
        // On macOS, `File::sync_data` also flushes the drive's cache, which takes 5 ms. That is too slow for a client
        // that requests a sync with every write, so this uses a plain fsync.
        if self.syncs {
            rustix::fs::fsync(&self.file)?;
        }
        Ok(())
    }
}

/// Splits a request at cluster boundaries. Yields each part's disk offset, and its range in the request's buffer.
fn split_at_clusters(start: u64, length: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == length {
            return None;
        }
        let disk_offset = start + done as u64;
        let rest_of_cluster = (CLUSTER_BYTES - disk_offset % CLUSTER_BYTES) as usize;
        let part = done..length.min(done + rest_of_cluster);
        done = part.end;
        Some((disk_offset, part))
    })
}

fn damaged(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
