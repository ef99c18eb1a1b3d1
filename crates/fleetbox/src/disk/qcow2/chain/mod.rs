//! Reads a VM's disk in place, as its guest sees it.
//!
//! The disk is a *chain*: a stack of qcow2 overlays on a raw base image. To read an offset, [`DiskChain`] looks it up
//! in each overlay from the top down. The first overlay that maps it supplies the data, and otherwise the base does.
//! The caller lists the files, so the backing file names in the overlays are ignored. A VMM under its guest's control
//! could have changed those names.
//!
//! An overlay maps the disk in fixed-size *clusters*, through two levels of tables. Its *L1 table* points to *L2
//! tables*, which have one entry for each cluster.
//!
//! This file only reads. [`WritableChain`] in `write` wraps a chain and writes to its top overlay.

mod write;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

pub(crate) use self::write::WritableChain;
use super::QcowSource;
use super::cluster::ClusterDecompressor;
use super::header::QcowHeader;
use super::table::{self, ClusterMapping, MappedRange};
use crate::base::error::{Error, Result};
use crate::sys::nofollow;

/// A raw base image and the overlays on top of it.
pub(crate) struct DiskChain {
    /// `None` for a disk that started out blank.
    base: Option<(File, PathBuf)>,
    base_bytes: u64,
    /// Ordered from the top down.
    overlays: Vec<Overlay>,
    length_bytes: u64,
}

struct Overlay {
    file: File,
    path: PathBuf,
    header: QcowHeader,
    /// The file offset of each L2 table, or 0. The L2 tables themselves are read on each lookup.
    l1_table: Vec<u64>,
}

impl DiskChain {
    /// Opens `overlays`, listed from the top down, on the raw image `base`.
    ///
    /// The path `base` comes from a record in the state directory `root`, whose owner could have put any path there. So
    /// under sudo, [`nofollow::open_recorded`] opens a file outside `root` with only that user's permissions.
    pub(crate) fn open<'a>(
        root: &Path,
        base: &Path,
        overlays: impl IntoIterator<Item = &'a PathBuf>,
    ) -> Result<Self> {
        let failed = |e| Error::io("open the image", base, e);
        let file = nofollow::open_recorded(root, base).map_err(failed)?;
        let base_bytes = file.metadata().map_err(failed)?.len();

        let chain = Self::open_without_base(overlays)?;
        let length_bytes = if chain.overlays.is_empty() { base_bytes } else { chain.length_bytes };
        Ok(Self { base: Some((file, base.to_owned())), base_bytes, length_bytes, ..chain })
    }

    /// Opens the overlays of a disk that started out blank, and so has no base.
    pub(crate) fn open_without_base<'a>(
        overlays: impl IntoIterator<Item = &'a PathBuf>,
    ) -> Result<Self> {
        let overlays = overlays.into_iter().map(|path| Overlay::open(path));
        let overlays = overlays.collect::<Result<Vec<_>>>()?;
        let length_bytes = overlays.first().map_or(0, |top| top.header.size_bytes);
        Ok(Self { base: None, base_bytes: 0, overlays, length_bytes })
    }

    pub(crate) fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    /// Whether no overlay has an L2 table, which means that the disk still equals its base.
    pub(crate) fn is_unmodified(&self) -> bool {
        self.overlays.iter().flat_map(|overlay| &overlay.l1_table).all(|l2_offset| *l2_offset == 0)
    }

    /// Returns whether any of the top `overlay_count` overlays maps `disk_offset`, and a number of bytes from there on
    /// for which the answer stays the same. With that length, a caller can step through the disk range by range, and
    /// skip what these overlays never changed.
    pub(crate) fn is_mapped_in_top(
        &self,
        overlay_count: usize,
        disk_offset: u64,
    ) -> Result<(bool, u64)> {
        let mut length = u64::MAX;
        for overlay in self.overlays.iter().take(overlay_count) {
            let (range, offset_in_range) = overlay.find(disk_offset)?;
            length = length.min((range.bytes - offset_in_range) as u64);
            if range.mapping != ClusterMapping::Unallocated {
                return Ok((true, length));
            }
        }
        Ok((false, length))
    }

    /// Fills `buffer` from `disk_offset` on. Anything that neither an overlay nor the base contains reads as zeros,
    /// even beyond the end of the disk.
    pub(crate) fn read(&self, buffer: &mut [u8], disk_offset: u64) -> Result<()> {
        let mut done = 0;
        while done < buffer.len() {
            let offset = disk_offset.saturating_add(done as u64);
            done += self.read_from_one_file(&mut buffer[done..], offset)?;
        }
        Ok(())
    }

    /// Fills the start of `buffer` from the topmost file that maps `disk_offset`. Returns the number of bytes read.
    fn read_from_one_file(&self, buffer: &mut [u8], disk_offset: u64) -> Result<usize> {
        let mut length = buffer.len();
        for overlay in &self.overlays {
            let (range, offset_in_range) = overlay.find(disk_offset)?;
            // An unallocated range limits the read too. The overlay may have data right after it, which hides whatever
            // the files below contain there.
            length = length.min(range.bytes - offset_in_range);
            if range.mapping != ClusterMapping::Unallocated {
                overlay.read(range, offset_in_range, &mut buffer[..length])?;
                return Ok(length);
            }
        }
        self.read_base(&mut buffer[..length], disk_offset)?;
        Ok(length)
    }

    /// Fills `buffer` from the base, and with zeros beyond its end. A VM's disk can be larger than its image.
    fn read_base(&self, buffer: &mut [u8], disk_offset: u64) -> Result<()> {
        let mut done = 0;
        if let Some((file, path)) = &self.base {
            while done < buffer.len() {
                match file.read_at(&mut buffer[done..], disk_offset.saturating_add(done as u64)) {
                    Ok(0) => break,
                    Ok(read) => done += read,
                    Err(e) => return Err(Error::io("read the image", path, e)),
                }
            }
        }
        buffer[done..].fill(0);
        Ok(())
    }
}

impl Overlay {
    fn open(path: &Path) -> Result<Self> {
        let file =
            nofollow::open_file(path, OFlags::RDONLY).map_err(|e| Error::io("open", path, e))?;
        let source = QcowSource::new(&file, path)?;
        let header = QcowHeader::read_overlay(&source)?;
        let l1_table = table::read_l1(&source, &header)?;
        Ok(Self { file, path: path.to_owned(), header, l1_table })
    }

    /// Returns the range that contains `disk_offset`, and the position of that offset within the range.
    fn find(&self, disk_offset: u64) -> Result<(MappedRange, usize)> {
        let unallocated = |bytes| MappedRange { mapping: ClusterMapping::Unallocated, bytes };
        let cluster_bytes = self.header.cluster_bytes();
        let l2_entries = self.header.l2_entries();
        let cluster = disk_offset >> self.header.cluster_bits;

        let l1_index = usize::try_from(cluster / l2_entries as u64).unwrap_or(usize::MAX);
        let l2_offset = self.l1_table.get(l1_index).copied().unwrap_or(0);
        if l2_offset == 0 {
            // Return the whole region of the missing table, so that callers can skip it in one step.
            let region_bytes = cluster_bytes * l2_entries;
            return Ok((unallocated(region_bytes), (disk_offset % region_bytes as u64) as usize));
        }

        // The entry yields one range, or one for each subcluster.
        let source = QcowSource::new(&self.file, &self.path)?;
        let l2_index = (cluster % l2_entries as u64) as usize;
        let mut offset_in_range = (disk_offset % cluster_bytes as u64) as usize;
        for range in table::read_l2(&source, &self.header, l2_offset, l2_index, 1)? {
            if offset_in_range < range.bytes {
                return Ok((range, offset_in_range));
            }
            offset_in_range -= range.bytes;
        }
        Ok((unallocated(cluster_bytes), offset_in_range))
    }

    /// Fills `buffer` with a part of `range`.
    fn read(&self, range: MappedRange, offset_in_range: usize, buffer: &mut [u8]) -> Result<()> {
        let source = QcowSource::new(&self.file, &self.path)?;
        match range.mapping {
            ClusterMapping::Unallocated | ClusterMapping::Zero => buffer.fill(0),
            ClusterMapping::Plain { offset } => {
                // QEMU does not pad the file, so its last cluster may end early and reads as zeros from there.
                let offset = offset.saturating_add(offset_in_range as u64);
                let stored_bytes = source.bytes_from(offset).min(buffer.len());
                buffer[stored_bytes..].fill(0);
                source.read_at(&mut buffer[..stored_bytes], offset)?;
            }
            ClusterMapping::Compressed { offset, length } => {
                let mut cluster = vec![0; range.bytes];
                let mut decompressor = ClusterDecompressor::new(self.header.compression);
                decompressor.decompress(&source, offset, length, &mut cluster)?;
                buffer.copy_from_slice(&cluster[offset_in_range..offset_in_range + buffer.len()]);
            }
        }
        Ok(())
    }
}
