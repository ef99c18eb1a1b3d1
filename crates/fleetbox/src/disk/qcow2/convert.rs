//! Converts a qcow2 image into a sparse raw file, so that it can be the base of VMs' disks.
//!
//! `qemu-img convert` is not used: a host with cloud-hypervisor may lack it, and it would copy any host file that an
//! untrusted image refers to into the disk.
//!
//! The image's tables are validated before any of its data is written. The disk is then split into chunks, which
//! several threads read, decompress and write. Each thread holds one chunk at a time, so memory use is bounded. An
//! image with backing files is converted from the bottom up, with each file written over the result of those below it.

use std::fs::File;
use std::path::Path;
use std::sync::{Mutex, mpsc};

use rustix::fs::OFlags;

use super::QcowSource;
use super::cluster::ClusterDecompressor;
use super::header::QcowHeader;
use super::table::{self, ClusterMapping, MappedRange};
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::base::work::Cancel;
use crate::disk::{space, sparse};
use crate::sys::nofollow;

/// The size of a [`Chunk`], unless a single cluster is larger. It is large enough to need few system calls, and small
/// enough to spread the work evenly.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum length of a chain of backing files, including the image itself. This also stops a chain that loops.
const CHAIN_FILES_MAX: usize = 32;
/// More threads than this only compete for the disk.
const THREADS_MAX: usize = 8;

/// Converts the image at `path` into the empty file `raw`, leaving holes where the disk is zero. An image with a
/// backing file is refused.
///
/// `progress` receives the bytes done so far and the total. After an error, the caller must discard `raw`.
pub(crate) fn convert(
    path: &Path,
    raw: &File,
    progress: impl FnMut(u64, u64),
    cancel: &Cancel,
) -> Result<()> {
    let file = File::open(path).map_err(|e| Error::io("open the image", path, e))?;
    let source = QcowSource::new(&file, path)?;
    let header = QcowHeader::read_standalone(&source)?;
    apply_image(&source, &header, raw, progress, cancel)
}

/// Like [`convert`], for a file that is already open.
pub(crate) fn convert_open(file: &File, path: &Path, raw: &File, cancel: &Cancel) -> Result<()> {
    let source = QcowSource::new(file, path)?;
    let header = QcowHeader::read_standalone(&source)?;
    apply_image(&source, &header, raw, |_, _| {}, cancel)
}

/// The length of the raw file that [`convert_open`] would write.
pub(crate) fn disk_bytes(file: &File, path: &Path) -> Result<u64> {
    let source = QcowSource::new(file, path)?;
    Ok(QcowHeader::read_standalone(&source)?.disk_bytes())
}

/// Like [`convert`], but follows backing files within the image's directory. The image can thereby read any file in
/// that directory, so the caller must trust its author.
pub(crate) fn convert_chain(path: &Path, raw: &File, cancel: &Cancel) -> Result<()> {
    // Open the files from the top down. The last one is raw, or a qcow2 image without a backing file.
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
        let backing_path = path.with_file_name(source.backing_name(backing)?);
        let backing_file = open_without_symlink(&backing_path)?;
        chain.push((backing_path, backing_file));
    }

    // Write them from the bottom up, so that each overlay overwrites the data below it.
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

/// Opens one file of a chain. Links are refused, because they could lead out of the image's directory.
fn open_without_symlink(path: &Path) -> Result<File> {
    // Without `NONBLOCK`, opening a FIFO would wait for a writer forever.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK;
    nofollow::open_untrusted_file(path, flags).map_err(|e| Error::io("open the image", path, e))
}

/// Writes the image's clusters to `raw`. Where the image is unallocated, `raw` keeps its content.
fn apply_image(
    source: &QcowSource<'_>,
    header: &QcowHeader,
    raw: &File,
    mut progress: impl FnMut(u64, u64),
    cancel: &Cancel,
) -> Result<()> {
    // A first pass over the tables finds out how much data the image holds, so that one that is too large is refused
    // before it has used any space. The workers read the L2 tables again instead of keeping them all in memory.
    let l1_table = table::read_l1(source, header)?;
    let total_bytes = table::mapped_bytes(source, header, &l1_table, || cancel.check())?;
    let action = format!("unpack the image {}", source.path.display());
    space::check_room(raw, source.path, &action, total_bytes)?;
    raw.set_len(header.disk_bytes()).map_err(|e| source.write_failed(e))?;

    // A chunk holds at least one cluster, and stays within one L2 table so that one read gets all its entries. Chunks
    // do not overlap, so they can be written in any order.
    let l2_entries = header.l2_entries();
    let clusters_per_chunk = (CHUNK_BYTES >> header.cluster_bits).clamp(1, l2_entries);
    let queue = Mutex::new(split_into_chunks(l1_table, l2_entries, clusters_per_chunk));
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);

    // The workers take chunks from the queue and send each result to this thread, which reports the progress.
    let (sender, results) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            let sender = sender.clone();
            let queue = &queue;
            scope.spawn(move || {
                let mut decompressor = ClusterDecompressor::new(header.compression);
                let mut buffer = vec![0; clusters_per_chunk << header.cluster_bits];
                loop {
                    // Unlike `while let`, this releases the lock before the work begins.
                    let Some(chunk) = unpoisoned(queue).next() else { return };
                    let result = cancel.check().and_then(|()| {
                        chunk.write(source, header, &mut decompressor, &mut buffer, raw)
                    });
                    if sender.send(result).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);

        // Returning on the first error drops the receiver. Each worker then stops when its next send fails.
        let mut done_bytes = 0;
        for result in results {
            done_bytes += result?;
            progress(done_bytes, total_bytes);
        }
        Ok(())
    })
}

/// Lazily lists the chunks of all allocated L2 tables, in disk order.
fn split_into_chunks(
    l1_table: Vec<u64>,
    l2_entries: usize,
    clusters: usize,
) -> impl Iterator<Item = Chunk> {
    let l2_tables = l1_table.into_iter().enumerate().filter(|(_, l2_offset)| *l2_offset != 0);
    l2_tables.flat_map(move |(l1_index, l2_offset)| {
        let starts = (0..l2_entries).step_by(clusters);
        starts.map(move |first_entry| Chunk { l1_index, l2_offset, first_entry, clusters })
    })
}

/// A unit of work: consecutive clusters of the disk that belong to one L2 table.
struct Chunk {
    l1_index: usize,
    l2_offset: u64,
    /// The index of the first cluster in the L2 table.
    first_entry: usize,
    clusters: usize,
}

impl Chunk {
    /// Writes this chunk to `raw`. Returns the number of bytes in its plain and compressed clusters.
    fn write(
        &self,
        source: &QcowSource<'_>,
        header: &QcowHeader,
        decompressor: &mut ClusterDecompressor,
        buffer: &mut [u8],
        raw: &File,
    ) -> Result<u64> {
        let ranges =
            table::read_l2(source, header, self.l2_offset, self.first_entry, self.clusters)?;
        let first_cluster = (self.l1_index * header.l2_entries() + self.first_entry) as u64;
        let mut disk_offset = first_cluster << header.cluster_bits;
        let mut data_bytes = 0;

        // Clusters that are adjacent on the disk are usually adjacent in the file, so one read gets a whole run. A
        // compressed cluster is always a run by itself.
        for run in ranges.chunk_by(MappedRange::continues_into) {
            let run_bytes: usize = run.iter().map(|range| range.bytes).sum();
            let data = &mut buffer[..run_bytes];
            let start = disk_offset;
            disk_offset += run_bytes as u64;
            // The last clusters may reach beyond the end of the disk.
            let end = disk_offset.min(header.disk_bytes()).max(start);

            match run[0].mapping {
                ClusterMapping::Unallocated => continue,
                ClusterMapping::Zero => {
                    // A tiny image can declare any amount of zeros, so writing them all could fill the host's disk.
                    // Only overwrite data that a backing file has put there.
                    sparse::clear(raw, start, end).map_err(|e| source.write_failed(e))?;
                    continue;
                }
                ClusterMapping::Plain { offset } => {
                    source.read_clusters(data, offset, header.cluster_bytes())?;
                }
                ClusterMapping::Compressed { offset, length } => {
                    decompressor.decompress(source, offset, length, data)?;
                }
            }
            data_bytes += run_bytes as u64;
            sparse::write(raw, &data[..(end - start) as usize], start)
                .map_err(|e| source.write_failed(e))?;
        }
        Ok(data_bytes)
    }
}
