//! Owns finding the disk in a packed file, and writing it as a sparse file while it is unpacked. It must not trust the
//! sizes that such a file claims, nor keep the unpacked disk in memory.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::content::{Content, HEAD_BYTES};
use crate::disk::{space, sparse};

/// How often one file may be packed in another: a disk in an archive that is compressed.
const DEPTH_MAX: usize = 2;
const BLOCK_BYTES: u64 = 1 << 20;

/// Why a file has no disk that can be used.
#[derive(Debug)]
pub(super) enum ImageUnpackFailure {
    /// The text completes "the file is …".
    NotADisk(String),
    Unreadable(io::Error),
    Failed(Error),
}

impl From<io::Error> for ImageUnpackFailure {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

impl ImageUnpackFailure {
    /// The error for the image at `path`, a path or a URL.
    pub(super) fn error(self, path: &str) -> Error {
        let unusable = |what: String| Error::new(ErrorKind::ImageUnreadable, what);
        match self {
            Self::NotADisk(what) => unusable(format!("the image {path} is {what}")).hint(
                "use a single-file raw or plain qcow2 image, optionally compressed with gzip, xz or zstd",
            ),
            Self::Unreadable(error) => unusable(format!("cannot unpack the image {path}"))
                .source(error)
                .hint("download or copy the complete file again"),
            Self::Failed(error) => error,
        }
    }
}

/// Refuses a file whose first bytes tell that it has no disk. A packed file is unpacked as far as these bytes allow.
pub(super) fn check_head(head: &[u8], path: &str) -> Result<()> {
    match with_disk(Box::new(head), 0, &mut |_, _| Ok(())) {
        Err(ImageUnpackFailure::NotADisk(what)) => {
            Err(ImageUnpackFailure::NotADisk(what).error(path))
        }
        // The rest of the file may be needed to tell.
        _ => Ok(()),
    }
}

/// What `use_disk` needs: whether the disk is raw or qcow2, and its bytes.
type DiskConsumer<'a> = &'a mut dyn FnMut(Content, &mut dyn Read) -> Result<()>;

/// Calls `use_disk` with the disk in the file. The file may be compressed, and may be an archive whose first file is the
/// disk. `depth` counts the files around this one.
pub(super) fn with_disk(
    mut file: Box<dyn Read + '_>,
    depth: usize,
    use_disk: DiskConsumer<'_>,
) -> Result<(), ImageUnpackFailure> {
    let mut head = Vec::new();
    let read = file.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head);
    let content = Content::of(&head);
    // An error after some bytes is not lost: the next reader gets it where it happened.
    let rest: Box<dyn Read + '_> = match read {
        Err(error) if head.is_empty() => return Err(error.into()),
        Err(error) => Box::new(FailedReader(error)),
        Ok(_) => file,
    };
    let mut whole = Cursor::new(head).chain(rest);
    match content {
        Content::Raw | Content::Qcow2 => {
            use_disk(content, &mut whole).map_err(ImageUnpackFailure::Failed)
        }
        Content::Other(what) => Err(ImageUnpackFailure::NotADisk(what.to_owned())),
        Content::Packed(_) | Content::Tar if depth >= DEPTH_MAX => {
            Err(ImageUnpackFailure::NotADisk("compressed or archived too many times".to_owned()))
        }
        Content::Packed(packing) => {
            let unpacked = packing.unpacked(BufReader::new(whole))?;
            with_disk(unpacked, depth + 1, use_disk).map_err(|e| match e {
                ImageUnpackFailure::NotADisk(what) => {
                    ImageUnpackFailure::NotADisk(format!("compressed, and its content is {what}"))
                }
                other => other,
            })
        }
        Content::Tar => {
            let mut archive = tar::Archive::new(whole);
            for entry in archive.entries()? {
                let entry = entry?;
                if entry.header().entry_type().is_dir() {
                    continue;
                }
                let whole = TarEntryReader { left_bytes: entry.size(), entry };
                return with_disk(Box::new(whole), depth + 1, use_disk).map_err(|e| match e {
                    ImageUnpackFailure::NotADisk(what) => ImageUnpackFailure::NotADisk(format!(
                        "a tar archive, and its first file is {what}"
                    )),
                    other => other,
                });
            }
            Err(ImageUnpackFailure::NotADisk("a tar archive that contains no files".to_owned()))
        }
    }
}

/// A file of an archive. If the archive ends before the file does, that is an error, and no shorter disk.
struct TarEntryReader<R> {
    left_bytes: u64,
    entry: R,
}

impl<R: Read> Read for TarEntryReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.entry.read(buffer)?;
        if length == 0 && self.left_bytes > 0 && !buffer.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.left_bytes = self.left_bytes.saturating_sub(length as u64);
        Ok(length)
    }
}

/// A file that cannot be read any further.
struct FailedReader(io::Error);

impl Read for FailedReader {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::new(self.0.kind(), self.0.to_string()))
    }
}

/// A file that is read from its begin to its end while somebody waits.
pub(super) struct UnpackProgressReader<'a> {
    pub file: &'a File,
    pub done_bytes: u64,
    pub cancel: &'a Cancel,
    /// Gets the number of bytes that are read, at each mebibyte.
    pub progress: &'a dyn Fn(u64),
}

impl Read for UnpackProgressReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.cancel.check().map_err(io::Error::other)?;
        let length = self.file.read(buffer)?;
        let before = self.done_bytes;
        self.done_bytes += length as u64;
        if before >> 20 != self.done_bytes >> 20 {
            (self.progress)(self.done_bytes);
        }
        Ok(length)
    }
}

/// Writes all bytes of `disk` into the empty file `to`, with holes where they are zero, and returns their number. `path`
/// is that of the packed file.
pub(super) fn write_sparse(disk: &mut dyn Read, to: &File, path: &Path) -> Result<u64> {
    let io = |e| Error::io("unpack the image", path, e);
    let action = format!("unpack the image {}", path.display());
    let (mut block, mut length) = (Vec::new(), 0);
    loop {
        block.clear();
        disk.take(BLOCK_BYTES)
            .read_to_end(&mut block)
            .map_err(|e| ImageUnpackFailure::Unreadable(e).error(&path.display().to_string()))?;
        if block.is_empty() {
            return to.set_len(length).map(|()| length).map_err(io);
        }
        space::check_room(to, path, &action, block.len() as u64)?;
        sparse::write(to, &block, length).map_err(io)?;
        length += block.len() as u64;
        space::check_disk_bytes(length, path)?;
        let data_bytes = to.metadata().map_err(io)?.blocks().saturating_mul(512);
        space::check_data_bytes(data_bytes, path)?;
    }
}
