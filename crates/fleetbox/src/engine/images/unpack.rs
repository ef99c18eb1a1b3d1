//! Extracts the disk from a compressed file or a tar archive, and writes it as a sparse file.
//!
//! The disk is streamed, and never held in memory. A small file can expand to any size, so the limits are checked
//! against the bytes that actually come out, not against the sizes that the file claims.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::path::Path;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::content::{Content, HEAD_BYTES};
use crate::disk::{space, sparse};
use crate::sys::holes;

/// How many containers may surround a disk. Two allow for a compressed archive.
const DEPTH_MAX: usize = 2;
const BLOCK_BYTES: u64 = 1 << 20;
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

/// Why no disk could be extracted from a file.
#[derive(Debug)]
pub(super) enum ImageUnpackFailure {
    /// The file contains something else. The text completes "the image is …".
    NotADisk(String),
    /// The file is truncated or damaged, or could not be read.
    Unreadable(io::Error),
    /// The disk was found, but the [`DiskConsumer`] failed.
    Failed(Error),
}

impl From<io::Error> for ImageUnpackFailure {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

impl ImageUnpackFailure {
    /// Converts the failure into an error about the image at `location`, which is a path or a URL.
    pub(super) fn error(self, location: &str) -> Error {
        match self {
            Self::NotADisk(description) => {
                let message = format!("the image {location} is {description}");
                Error::new(ErrorKind::ImageUnreadable, message).hint(
                    "use a single-file raw or plain qcow2 image, optionally compressed with gzip, xz or zstd",
                )
            }
            Self::Unreadable(error) => {
                let message = format!("cannot unpack the image {location}");
                Error::new(ErrorKind::ImageUnreadable, message)
                    .source(error)
                    .hint("download or copy the complete file again")
            }
            Self::Failed(error) => error,
        }
    }

    /// Turns the description of an inner file into a description of the container around it.
    fn inside(self, container: &str) -> Self {
        match self {
            Self::NotADisk(description) => Self::NotADisk(format!("{container} {description}")),
            other => other,
        }
    }
}

/// Rejects a download whose first bytes already show that it contains no disk, such as an HTML login page. A compressed
/// file or an archive is unpacked as far as these bytes allow.
pub(super) fn check_head(head: &[u8], location: &str) -> Result<()> {
    // Only the search for the disk matters here, so the callback does nothing with it.
    match with_disk(Box::new(head), 0, &mut |_, _| Ok(())) {
        Err(failure @ ImageUnpackFailure::NotADisk(_)) => Err(failure.error(location)),
        // A read error proves nothing here, because the rest of the file is still missing.
        _ => Ok(()),
    }
}

/// Receives the disk's format, which is raw or qcow2, and a reader for its bytes.
type DiskConsumer<'a> = &'a mut dyn FnMut(Content, &mut dyn Read) -> Result<()>;

/// Finds the disk in `file` and passes it to `use_disk`.
///
/// If the file is compressed, or is an archive, this calls itself for the decompressed content or the archive's first
/// file. `depth` counts the containers that were already opened. The disk is passed to a callback rather than returned,
/// because the reader of a tar entry borrows its archive.
pub(super) fn with_disk(
    mut file: Box<dyn Read + '_>,
    depth: usize,
    use_disk: DiskConsumer<'_>,
) -> Result<(), ImageUnpackFailure> {
    let mut head = Vec::new();
    let head_result = file.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head);
    let content = Content::of(&head);

    // A stream cannot be rewound, so the bytes that identified the format are put back in front of it. If reading
    // failed partway, those bytes may still be enough to reject the file. The error is therefore postponed: the next
    // reader gets it at the position where it happened.
    let rest: Box<dyn Read + '_> = match head_result {
        Err(error) if head.is_empty() => return Err(error.into()),
        Err(error) => Box::new(FailedReader(error)),
        Ok(_) => file,
    };
    let mut stream = Cursor::new(head).chain(rest);

    match content {
        Content::Raw | Content::Qcow2 => {
            use_disk(content, &mut stream).map_err(ImageUnpackFailure::Failed)
        }
        Content::Other(description) => Err(ImageUnpackFailure::NotADisk(description.to_owned())),
        Content::Packed(_) | Content::Tar if depth >= DEPTH_MAX => {
            Err(ImageUnpackFailure::NotADisk("compressed or archived too many times".to_owned()))
        }
        Content::Packed(packing) => {
            let decompressed = packing.unpacked(BufReader::new(stream))?;
            with_disk(decompressed, depth + 1, use_disk)
                .map_err(|failure| failure.inside("compressed, and its content is"))
        }
        Content::Tar => {
            let mut archive = tar::Archive::new(stream);
            for entry in archive.entries()? {
                let entry = entry?;
                if entry.header().entry_type().is_dir() {
                    continue;
                }
                let first_file = TarEntryReader { remaining_bytes: entry.size(), entry };
                return with_disk(Box::new(first_file), depth + 1, use_disk)
                    .map_err(|failure| failure.inside("a tar archive, and its first file is"));
            }
            Err(ImageUnpackFailure::NotADisk("a tar archive that contains no files".to_owned()))
        }
    }
}

/// Reads one file of an archive, and fails if the archive ends before that file does. A truncated archive would
/// otherwise look like a valid, shorter disk.
struct TarEntryReader<R> {
    remaining_bytes: u64,
    entry: R,
}

impl<R: Read> Read for TarEntryReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.entry.read(buffer)?;
        if length == 0 && self.remaining_bytes > 0 && !buffer.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(length as u64);
        Ok(length)
    }
}

/// Replays an earlier error on every read.
struct FailedReader(io::Error);

impl Read for FailedReader {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::new(self.0.kind(), self.0.to_string()))
    }
}

/// Reads a file while reporting progress, and fails as soon as the work is cancelled.
pub(super) struct UnpackProgressReader<'a> {
    pub file: &'a File,
    pub done_bytes: u64,
    pub cancel: &'a Cancel,
    /// Called after each mebibyte, with the number of bytes read so far.
    pub progress: &'a dyn Fn(u64),
}

impl Read for UnpackProgressReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.cancel.check().map_err(io::Error::other)?;
        let length = self.file.read(buffer)?;

        let previous_step = self.done_bytes / PROGRESS_STEP_BYTES;
        self.done_bytes += length as u64;
        if self.done_bytes / PROGRESS_STEP_BYTES != previous_step {
            (self.progress)(self.done_bytes);
        }
        Ok(length)
    }
}

/// Copies `disk` into the empty file `target`, leaving holes for zeros, and returns its length. `source` is the path of
/// the packed file, for error messages.
pub(super) fn write_sparse(disk: &mut dyn Read, target: &File, source: &Path) -> Result<u64> {
    let write_error = |e| Error::io("unpack the image", source, e);
    let action = format!("unpack the image {}", source.display());
    let mut block = Vec::new();
    let mut length_bytes = 0;
    loop {
        block.clear();
        disk.take(BLOCK_BYTES)
            .read_to_end(&mut block)
            .map_err(|e| ImageUnpackFailure::Unreadable(e).error(&source.display().to_string()))?;
        if block.is_empty() {
            // Zeros at the end were never written, so the file may still be too short.
            target.set_len(length_bytes).map_err(write_error)?;
            return Ok(length_bytes);
        }

        space::check_room(target, source, &action, block.len() as u64)?;
        sparse::write(target, &block, length_bytes).map_err(write_error)?;
        length_bytes += block.len() as u64;

        // There is one limit for the disk's size, and another for the space that its data occupies.
        space::check_disk_bytes(length_bytes, source)?;
        let metadata = target.metadata().map_err(write_error)?;
        space::check_data_bytes(holes::allocated_bytes(&metadata), source)?;
    }
}
