//! Owns unpacking kernels for Arm, which cannot unpack themselves without a firmware: gzip files, and EFI zboot images
//! (the kernel's `drivers/firmware/efi/libstub/zboot-header.S`), also inside an EFI stub. It must not judge the kernel
//! inside.

use std::io::Read;

use super::KERNEL_BYTES_MAX;
use crate::base::error::Result;

/// The kernel inside the file, or the file itself if it is not packed. The error reads on after "a kernel that".
pub(super) fn unpack_kernel(file: Vec<u8>) -> Result<Vec<u8>, String> {
    // Ubuntu's stub only adds device trees. One with an initrd is more than a kernel.
    let inner =
        pe_section(&file, *b".linux\0\0").filter(|_| pe_section(&file, *b".initrd\0").is_none());
    let file = inner.map(<[u8]>::to_vec).unwrap_or(file);
    let (method, payload) = if file.starts_with(&[0x1f, 0x8b]) {
        (&b"gzip"[..], &file[..])
    } else if file.starts_with(b"MZ") && file.get(4..8) == Some(b"zimg") {
        parse_zboot(&file).ok_or("is truncated")?
    } else {
        return Ok(file);
    };
    let kernel = match method {
        b"gzip" | b"zstd" | b"zstd22" => decompress_stream(payload),
        other => {
            return Err(format!(
                "is compressed with \"{}\", not gzip or zstd",
                other.escape_ascii()
            ));
        }
    };
    kernel.ok_or_else(|| "cannot be decompressed".to_owned())
}

/// Unpacks the stream of gzip, xz or zstd with which the bytes begin. The kernel's build puts more behind such streams.
pub(super) fn decompress_stream(bytes: &[u8]) -> Option<Vec<u8>> {
    match bytes {
        [0x1f, 0x8b, ..] => read_bounded(flate2::bufread::GzDecoder::new(bytes)),
        [0xfd, b'7', b'z', ..] => {
            let memory_kib = (2 * KERNEL_BYTES_MAX / 1024) as u32;
            let own =
                |bytes| read_bounded(lzma_rust2::XzReader::new_mem_limit(bytes, false, memory_kib));
            crate::sys::filter::by_program("xz -d --single-stream --memlimit=256MiB", bytes)
                .map_or_else(own, read_bounded)
        }
        [0x28, 0xb5, 0x2f, ..] => {
            read_bounded(zstd::stream::read::Decoder::with_buffer(bytes).ok()?.single_frame())
        }
        _ => None,
    }
}

/// The content of a section of a PE file (Microsoft's "PE Format").
fn pe_section(file: &[u8], name: [u8; 8]) -> Option<&[u8]> {
    let number =
        |of: &[u8], at: usize| Some(u32::from_le_bytes(*of.get(at..)?.first_chunk()?) as usize);
    let header = file.get(number(file, 0x3c)?..)?;
    if !file.starts_with(b"MZ") || !header.starts_with(b"PE\0\0") {
        return None;
    }
    let (count, optional_bytes) = (number(header, 6)? & 0xffff, number(header, 20)? & 0xffff);
    let (rows, _) = header.get(24 + optional_bytes..)?.as_chunks::<40>();
    let row = rows.iter().take(count).find(|row| row.starts_with(&name))?;
    // Its size in the file is rounded up, and that in memory may have room for the kernel's variables.
    file.get(number(row, 20)?..)?.get(..number(row, 8)?.min(number(row, 16)?))
}

/// The name of a zboot image's compression, and its packed kernel.
fn parse_zboot(file: &[u8]) -> Option<(&[u8], &[u8])> {
    let number = |at: usize| Some(u32::from_le_bytes(*file.get(at..)?.first_chunk()?) as usize);
    let method = file.get(24..56)?.split(|byte| *byte == 0).next()?;
    Some((method, file.get(number(8)?..)?.get(..number(12)?)?))
}

fn read_bounded(decoder: impl Read) -> Option<Vec<u8>> {
    let mut kernel = Vec::new();
    decoder.take(KERNEL_BYTES_MAX + 1).read_to_end(&mut kernel).ok()?;
    (kernel.len() as u64 <= KERNEL_BYTES_MAX).then_some(kernel)
}

/// The little-endian number of so many bytes at that offset.
pub(super) fn read_le(kernel: &[u8], at: usize, bytes: usize) -> Option<usize> {
    Some(
        kernel.get(at..at + bytes)?.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const KERNEL: &[u8] = b"a flat kernel";

    fn image(method: &str, payload: &[u8]) -> Vec<u8> {
        let mut file = b"MZ\0\0zimg".to_vec();
        file.extend([64, payload.len() as u32, 0, 0].map(u32::to_le_bytes).as_flattened());
        file.extend(method.bytes());
        file.resize(64, 0);
        [&file, payload, b"a signature"].concat()
    }

    #[test]
    fn each_way_of_packing_gives_the_kernel() {
        let gzip = read_bounded(flate2::read::GzEncoder::new(KERNEL, flate2::Compression::fast()))
            .unwrap();
        let zstd = [zstd::encode_all(KERNEL, 1).unwrap(), vec![13, 0, 0, 0]].concat();
        for file in [KERNEL.to_vec(), image("gzip", &gzip), image("zstd22", &zstd), gzip] {
            assert_eq!(unpack_kernel(file).unwrap(), KERNEL);
        }
    }

    #[test]
    fn what_cannot_be_unpacked_is_named() {
        let why = |file| unpack_kernel(file).unwrap_err();
        assert_eq!(
            why(image("lzo\x1b", b"x")),
            "is compressed with \"lzo\\x1b\", not gzip or zstd"
        );
        assert_eq!(why(image("gzip", b"nonsense")), "cannot be decompressed");
        assert_eq!(why(image("gzip", &[0; 100])[..100].to_vec()), "is truncated");
        let bomb = zstd::encode_all(std::io::repeat(0).take(KERNEL_BYTES_MAX + 1), 1).unwrap();
        assert_eq!(why(image("zstd", &bomb)), "cannot be decompressed");
    }

    #[test]
    fn a_kernel_is_taken_out_of_a_stub_that_binutils_has_made() {
        let (dir, zstd) = (tempfile::tempdir().unwrap(), zstd::encode_all(KERNEL, 1).unwrap());
        std::fs::write(dir.path().join("kernel"), image("zstd", &zstd)).unwrap();
        let wrap = "objcopy -I binary -O pei-x86-64 --add-section .linux=kernel kernel stub";
        let made = std::process::Command::new("sh").args(["-c", wrap]).current_dir(&dir).output();
        if !made.unwrap().status.success() {
            return crate::base::skip::skipped("there is no objcopy that writes PE files");
        }
        let stub = std::fs::read(dir.path().join("stub")).unwrap();
        assert_eq!(unpack_kernel(stub[..400].to_vec()).unwrap(), stub[..400]);
        assert_eq!(unpack_kernel(stub).unwrap(), KERNEL);
    }
}
