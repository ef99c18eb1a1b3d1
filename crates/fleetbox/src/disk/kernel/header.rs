//! Recognizes a kernel file by its header, and reads its architecture, release and built-in configuration.
//!
//! A kernel comes in one of three formats:
//!
//! - A *bzImage*, on x86: a few sectors of real-mode setup code with a header, and then the protected-mode code, which
//!   contains a compressed `vmlinux`. See the kernel's `Documentation/arch/x86/boot.rst`.
//! - An *Image*, on arm64: the uncompressed kernel, with a 64-byte header. See `Documentation/arch/arm64/booting.rst`.
//! - A *vmlinux*: the uncompressed kernel as an ELF file. It can only be booted on x86.
//!
//! Nothing here does I/O, apart from the decompression in `packed`.

use memchr::memmem;

use super::executable::{self, ELF_MAGIC, read_le};
use super::packed;
use crate::model::spec::Arch;

/// The setup header of a bzImage. The offsets are from the start of the file.
pub(super) mod x86 {
    pub const SETUP_SECTS: usize = 0x1f1;
    pub const SYSSIZE: usize = 0x1f4;
    pub const BOOT_FLAG: usize = 0x1fe;
    pub const HEADER: usize = 0x202;
    pub const VERSION: usize = 0x206;
    pub const KERNEL_VERSION: usize = 0x20e;
    pub const LOADFLAGS: usize = 0x211;
    pub const CODE32_START: usize = 0x214;
    pub const XLOADFLAGS: usize = 0x236;
    pub const PAYLOAD_OFFSET: usize = 0x248;

    /// The value of `header`.
    pub const MAGIC: &[u8] = b"HdrS";
    pub const SECTOR_BYTES: usize = 512;
}

/// The header of an arm64 Image.
pub(super) mod arm64 {
    pub const IMAGE_SIZE: usize = 0x10;
    pub const MAGIC_OFFSET: usize = 0x38;
    pub const MAGIC: &[u8] = b"ARM\x64";
}

struct KernelHeader {
    arch: Arch,
    /// A file that is shorter than this is truncated.
    file_bytes_min: usize,
}

pub(super) fn is_bz_image(kernel: &[u8]) -> bool {
    kernel.get(x86::HEADER..).is_some_and(|rest| rest.starts_with(x86::MAGIC))
}

pub(super) fn is_arm64_image(kernel: &[u8]) -> bool {
    kernel.get(arm64::MAGIC_OFFSET..).is_some_and(|rest| rest.starts_with(arm64::MAGIC))
}

/// Checks that `kernel` is complete and can boot on `wanted`. The error completes the sentence "the kernel …".
pub(super) fn check_format(kernel: &[u8], wanted: Arch) -> Result<(), String> {
    let Some(KernelHeader { arch, file_bytes_min }) = parse_header(kernel) else {
        return Err("is not in a known format".to_owned());
    };
    if arch != wanted {
        return Err(format!("is for {arch}, not for {wanted}"));
    }
    if arch == Arch::Aarch64 && kernel.starts_with(ELF_MAGIC) {
        return Err("is a vmlinux, which can only be booted on x86".to_owned());
    }
    if is_32_bit(kernel) {
        return Err("was built without CONFIG_64BIT".to_owned());
    }
    if kernel.len() < file_bytes_min {
        return Err("is truncated".to_owned());
    }
    Ok(())
}

fn parse_header(kernel: &[u8]) -> Option<KernelHeader> {
    if let Some(code_offset) = protected_mode_offset(kernel) {
        // `syssize` counts the protected-mode code in units of 16 bytes, and the last unit may be incomplete.
        let file_bytes_min = code_offset + read_le(kernel, x86::SYSSIZE, 4)? * 16 - 15;
        return Some(KernelHeader { arch: Arch::X86_64, file_bytes_min });
    }
    if kernel.starts_with(ELF_MAGIC) {
        let arch = executable::elf_arch(kernel)?;
        return Some(KernelHeader { arch, file_bytes_min: executable::elf_file_bytes(kernel)? });
    }
    if is_arm64_image(kernel) {
        // This header does not give the file's length, but the PE header of an EFI stub does, if there is one.
        let file_bytes_min = executable::pe_file_bytes(kernel).unwrap_or(0);
        return Some(KernelHeader { arch: Arch::Aarch64, file_bytes_min });
    }
    None
}

/// Where the protected-mode code of a bzImage starts, after the boot sector and the setup code. `None` for other
/// formats.
fn protected_mode_offset(kernel: &[u8]) -> Option<usize> {
    if !is_bz_image(kernel) {
        return None;
    }
    let setup_sectors = read_le(kernel, x86::SETUP_SECTS, 1)?;
    Some((setup_sectors + 1) * x86::SECTOR_BYTES)
}

/// Whether this is a bzImage whose header says that it has no 64-bit entry point.
fn is_32_bit(kernel: &[u8]) -> bool {
    /// Boot protocol 2.12 introduced `xloadflags`.
    const VERSION_WITH_XLOADFLAGS: usize = 0x20c;
    const XLF_KERNEL_64: u8 = 1;
    let version = read_le(kernel, x86::VERSION, 2).unwrap_or(0);
    if !is_bz_image(kernel) || version < VERSION_WITH_XLOADFLAGS {
        return false;
    }
    kernel.get(x86::XLOADFLAGS).is_some_and(|flags| flags & XLF_KERNEL_64 == 0)
}

/// Returns the kernel's release, as `uname -r` prints it.
pub(super) fn find_release(kernel: &[u8]) -> Option<&[u8]> {
    if !is_bz_image(kernel) {
        return word_after(kernel, b"Linux version ");
    }
    // The banner of a bzImage is compressed, but the header points to a copy, counting from the second sector.
    let offset = read_le(kernel, x86::KERNEL_VERSION, 2)? + x86::SECTOR_BYTES;
    first_word(kernel.get(offset..)?)
}

/// Decompresses the `vmlinux` inside a bzImage. `None` for other formats, or for an unsupported compression.
pub(super) fn extract_vmlinux(kernel: &[u8]) -> Option<Vec<u8>> {
    let payload_offset = protected_mode_offset(kernel)? + read_le(kernel, x86::PAYLOAD_OFFSET, 4)?;
    packed::decompress_stream(kernel.get(payload_offset..)?)
}

/// Returns the `.config` that an uncompressed kernel contains if it was built with `CONFIG_IKCONFIG`. The kernel's
/// `kernel/configs.c` stores it compressed, after a marker.
pub(super) fn embedded_config(kernel: &[u8]) -> Option<String> {
    let compressed = bytes_after(kernel, b"IKCFG_ST")?;
    String::from_utf8(packed::decompress_stream(compressed)?).ok()
}

/// The printable characters that follow the first occurrence of `marker`, up to a space.
pub(super) fn word_after<'a>(bytes: &'a [u8], marker: &[u8]) -> Option<&'a [u8]> {
    first_word(bytes_after(bytes, marker)?)
}

fn bytes_after<'a>(bytes: &'a [u8], marker: &[u8]) -> Option<&'a [u8]> {
    bytes.get(memmem::find(bytes, marker)? + marker.len()..)
}

fn first_word(bytes: &[u8]) -> Option<&[u8]> {
    bytes.split(|byte| !byte.is_ascii_graphic()).next()
}
