//! Decompresses kernels, and the compressed streams found in kernels and modules.
//!
//! An x86 kernel decompresses itself, but an arm64 kernel relies on a boot loader or firmware for that. fleetbox boots
//! without either, so it removes these wrappers on the host:
//!
//! - gzip around the whole file.
//! - *EFI zboot*: a small EFI program with the compressed kernel as its payload. See the kernel's
//!   `drivers/firmware/efi/libstub/zboot-header.S`.
//! - An EFI stub with a kernel in its `.linux` section. That kernel may itself be wrapped in gzip or EFI zboot.
//!
//! The output's size is limited. Whether it is a valid kernel is for the caller to check.

use std::io::Read;

use super::KERNEL_BYTES_MAX;
use super::executable::{DOS_MAGIC, pe_section, read_le};
use crate::base::error::Result;
use crate::sys::filter::through_program;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
// The first three bytes of these formats' magic numbers.
const XZ_MAGIC: &[u8] = &[0xfd, b'7', b'z'];
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f];

// Offsets in a zboot header.
const ZBOOT_IMAGE_TYPE: std::ops::Range<usize> = 4..8;
const ZBOOT_PAYLOAD_OFFSET: usize = 8;
const ZBOOT_PAYLOAD_SIZE: usize = 12;
const ZBOOT_COMPRESSION_TYPE: std::ops::Range<usize> = 24..56;

struct ZbootPayload<'a> {
    /// The name of the algorithm, such as `gzip`.
    compression: &'a [u8],
    data: &'a [u8],
}

/// Returns the kernel inside `file`, or `file` itself if it has no wrapper. The error completes the sentence "the
/// kernel …".
pub(super) fn unpack_kernel(mut file: Vec<u8>) -> Result<Vec<u8>, String> {
    if let Some(kernel) = kernel_in_efi_stub(&file) {
        file = kernel.to_vec();
    }

    let compressed = if file.starts_with(GZIP_MAGIC) {
        file.as_slice()
    } else if file.starts_with(DOS_MAGIC) && file.get(ZBOOT_IMAGE_TYPE) == Some(b"zimg") {
        let payload = parse_zboot(&file).ok_or("is truncated")?;
        // Only gzip and zstd are supported for zboot. `decompress_stream` also decodes xz, but for its other callers,
        // which read modules and the payload of an x86 kernel. `zstd22` is the kernel build's name for zstd at level
        // 22.
        if !matches!(payload.compression, b"gzip" | b"zstd" | b"zstd22") {
            let name = payload.compression.escape_ascii();
            return Err(format!("is compressed with \"{name}\", not gzip or zstd"));
        }
        payload.data
    } else {
        return Ok(file);
    };
    decompress_stream(compressed).ok_or_else(|| "cannot be decompressed".to_owned())
}

/// Returns the kernel in an EFI stub. Ubuntu's stub only adds device trees, so it can be left out. A stub that also
/// contains an initrd gives `None` and stays whole, because unwrapping it would lose that initrd.
fn kernel_in_efi_stub(file: &[u8]) -> Option<&[u8]> {
    if pe_section(file, *b".initrd\0").is_some() {
        return None;
    }
    pe_section(file, *b".linux\0\0")
}

fn parse_zboot(file: &[u8]) -> Option<ZbootPayload<'_>> {
    let compression = file.get(ZBOOT_COMPRESSION_TYPE)?.split(|byte| *byte == 0).next()?;
    let offset = read_le(file, ZBOOT_PAYLOAD_OFFSET, 4)?;
    let size = read_le(file, ZBOOT_PAYLOAD_SIZE, 4)?;
    let data = file.get(offset..)?.get(..size)?;
    Some(ZbootPayload { compression, data })
}

/// Decompresses the gzip, xz or zstd stream at the start of `bytes`. Returns `None` if there is none, or if it is
/// damaged or too large.
///
/// The kernel's build appends other data to such streams, so each decoder is told to stop after the first stream.
pub(super) fn decompress_stream(bytes: &[u8]) -> Option<Vec<u8>> {
    const XZ_MEMORY_KIB_MAX: u32 = (2 * KERNEL_BYTES_MAX / 1024) as u32;
    if bytes.starts_with(GZIP_MAGIC) {
        read_bounded(flate2::bufread::GzDecoder::new(bytes))
    } else if bytes.starts_with(XZ_MAGIC) {
        // A debug build uses the host's faster `xz` if there is one. Otherwise `through_program` returns the unread
        // input as its `Err`, for the built-in decoder.
        match through_program("xz -d --single-stream --memlimit=256MiB", bytes) {
            Ok(output) => read_bounded(output),
            Err(input) => {
                // `false` makes the reader stop after the first stream.
                read_bounded(lzma_rust2::XzReader::new_mem_limit(input, false, XZ_MEMORY_KIB_MAX))
            }
        }
    } else if bytes.starts_with(ZSTD_MAGIC) {
        read_bounded(zstd::stream::read::Decoder::with_buffer(bytes).ok()?.single_frame())
    } else {
        None
    }
}

/// Reads everything from `decoder`. Returns `None` after an error, or if there is more than [`KERNEL_BYTES_MAX`].
fn read_bounded(decoder: impl Read) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    decoder.take(KERNEL_BYTES_MAX + 1).read_to_end(&mut output).ok()?;
    (output.len() as u64 <= KERNEL_BYTES_MAX).then_some(output)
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
        let dir = tempfile::tempdir().unwrap();
        let zstd = zstd::encode_all(KERNEL, 1).unwrap();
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
