//! Owns writing to the topmost overlay of a disk, for VMMs that do not know qcow2 (QEMU's `docs/interop/qcow2.txt`).
//! It must not free or move a cluster: new ones are added at the end of the file.
//!
//! The tables name a new cluster only after its data and its reference count are on the host's disk. A crash therefore
//! leaves unused clusters at worst.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::super::header::{be32, be64};
use super::{ClusterMapping, DiskChain};

/// The shape of the overlays that fleetbox makes: clusters of 64 KiB, and reference counts of 2^4 bits.
const CLUSTER_BITS: u32 = 16;
const REFCOUNT_ORDER: u32 = 4;
const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
const L2_ENTRIES: u64 = CLUSTER_BYTES / 8;
const REFCOUNTS_PER_BLOCK: u64 = CLUSTER_BYTES / 2;
/// Marks the entry of a cluster that nothing else refers to.
const FLAG_COPIED: u64 = 1 << 63;
const FLAG_ZERO: u64 = 1;

/// A disk whose topmost overlay takes writes.
pub(crate) struct WritableChain {
    chain: DiskChain,
    file: File,
    /// The place of the table that lists the blocks of reference counts.
    refcount_table: Range<u64>,
    /// The offset of the next new cluster.
    end: u64,
    /// The offsets of the clusters that the tables do not name yet, by their number on the disk.
    pending_mappings: BTreeMap<u64, u64>,
    syncs: bool,
}

impl WritableChain {
    /// `file` is the chain's topmost overlay, open for writing. Unless it `syncs`, a crash of the host may damage it.
    pub(crate) fn new(chain: DiskChain, file: File, syncs: bool) -> io::Result<Self> {
        let mut header = [0; 104];
        file.read_exact_at(&mut header, 0)?;
        let shape = [4, 20, 60, 96].map(|at| be32(&header, at));
        let has_features = header[72..96] != [0; 24];
        // The numbers are the version, the size of clusters, the number of inner snapshots and the size of counts.
        if chain.overlays.is_empty()
            || shape != [3, CLUSTER_BITS, 0, REFCOUNT_ORDER]
            || has_features
        {
            return Err(damaged("another program has changed the format of the overlay"));
        }
        let (table, table_bytes) =
            (be64(&header, 48), u64::from(be32(&header, 56)) * CLUSTER_BYTES);
        let refcount_table = table..table.saturating_add(table_bytes);
        let end = file.metadata()?.len().next_multiple_of(CLUSTER_BYTES);
        Ok(Self { chain, file, refcount_table, end, pending_mappings: BTreeMap::new(), syncs })
    }

    pub(crate) fn length_bytes(&self) -> u64 {
        self.chain.length_bytes()
    }

    fn check_range(&self, at: u64, length: usize) -> io::Result<()> {
        let fits = at.checked_add(length as u64).is_some_and(|end| end <= self.length_bytes());
        if fits { Ok(()) } else { Err(io::ErrorKind::InvalidInput.into()) }
    }

    pub(crate) fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.check_range(at, bytes.len())?;
        for (at, part) in split_at_clusters(at, bytes.len()) {
            let bytes = &mut bytes[part];
            match self.pending_mappings.get(&(at / CLUSTER_BYTES)) {
                Some(offset) => self.file.read_exact_at(bytes, offset + at % CLUSTER_BYTES)?,
                None => self.chain.read(bytes, at).map_err(io::Error::other)?,
            }
        }
        Ok(())
    }

    /// The write is in the file when this returns.
    pub(crate) fn write_at(&mut self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.write_unnamed(bytes, at).and_then(|()| self.name_clusters())
    }

    /// Others see the write only after [`WritableChain::name_clusters`], so that many writes share one sync.
    pub(crate) fn write_unnamed(&mut self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.check_range(at, bytes.len())?;
        for (at, part) in split_at_clusters(at, bytes.len()) {
            let (bytes, within) = (&bytes[part], at % CLUSTER_BYTES);
            if let Some(offset) = self.writable_cluster(at)? {
                self.file.write_all_at(bytes, offset + within)?;
                continue;
            }
            let mut cluster = vec![0; CLUSTER_BYTES as usize];
            if bytes.len() < cluster.len() {
                self.chain.read(&mut cluster, at - within).map_err(io::Error::other)?;
            }
            cluster[within as usize..][..bytes.len()].copy_from_slice(bytes);
            let offset = self.append_cluster(&cluster)?;
            self.pending_mappings.insert(at / CLUSTER_BYTES, offset);
        }
        Ok(())
    }

    /// Makes the range read as zeros. Whole clusters take no new space.
    pub(crate) fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
        self.check_range(range.end, 0)?;
        self.name_clusters()?;
        let mut at = range.start;
        while at < range.end {
            let (is_written, length) =
                self.chain.is_in_upper(usize::MAX, at).map_err(io::Error::other)?;
            if !is_written && at >= self.chain.base_bytes {
                at = at.saturating_add(length);
                continue;
            }
            let (number, length) =
                (at / CLUSTER_BYTES, (range.end - at).min(CLUSTER_BYTES - at % CLUSTER_BYTES));
            if length == CLUSTER_BYTES {
                let place = self.ensure_l2_table(number / L2_ENTRIES)? + number % L2_ENTRIES * 8;
                let kept = Some(self.read_entry(place)?).filter(|entry| entry & FLAG_COPIED != 0);
                self.write_entry(place, kept.unwrap_or(0) | FLAG_ZERO)?;
            } else {
                self.write_at(&vec![0; length as usize], at)?;
            }
            at += length;
        }
        Ok(())
    }

    /// Names the new clusters in the tables. After an error it can be called again.
    pub(crate) fn name_clusters(&mut self) -> io::Result<()> {
        if !self.pending_mappings.is_empty() {
            self.sync()?;
        }
        while let Some((&cluster, &offset)) = self.pending_mappings.first_key_value() {
            let table = self.ensure_l2_table(cluster / L2_ENTRIES)?;
            self.write_entry(table + cluster % L2_ENTRIES * 8, offset | FLAG_COPIED)?;
            self.pending_mappings.remove(&cluster);
        }
        Ok(())
    }

    /// The offset of the overlay's own cluster for that place of the disk, if it has one that can be changed.
    fn writable_cluster(&mut self, at: u64) -> io::Result<Option<u64>> {
        let number = at / CLUSTER_BYTES;
        if let Some(offset) = self.pending_mappings.get(&number) {
            return Ok(Some(*offset));
        }
        let (piece, _) = self.chain.overlays[0].find(at).map_err(io::Error::other)?;
        match piece.mapping {
            ClusterMapping::Plain { offset } => self.check_cluster_offset(offset).map(Some),
            // QEMU may keep the cluster of a place that it marks as zeros.
            ClusterMapping::Zero => {
                let table = self.ensure_l2_table(number / L2_ENTRIES)?;
                let kept =
                    self.read_entry(table + number % L2_ENTRIES * 8)? & !(FLAG_COPIED | FLAG_ZERO);
                if kept == 0 {
                    return Ok(None);
                }
                self.file.write_all_at(
                    &vec![0; CLUSTER_BYTES as usize],
                    self.check_cluster_offset(kept)?,
                )?;
                self.pending_mappings.insert(number, kept);
                Ok(Some(kept))
            }
            ClusterMapping::Unallocated | ClusterMapping::Compressed { .. } => Ok(None),
        }
    }

    /// The offset of the second-level table with that number. A missing table is made.
    fn ensure_l2_table(&mut self, number: u64) -> io::Result<u64> {
        let known = self.chain.overlays[0].l1_table[number as usize];
        if known != 0 {
            return self.check_cluster_offset(known);
        }
        let table = self.append_cluster(&vec![0; CLUSTER_BYTES as usize])?;
        self.sync()?;
        self.write_entry(
            self.chain.overlays[0].header.l1_offset + number * 8,
            table | FLAG_COPIED,
        )?;
        self.chain.overlays[0].l1_table[number as usize] = table;
        Ok(table)
    }

    /// Adds a cluster with that content to the file, and returns its offset.
    fn append_cluster(&mut self, content: &[u8]) -> io::Result<u64> {
        loop {
            let (offset, number) = (self.end, self.end / CLUSTER_BYTES);
            let entry = self.refcount_table.start.saturating_add(number / REFCOUNTS_PER_BLOCK * 8);
            if !self.refcount_table.contains(&entry) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let (block, count) = (self.read_entry(entry)?, number % REFCOUNTS_PER_BLOCK * 2);
            if block != 0 {
                self.file.write_all_at(content, offset)?;
                self.file
                    .write_all_at(&1u16.to_be_bytes(), self.check_cluster_offset(block)? + count)?;
                self.end += CLUSTER_BYTES;
                return Ok(offset);
            }
            // This cluster becomes the missing block of counts, which counts itself.
            let mut block = vec![0; CLUSTER_BYTES as usize];
            block[count as usize + 1] = 1;
            self.file.write_all_at(&block, offset)?;
            self.sync()?;
            self.write_entry(entry, offset)?;
            self.end += CLUSTER_BYTES;
        }
    }

    /// The offset that a table names, if a cluster of the file begins there.
    fn check_cluster_offset(&self, offset: u64) -> io::Result<u64> {
        let is_cluster = offset < self.end && offset.is_multiple_of(CLUSTER_BYTES);
        if is_cluster {
            Ok(offset)
        } else {
            Err(damaged("the overlay refers to a cluster that does not exist"))
        }
    }

    fn read_entry(&self, offset: u64) -> io::Result<u64> {
        let mut entry = [0; 8];
        self.file.read_exact_at(&mut entry, offset)?;
        Ok(u64::from_be_bytes(entry))
    }

    fn write_entry(&self, offset: u64, entry: u64) -> io::Result<()> {
        self.file.write_all_at(&entry.to_be_bytes(), offset)
    }

    /// On a Mac `File::sync_data` also empties the drive's cache, which takes 5 ms, and a client may force every write.
    pub(crate) fn sync(&self) -> io::Result<()> {
        if self.syncs { Ok(rustix::fs::fsync(&self.file)?) } else { Ok(()) }
    }
}

/// Splits a request at the borders of clusters: each part's place on the disk, and in the request's bytes.
fn split_at_clusters(begin: u64, length: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = begin + done as u64;
        let part = done..length.min(done + (CLUSTER_BYTES - at % CLUSTER_BYTES) as usize);
        done = part.end;
        (!part.is_empty()).then_some((at, part))
    })
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
