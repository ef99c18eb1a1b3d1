//! Owns unpacking an initrd on the host, once per image, so that guests need not do it at every boot. That would take
//! an emulated guest a second. It must not look into the archive.

use std::io::Read;

use crate::disk::content::Packing;

/// The maximum size of an unpacked initrd, in bytes. A larger one stays packed: a guest has an unpacked initrd in its
/// memory twice for a moment, and small guests must still boot. This also limits the memory that is taken here.
pub(super) const BYTES_MAX: usize = 128 << 20;
/// The maximum window of a zstd stream: 32 MiB, more than any tool that makes initrds uses.
const ZSTD_WINDOW_LOG_MAX: u32 = 25;
const GZIP: [u8; 3] = [0x1f, 0x8b, 8];
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The unpacked initrd, if it is one gzip or zstd stream of a cpio archive, possibly after an uncompressed archive with
/// microcode. Anything else is left to the guest's kernel.
pub(super) fn decompress(initrd: &[u8]) -> Option<Vec<u8>> {
    let packed_at = if is_cpio(initrd) { end_of_cpio(initrd)? } else { 0 };
    let (early, packed) = initrd.split_at_checked(packed_at)?;
    // The kernel accepts several archives one after another if each begins at a multiple of four.
    if !early.len().is_multiple_of(4) {
        return None;
    }
    let mut content = early.to_vec();
    append_decompressed(packed, &mut content)?;
    is_cpio(&content[early.len()..]).then_some(content)
}

/// Appends the unpacked data, if everything together has no more than [`BYTES_MAX`].
fn append_decompressed(packed: &[u8], content: &mut Vec<u8>) -> Option<()> {
    let decoder: Box<dyn Read> = if packed.starts_with(&GZIP) {
        Packing::Gzip.unpacked(packed).ok()?
    } else if packed.starts_with(&ZSTD) {
        let mut decoder = zstd::stream::read::Decoder::with_buffer(packed).ok()?;
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).ok()?;
        Box::new(decoder)
    } else {
        return None;
    };
    let room = BYTES_MAX.saturating_sub(content.len());
    decoder.take(room as u64 + 1).read_to_end(content).ok()?;
    (content.len() <= BYTES_MAX).then_some(())
}

/// The two magic numbers of the format "newc", without and with checksums.
fn is_cpio(bytes: &[u8]) -> bool {
    bytes.starts_with(b"070701") || bytes.starts_with(b"070702")
}

/// The offset at which the data after the archive and its padding begins.
fn end_of_cpio(bytes: &[u8]) -> Option<usize> {
    const HEADER_BYTES: usize = 110;
    let mut at = 0usize;
    loop {
        let header = bytes.get(at..at.checked_add(HEADER_BYTES)?)?;
        if !is_cpio(header) {
            return None;
        }
        let field = |index: usize| {
            let digits = std::str::from_utf8(header.get(6 + index * 8..14 + index * 8)?).ok()?;
            usize::from_str_radix(digits, 16).ok()
        };
        let (file_bytes, name_bytes) = (field(6)?, field(11)?);
        let name_at = at + HEADER_BYTES;
        let name = bytes.get(name_at..name_at.checked_add(name_bytes)?)?;
        let content_at = name_at.checked_add(name_bytes)?.checked_next_multiple_of(4)?;
        at = content_at.checked_add(file_bytes)?.checked_next_multiple_of(4)?;
        if name == b"TRAILER!!!\0" {
            let rest = bytes.get(at..)?;
            return Some(at + rest.iter().position(|byte| *byte != 0)?);
        }
    }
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
