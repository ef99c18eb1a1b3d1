//! Owns writing the disk of a qcow2 file into a sparse raw file, on all cores and with bounded memory: into an empty
//! file, or over the disk that the qcow2 file is an overlay of. It must not decide where the files are.

use std::fs::File;
use std::path::Path;
use std::sync::{Mutex, mpsc};

use rustix::fs::OFlags;

use super::QcowSource;
use super::cluster::ClusterDecompressor;
use super::header::QcowHeader;
use super::table::{self, ClusterMapping};
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::base::work::Cancel;
use crate::disk::{space, sparse};
use crate::sys::nofollow;

/// The bytes that one thread works on at a time, unless a single cluster is larger: large enough for few system
/// calls, small enough to share the work out evenly.
const CHUNK_BYTES: usize = 1 << 20;
/// The most files that one disk may consist of.
const CHAIN_FILES_MAX: usize = 32;
/// More threads than this only compete for the disk.
const THREADS_MAX: usize = 8;

/// Writes the disk in the file at `path` into the empty file `raw`, which gets the disk's length, and holes where the
/// disk is zero. `progress` gets the bytes done so far and the total. After an error `raw` is half written, and the
/// caller discards it.
pub(crate) fn convert(
    path: &Path,
    raw: &File,
    progress: impl FnMut(u64, u64),
    cancel: &Cancel,
) -> Result<()> {
    let file = File::open(path).map_err(|e| Error::io("open the image", path, e))?;
    let source = QcowSource::new(&file, path)?;
    apply_image(&source, &QcowHeader::read_standalone(&source)?, raw, progress, cancel)
}

/// The size of the disk in an open qcow2 file that names no other file.
pub(crate) fn disk_bytes(file: &File, path: &Path) -> Result<u64> {
    Ok(QcowHeader::read_standalone(&QcowSource::new(file, path)?)?.disk_bytes())
}

/// Like [`convert`], for a file that is open.
pub(crate) fn convert_open(file: &File, path: &Path, raw: &File, cancel: &Cancel) -> Result<()> {
    let source = QcowSource::new(file, path)?;
    apply_image(&source, &QcowHeader::read_standalone(&source)?, raw, |_, _| {}, cancel)
}

/// Like [`convert`], but reads the files that the image is based on, too, if they are in its directory. The caller trusts
/// whoever made the image.
pub(crate) fn convert_chain(path: &Path, raw: &File, cancel: &Cancel) -> Result<()> {
    let mut chain = vec![(path.to_owned(), open_without_symlink(path)?)];
    while let Some((path, file)) = chain.last() {
        let source = QcowSource::new(file, path)?;
        if !source.is_qcow2()? {
            break;
        }
        let Some(backing) = QcowHeader::read_overlay(&source)?.backing else { break };
        if chain.len() >= CHAIN_FILES_MAX {
            return Err(source.damaged("its chain of backing files is too long"));
        }
        let next = path.with_file_name(source.backing_name(backing)?);
        let file = open_without_symlink(&next)?;
        chain.push((next, file));
    }
    for (path, file) in chain.iter().rev() {
        let source = QcowSource::new(file, path)?;
        if source.is_qcow2()? {
            let header = QcowHeader::read_overlay(&source)?;
            space::check_disk_bytes(header.size_bytes, path)?;
            apply_image(&source, &header, raw, |_, _| {}, cancel)?;
        } else {
            space::check_disk_bytes(source.length_bytes, path)?;
            sparse::copy_into(file, path, raw, |_, _| cancel.check())?;
        }
    }
    Ok(())
}

/// Opens a file of an image's directory, but no link, which could lead out of the directory.
fn open_without_symlink(path: &Path) -> Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK;
    nofollow::open_strange_file(path, flags).map_err(|e| Error::io("open the image", path, e))
}

/// Writes what the image has over the content of `raw`.
fn apply_image(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    raw: &File,
    mut progress: impl FnMut(u64, u64),
    cancel: &Cancel,
) -> Result<()> {
    let l1 = table::read_l1(source, header)?;
    let total_bytes = table::mapped_bytes(source, header, &l1, || cancel.check())?;
    let action = format!("unpack the image {}", source.path.display());
    space::check_room(raw, source.path, &action, total_bytes)?;
    raw.set_len(header.disk_bytes()).map_err(|e| source.write_failed(e))?;

    let entries = header.l2_entries();
    let clusters = (CHUNK_BYTES >> header.cluster_bits).clamp(1, entries);
    let tables = l1.into_iter().enumerate().filter(|(_, l2_offset)| *l2_offset != 0);
    let chunks = Mutex::new(tables.flat_map(|(table, l2_offset)| {
        let firsts = (0..entries).step_by(clusters);
        firsts.map(move |first| Chunk { table, l2_offset, first, clusters })
    }));
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let (sender, done) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            let (sender, chunks) = (sender.clone(), &chunks);
            scope.spawn(move || {
                let mut inflater = ClusterDecompressor::new(header.compression);
                let mut buffer = vec![0; clusters << header.cluster_bits];
                loop {
                    // The lock is released before the work begins.
                    let Some(chunk) = unpoisoned(chunks).next() else { return };
                    let written = cancel.check().and_then(|()| {
                        chunk.write(source, header, &mut inflater, &mut buffer, raw)
                    });
                    // The receiver is gone after an error of another thread.
                    if sender.send(written).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut done_bytes = 0;
        for written in done {
            done_bytes += written?;
            progress(done_bytes, total_bytes);
        }
        Ok(())
    })
}

/// Neighbouring clusters of the disk, of one second-level table.
struct Chunk {
    table: usize,
    l2_offset: u64,
    first: usize,
    clusters: usize,
}

impl Chunk {
    /// Writes the clusters that the image has, and returns the bytes of those with data.
    fn write(
        &self,
        source: &QcowSource<'_>,
        header: &QcowHeader,
        inflater: &mut ClusterDecompressor,
        buffer: &mut [u8],
        raw: &File,
    ) -> Result<u64> {
        let pieces = table::read_l2(source, header, self.l2_offset, self.first, self.clusters)?;
        let first = (self.table * header.l2_entries() + self.first) as u64;
        let (mut next, mut data_bytes) = (first << header.cluster_bits, 0);
        // Neighbours on the disk are mostly neighbours in the file, so one read gets them all.
        for run in pieces.chunk_by(table::MappedRange::continues_into) {
            let clusters = &mut buffer[..run.iter().map(|piece| piece.bytes).sum()];
            let begin = next;
            next += clusters.len() as u64;
            // The last cluster may reach beyond the end of the disk.
            let end = next.min(header.disk_bytes()).max(begin);
            match run[0].mapping {
                ClusterMapping::Unallocated => continue,
                // An image can have any number of zeros without taking room, so they must not take room here, either.
                ClusterMapping::Zero => {
                    sparse::clear(raw, begin, end).map_err(|e| source.write_failed(e))?;
                    continue;
                }
                ClusterMapping::Plain { offset } => {
                    source.read_clusters(clusters, offset, header.cluster_bytes())?;
                }
                ClusterMapping::Compressed { offset, length } => {
                    inflater.decompress(source, (offset, length), clusters)?;
                }
            }
            data_bytes += clusters.len() as u64;
            sparse::write(raw, &clusters[..(end - begin) as usize], begin)
                .map_err(|e| source.write_failed(e))?;
        }
        Ok(data_bytes)
    }
}
