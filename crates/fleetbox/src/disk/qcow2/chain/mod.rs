//! Owns reading the disk that a guest sees with its overlays on a raw image, at any place and without a copy. It must
//! not write; `write` does.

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

/// A raw image with the overlays on it.
pub(crate) struct DiskChain {
    /// A disk that began blank has none.
    base: Option<(File, PathBuf)>,
    base_bytes: u64,
    /// The topmost overlay is the first.
    overlays: Vec<Overlay>,
    length_bytes: u64,
}

struct Overlay {
    file: File,
    path: PathBuf,
    header: QcowHeader,
    /// The places of the second-level tables.
    l1_table: Vec<u64>,
}

impl DiskChain {
    /// Opens the overlays, the topmost first, on the image at `base`, which a record in the state directory `root` names.
    pub(crate) fn open<'a>(
        root: &Path,
        base: &Path,
        overlays: impl IntoIterator<Item = &'a PathBuf>,
    ) -> Result<Self> {
        let failed = |e| Error::io("open the image", base, e);
        let file = nofollow::open_recorded(root, base).map_err(failed)?;
        let base_bytes = file.metadata().map_err(failed)?.len();
        let chain = Self::on_zeros(overlays)?;
        let length_bytes = if chain.overlays.is_empty() { base_bytes } else { chain.length_bytes };
        Ok(Self { base: Some((file, base.to_owned())), base_bytes, length_bytes, ..chain })
    }

    /// Opens the overlays of a disk that began blank.
    pub(crate) fn on_zeros<'a>(overlays: impl IntoIterator<Item = &'a PathBuf>) -> Result<Self> {
        let overlays = overlays.into_iter().map(|path| Overlay::open(path));
        let overlays = overlays.collect::<Result<Vec<_>>>()?;
        let length_bytes = overlays.first().map_or(0, |top| top.header.size_bytes);
        Ok(Self { base: None, base_bytes: 0, overlays, length_bytes })
    }

    pub(crate) fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    /// Whether no overlay has any data.
    pub(crate) fn is_unmodified(&self) -> bool {
        self.overlays.iter().flat_map(|overlay| &overlay.l1_table).all(|table| *table == 0)
    }

    /// Whether one of the `upper` topmost overlays has the disk's offset `at`, and for how many bytes that holds at least.
    pub(crate) fn is_in_upper(&self, upper: usize, at: u64) -> Result<(bool, u64)> {
        let mut length = u64::MAX;
        for overlay in self.overlays.iter().take(upper) {
            let (piece, within) = overlay.find(at)?;
            length = length.min((piece.bytes - within) as u64);
            if piece.mapping != ClusterMapping::Unallocated {
                return Ok((true, length));
            }
        }
        Ok((false, length))
    }

    /// Fills `bytes`. What is beyond the end of the disk or of its base reads as zeros.
    pub(crate) fn read(&self, mut bytes: &mut [u8], mut at: u64) -> Result<()> {
        while !bytes.is_empty() {
            let mut length = bytes.len();
            let mut from = None;
            for overlay in &self.overlays {
                let (piece, within) = overlay.find(at)?;
                // Smaller pieces above decide how much of this layer's piece counts.
                length = length.min(piece.bytes - within);
                if piece.mapping != ClusterMapping::Unallocated {
                    from = Some((overlay, piece, within));
                    break;
                }
            }
            let (part, rest) = bytes.split_at_mut(length);
            match from {
                Some((overlay, piece, within)) => overlay.read(piece, within, part)?,
                None => self.read_base(part, at)?,
            }
            (bytes, at) = (rest, at.saturating_add(length as u64));
        }
        Ok(())
    }

    fn read_base(&self, bytes: &mut [u8], at: u64) -> Result<()> {
        let mut done = 0;
        while let Some((file, path)) = &self.base
            && done < bytes.len()
        {
            match file.read_at(&mut bytes[done..], at.saturating_add(done as u64)) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(e) => return Err(Error::io("read the image", path, e)),
            }
        }
        bytes[done..].fill(0);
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

    /// The piece that has the disk's offset `at`, and where in the piece that is.
    fn find(&self, at: u64) -> Result<(MappedRange, usize)> {
        let cluster_bytes = self.header.cluster_bytes();
        let (cluster, mut within) =
            (at >> self.header.cluster_bits, (at % cluster_bytes as u64) as usize);
        let entries = self.header.l2_entries() as u64;
        let table = usize::try_from(cluster / entries).ok().and_then(|n| self.l1_table.get(n));
        if let Some(table) = table.copied().filter(|table| *table != 0) {
            let source = QcowSource::new(&self.file, &self.path)?;
            let entry = (cluster % entries) as usize;
            for piece in table::read_l2(&source, &self.header, table, entry, 1)? {
                if within < piece.bytes {
                    return Ok((piece, within));
                }
                within -= piece.bytes;
            }
        } else {
            // Nothing of what the table would map is there.
            let bytes = cluster_bytes * self.header.l2_entries();
            return Ok((
                MappedRange { mapping: ClusterMapping::Unallocated, bytes },
                (at % bytes as u64) as usize,
            ));
        }
        Ok((MappedRange { mapping: ClusterMapping::Unallocated, bytes: cluster_bytes }, within))
    }

    /// Reads a part of the piece, beginning `within` it.
    fn read(&self, piece: MappedRange, within: usize, bytes: &mut [u8]) -> Result<()> {
        let source = QcowSource::new(&self.file, &self.path)?;
        match piece.mapping {
            ClusterMapping::Unallocated | ClusterMapping::Zero => bytes.fill(0),
            // QEMU does not pad the file: its last cluster may end early and reads as zeros from there.
            ClusterMapping::Plain { offset } => {
                let offset = offset.saturating_add(within as u64);
                let rest = source.length_bytes.saturating_sub(offset);
                let length = usize::try_from(rest).unwrap_or(usize::MAX).min(bytes.len());
                bytes[length..].fill(0);
                source.read_at(&mut bytes[..length], offset)?;
            }
            ClusterMapping::Compressed { offset, length } => {
                let mut cluster = vec![0; piece.bytes];
                let mut inflater = ClusterDecompressor::new(self.header.compression);
                inflater.decompress(&source, (offset, length), &mut cluster)?;
                bytes.copy_from_slice(&cluster[within..within + bytes.len()]);
            }
        }
        Ok(())
    }
}
