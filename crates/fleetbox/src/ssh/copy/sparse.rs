//! Packs a sparse file in GNU tar's sparse format, so that its holes are neither read nor sent.
//!
//! Such an entry stores only the file's *extents*, the ranges that contain data. Its header lists the first few
//! extents, and extension blocks after the header list the rest. The content of all extents follows, without gaps.
//! `pack` decides which files are packed in this way.

use std::fs::File;
use std::io::{self, Read};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The size of a block in an archive. Extents are aligned to it.
const BLOCK_BYTES: u64 = 512;
/// After this many extents, the rest of the file becomes one extent, holes included. That bounds the list, which is
/// built in memory.
const EXTENTS_MAX: usize = 100_000;

/// A range of a file that contains data.
#[derive(Debug, Clone, Copy)]
struct DataExtent {
    offset: u64,
    bytes: u64,
}

/// Yields everything that follows a sparse file's header in an archive: the extension blocks, and then the data.
pub(super) struct SparseFileReader {
    file: File,
    extension_blocks: io::Cursor<Vec<u8>>,
    /// The extents after the current one.
    extents: std::vec::IntoIter<DataExtent>,
    /// How much of the current extent is still unread.
    remaining_bytes: u64,
}

impl SparseFileReader {
    /// Finds the file's extents, and turns `header` into a sparse header. Its other attributes must be set already.
    pub(super) fn new(file: File, size: u64, header: &mut Header) -> io::Result<Self> {
        let extents = data_extents(&file, size)?;

        // The usual size field counts the stored bytes, and the file's real size has a field of its own.
        header.set_entry_type(EntryType::GNUSparse);
        header.set_size(extents.iter().map(|extent| extent.bytes).sum());
        let mut extension_blocks = Vec::new();
        if let Some(gnu) = header.as_gnu_mut() {
            gnu.realsize = binary_number(size);
            let (first, rest) = extents.split_at(extents.len().min(gnu.sparse.len()));
            write_extents(&mut gnu.sparse, first);
            gnu.isextended = [u8::from(!rest.is_empty())];
            extension_blocks = encode_extension_blocks(rest);
        }

        Ok(Self {
            file,
            extension_blocks: io::Cursor::new(extension_blocks),
            extents: extents.into_iter(),
            remaining_bytes: 0,
        })
    }
}

impl Read for SparseFileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.extension_blocks.read(buffer)?;
        if count > 0 || buffer.is_empty() {
            return Ok(count);
        }

        while self.remaining_bytes == 0 {
            let Some(extent) = self.extents.next() else { return Ok(0) };
            seek(&self.file, SeekFrom::Start(extent.offset))?;
            self.remaining_bytes = extent.bytes;
        }

        let wanted = buffer.len().min(usize::try_from(self.remaining_bytes).unwrap_or(usize::MAX));
        let count = self.file.read(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(io::Error::other("the file shrank while it was being copied"));
        }
        self.remaining_bytes -= count as u64;
        Ok(count)
    }
}

/// Finds the file's extents with `SEEK_DATA` and `SEEK_HOLE`. The last one always ends at the end of the file.
fn data_extents(file: &File, size: u64) -> io::Result<Vec<DataExtent>> {
    let mut extents: Vec<DataExtent> = Vec::new();
    let mut end = 0;
    while end < size {
        // Round the start down and the end up to whole blocks. That only adds zeros from the neighbouring holes.
        let start = match seek(file, SeekFrom::Data(end)) {
            Ok(start) if start < size => start / BLOCK_BYTES * BLOCK_BYTES,
            // There is no more data, or only beyond `size` because the file has grown.
            Ok(_) | Err(Errno::NXIO) => break,
            Err(e) => return Err(e.into()),
        };
        end = if extents.len() >= EXTENTS_MAX {
            size
        } else {
            seek(file, SeekFrom::Hole(start))?.next_multiple_of(BLOCK_BYTES).min(size)
        };
        extents.push(DataExtent { offset: start, bytes: end - start });
    }

    // If the file ends in a hole, an empty extent marks its end.
    if end < size || size == 0 {
        extents.push(DataExtent { offset: size, bytes: 0 });
    }
    Ok(extents)
}

/// Encodes the extents that do not fit in the header. Each block has a flag that says whether another one follows.
fn encode_extension_blocks(extents: &[DataExtent]) -> Vec<u8> {
    let extents_per_block = GnuExtSparseHeader::new().sparse.len();
    let mut encoded = Vec::new();
    let mut chunks = extents.chunks(extents_per_block).peekable();
    while let Some(chunk) = chunks.next() {
        let mut block = GnuExtSparseHeader::new();
        write_extents(&mut block.sparse, chunk);
        block.isextended = [u8::from(chunks.peek().is_some())];
        encoded.extend_from_slice(block.as_bytes());
    }
    encoded
}

fn write_extents(fields: &mut [GnuSparseHeader], extents: &[DataExtent]) {
    for (field, extent) in fields.iter_mut().zip(extents) {
        field.offset = binary_number(extent.offset);
        field.numbytes = binary_number(extent.bytes);
    }
}

/// Encodes a number in GNU's binary form, which the top bit marks. The usual octal form only reaches 8 GiB.
fn binary_number(value: u64) -> [u8; 12] {
    let mut field = [0; 12];
    field[0] = 0x80;
    field[4..].copy_from_slice(&value.to_be_bytes());
    field
}
