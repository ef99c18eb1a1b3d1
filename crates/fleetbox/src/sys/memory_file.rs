//! Turns fuzzer input into files, for code that reads from a `File` or a path. Only the fuzz targets and their tests
//! may use this.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

/// Creates an anonymous in-memory file with this content.
pub(crate) fn memory_file(content: &[u8]) -> File {
    let file = rustix::fs::memfd_create("fuzz", rustix::fs::MemfdFlags::CLOEXEC).expect("a file");
    let mut file = File::from(file);
    file.write_all(content).expect("memory");
    file
}

/// Builds a large, mostly empty file from a short description, so that a small fuzzer input can place bytes at distant
/// offsets.
///
/// `data` starts with the file's length in units of 512 bytes. Any number of pieces follow, each consisting of an
/// offset in units of 16 bytes, a length in bytes, and the content. Every number is a little-endian `u16`. A piece that
/// would end beyond the file is skipped.
pub(crate) fn sparse_file(data: &[u8]) -> File {
    let file = memory_file(&[]);
    let Some((length, mut rest)) = data.split_first_chunk::<2>() else { return file };
    let length = u64::from(u16::from_le_bytes(*length)) * 512;
    file.set_len(length).expect("memory");

    while let Some((header, body)) = rest.split_first_chunk::<4>() {
        let offset = u64::from(u16::from_le_bytes([header[0], header[1]])) * 16;
        let piece_length = usize::from(u16::from_le_bytes([header[2], header[3]])).min(body.len());
        let (piece, after_piece) = body.split_at(piece_length);
        if offset + piece_length as u64 <= length {
            file.write_all_at(piece, offset).expect("memory");
        }
        rest = after_piece;
    }
    file
}

/// Creates a temporary file with this content, for code that needs a path. The file is removed when dropped.
pub(crate) fn named(content: &[u8]) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), content).expect("room");
    file
}
