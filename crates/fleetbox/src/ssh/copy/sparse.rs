//! Owns how a file with holes is packed for GNU tar, so that the holes cost nothing. It must not decide which files are
//! packed in this way.

use std::fs::File;
use std::io::{self, Read};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The size of a block in an archive. Each part begins at one.
const BLOCK_BYTES: u64 = 512;
/// A file with more parts is packed as if the holes after them were data.
const EXTENTS_MAX: usize = 100_000;

/// A part of a file that has data.
#[derive(Debug, Clone, Copy)]
struct DataExtent {
    begin: u64,
    bytes: u64,
}

/// The data of a file with holes, as it follows its header in an archive: the list of parts, then their content.
pub(super) struct SparseFileReader {
    file: File,
    /// What the header has no room for, in blocks of their own.
    list: io::Cursor<Vec<u8>>,
    parts: std::vec::IntoIter<DataExtent>,
    left: u64,
}

impl SparseFileReader {
    /// Describes the file in `header`, which has its other attributes already.
    pub(super) fn new(file: File, size: u64, header: &mut Header) -> io::Result<Self> {
        let parts = data_extents(&file, size)?;
        header.set_entry_type(EntryType::GNUSparse);
        header.set_size(parts.iter().map(|part| part.bytes).sum());
        let mut list = Vec::new();
        if let Some(gnu) = header.as_gnu_mut() {
            gnu.realsize = binary_number(size);
            let (first, rest) = parts.split_at(parts.len().min(gnu.sparse.len()));
            write_extents(&mut gnu.sparse, first);
            gnu.isextended = [u8::from(!rest.is_empty())];
            let mut block = GnuExtSparseHeader::new();
            let mut chunks = rest.chunks(block.sparse.len()).peekable();
            while let Some(chunk) = chunks.next() {
                block = GnuExtSparseHeader::new();
                write_extents(&mut block.sparse, chunk);
                block.isextended = [u8::from(chunks.peek().is_some())];
                list.extend_from_slice(block.as_bytes());
            }
        }
        Ok(Self { file, list: io::Cursor::new(list), parts: parts.into_iter(), left: 0 })
    }
}

impl Read for SparseFileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let listed = self.list.read(buffer)?;
        if listed > 0 || buffer.is_empty() {
            return Ok(listed);
        }
        while self.left == 0 {
            let Some(part) = self.parts.next() else { return Ok(0) };
            seek(&self.file, SeekFrom::Start(part.begin))?;
            self.left = part.bytes;
        }
        let most = buffer.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        let count = self.file.read(&mut buffer[..most])?;
        if count == 0 {
            return Err(io::Error::other("the file shrank while it was being copied"));
        }
        self.left -= count as u64;
        Ok(count)
    }
}

/// The parts of the file that have data. The last one ends with the file, and may be empty.
fn data_extents(file: &File, size: u64) -> io::Result<Vec<DataExtent>> {
    let mut parts: Vec<DataExtent> = Vec::new();
    let mut end = 0;
    while end < size {
        let begin = match seek(file, SeekFrom::Data(end)) {
            Ok(begin) if begin < size => begin / BLOCK_BYTES * BLOCK_BYTES,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(e) => return Err(e.into()),
        };
        end = match parts.len() {
            EXTENTS_MAX.. => size,
            _ => seek(file, SeekFrom::Hole(begin))?.next_multiple_of(BLOCK_BYTES).min(size),
        };
        parts.push(DataExtent { begin, bytes: end - begin });
    }
    if end < size || size == 0 {
        parts.push(DataExtent { begin: size, bytes: 0 });
    }
    Ok(parts)
}

fn write_extents(places: &mut [GnuSparseHeader], parts: &[DataExtent]) {
    for (place, part) in places.iter_mut().zip(parts) {
        place.offset = binary_number(part.begin);
        place.numbytes = binary_number(part.bytes);
    }
}

/// A number in GNU's binary form, which has no limit of 8 GiB.
fn binary_number(value: u64) -> [u8; 12] {
    let mut field = [0; 12];
    field[0] = 0x80;
    field[4..].copy_from_slice(&value.to_be_bytes());
    field
}
