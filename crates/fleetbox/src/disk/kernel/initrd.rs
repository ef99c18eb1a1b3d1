//! Decompresses an image's initrd on the host, once, so that guests need not do it at every boot. That would take an
//! emulated guest a second.
//!
//! An initrd is a series of cpio archives, each of which may be compressed. The kernel unpacks them all into its first
//! root file system (its `early-userspace/buffer-format.rst`). Usually there is one compressed archive, sometimes after
//! an uncompressed *early* archive with CPU microcode. Any other layout is left to the guest's kernel.
//!
//! In cpio's "newc" format, each entry has a header of ASCII hex fields, a name and the content. The name and the
//! content are padded to a multiple of four bytes, and an entry named `TRAILER!!!` ends the archive.

use std::io::Read;

use crate::disk::content::Packing;

/// The maximum size of a decompressed initrd. A larger one stays compressed, because a guest briefly holds two copies
/// of an uncompressed initrd, and small guests must still boot. This also limits the memory that is used here.
pub(super) const BYTES_MAX: usize = 128 << 20;
/// Limits the window of a zstd stream to 32 MiB, which is more than any initrd tool uses.
const ZSTD_WINDOW_LOG_MAX: u32 = 25;
const GZIP_MAGIC: [u8; 3] = [0x1f, 0x8b, 8];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

pub(super) const CPIO_ALIGNMENT: usize = 4;
const CPIO_MAGIC_BYTES: usize = 6;
const CPIO_FIELD_BYTES: usize = 8;
const CPIO_HEADER_BYTES: usize = 110;
// The indexes of fields after the magic number.
const C_FILESIZE: usize = 6;
const C_NAMESIZE: usize = 11;

/// Returns the initrd with its main archive decompressed, or `None` if it should be booted as it is.
pub(super) fn decompress(initrd: &[u8]) -> Option<Vec<u8>> {
    let early_bytes = if is_cpio(initrd) { end_of_cpio(initrd)? } else { 0 };
    let (early, compressed) = initrd.split_at_checked(early_bytes)?;
    // The kernel only finds an uncompressed archive at an aligned offset.
    if !early_bytes.is_multiple_of(CPIO_ALIGNMENT) {
        return None;
    }

    let mut content = early.to_vec();
    append_decompressed(compressed, &mut content)?;
    // If the result is no cpio archive, the layout is unknown, and the original is left to the guest's kernel.
    if is_cpio(&content[early_bytes..]) { Some(content) } else { None }
}

/// Decompresses gzip or zstd data onto the end of `content`. Returns `None` for any other data, or if the result
/// exceeds [`BYTES_MAX`].
fn append_decompressed(compressed: &[u8], content: &mut Vec<u8>) -> Option<()> {
    let decoder: Box<dyn Read> = if compressed.starts_with(&GZIP_MAGIC) {
        Packing::Gzip.unpacked(compressed).ok()?
    } else if compressed.starts_with(&ZSTD_MAGIC) {
        // `Packing::Zstd` would allow a window of 128 MiB, on top of the output.
        let mut decoder = zstd::stream::read::Decoder::with_buffer(compressed).ok()?;
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).ok()?;
        Box::new(decoder)
    } else {
        return None;
    };

    // Read one byte more than fits, to tell a stream that is too large from one that fits exactly.
    let room_bytes = BYTES_MAX.saturating_sub(content.len());
    decoder.take(room_bytes as u64 + 1).read_to_end(content).ok()?;
    (content.len() <= BYTES_MAX).then_some(())
}

/// Whether `bytes` start with a "newc" header, without or with checksums.
fn is_cpio(bytes: &[u8]) -> bool {
    bytes.starts_with(b"070701") || bytes.starts_with(b"070702")
}

/// Skips the archive at the start of `bytes` and the zeros after it, and returns the offset of what follows. Returns
/// `None` if the archive is damaged or nothing follows.
fn end_of_cpio(bytes: &[u8]) -> Option<usize> {
    // An archive does not state its length, so walk its entries up to the trailer.
    let mut offset = 0usize;
    loop {
        let name_start = offset.checked_add(CPIO_HEADER_BYTES)?;
        let header = bytes.get(offset..name_start)?;
        if !is_cpio(header) {
            return None;
        }
        let name_end = name_start.checked_add(cpio_field(header, C_NAMESIZE)?)?;
        let name = bytes.get(name_start..name_end)?;
        let content_start = name_end.checked_next_multiple_of(CPIO_ALIGNMENT)?;
        let content_end = content_start.checked_add(cpio_field(header, C_FILESIZE)?)?;
        offset = content_end.checked_next_multiple_of(CPIO_ALIGNMENT)?;

        if name == b"TRAILER!!!\0" {
            let padding_bytes = bytes.get(offset..)?.iter().position(|byte| *byte != 0)?;
            return Some(offset + padding_bytes);
        }
    }
}

fn cpio_field(header: &[u8], index: usize) -> Option<usize> {
    let start = CPIO_MAGIC_BYTES + index * CPIO_FIELD_BYTES;
    let digits = std::str::from_utf8(header.get(start..start + CPIO_FIELD_BYTES)?).ok()?;
    usize::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpio(name: &str, content: &[u8]) -> Vec<u8> {
        let mut archive = Vec::new();
        for (name, content) in [(name, content), ("TRAILER!!!", b"")] {
            let mut header = b"070701".to_vec();
            for field in [1, 0o100_644, 0, 0, 1, 0, content.len(), 0, 0, 0, 0, name.len() + 1, 0] {
                header.extend(format!("{field:08x}").bytes());
            }
            archive.extend(header);
            archive.extend(name.bytes().chain([0]));
            archive.resize(archive.len().next_multiple_of(4), 0);
            archive.extend(content);
            archive.resize(archive.len().next_multiple_of(4), 0);
        }
        archive
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(bytes, flate2::Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        packed
    }

    #[test]
    fn both_packings_come_out_with_early_archives_in_front() {
        let archive = cpio("init", &[7; 10_000]);
        let zstd = zstd::encode_all(&archive[..], 3).unwrap();
        for packed in [gzip(&archive), zstd] {
            assert_eq!(decompress(&packed).unwrap(), archive);
            let mut early = cpio("kernel/x86/microcode", &[1, 2, 3]);
            early.resize(early.len().next_multiple_of(512), 0);
            let both = [&early[..], &packed].concat();
            assert_eq!(decompress(&both).unwrap(), [&early[..], &archive].concat());
        }
    }

    #[test]
    fn every_gzip_member_is_unpacked() {
        let archives = [cpio("init", b"x"), cpio("more", b"y")];
        let packed = [gzip(&archives[0]), gzip(&archives[1])].concat();
        assert_eq!(decompress(&packed).unwrap(), archives.concat());
    }

    #[test]
    fn what_is_not_understood_is_left_alone() {
        let archive = cpio("init", b"x");
        let packed = gzip(&archive);
        let cut = &packed[..packed.len() / 2];
        let bomb = zstd::encode_all(std::io::repeat(0).take(200 << 20), 1).unwrap();
        let cases: [&[u8]; 7] = [
            b"",
            b"070701",
            &archive,
            cut,
            &gzip(b"no archive"),
            &bomb,
            // The second archive must not get lost.
            &[&packed[..], &archive].concat(),
        ];
        for (i, case) in cases.into_iter().enumerate() {
            assert_eq!(decompress(case), None, "case {i}");
        }
        for at in 0..packed.len() {
            let mut damaged = [&archive[..], &packed].concat();
            damaged[at] ^= 0xff;
            // The archive may be unpacked or not, but there must be no panic.
            let _ = decompress(&damaged);
        }
    }
}
