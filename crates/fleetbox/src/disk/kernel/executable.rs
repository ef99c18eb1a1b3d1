//! Reads the sections and sizes of ELF and PE files.
//!
//! Kernel modules and `vmlinux` are 64-bit ELF files (elf(5)). A kernel with an EFI stub is also a PE file, which is
//! the format that UEFI firmware runs (Microsoft's "PE Format"). In both formats, a header locates a table of named
//! sections. The input is untrusted, so every function returns `None` for a file that is too short.

use crate::model::spec::Arch;

pub(super) const ELF_MAGIC: &[u8] = b"\x7fELF";
// The values of `e_machine`.
pub(super) const EM_X86_64: u16 = 62;
pub(super) const EM_AARCH64: u16 = 183;

// Offsets in the ELF header.
const E_MACHINE: usize = 18;
const E_SHOFF: usize = 40;
const E_SHENTSIZE: usize = 58;
const E_SHNUM: usize = 60;
const E_SHSTRNDX: usize = 62;
// Offsets in an ELF section header.
const SH_NAME: usize = 0;
const SH_OFFSET: usize = 24;
const SH_SIZE: usize = 32;
const ELF_SECTION_HEADER_BYTES: usize = 64;

/// A PE file starts with an MS-DOS header, whose `e_lfanew` holds the offset of the PE header.
pub(super) const DOS_MAGIC: &[u8] = b"MZ";
const E_LFANEW: usize = 0x3c;
const PE_SIGNATURE: &[u8] = b"PE\0\0";
// Offsets in the PE header, counted from its signature. The section table follows the optional header.
const NUMBER_OF_SECTIONS: usize = 6;
const SIZE_OF_OPTIONAL_HEADER: usize = 20;
const OPTIONAL_HEADER: usize = 24;
// Offsets in a PE section header, which starts with an 8-byte name.
const VIRTUAL_SIZE: usize = 8;
const SIZE_OF_RAW_DATA: usize = 16;
const POINTER_TO_RAW_DATA: usize = 20;
const PE_SECTION_HEADER_BYTES: usize = 40;

/// Reads a little-endian number that is `width` bytes wide.
pub(super) fn read_le(bytes: &[u8], offset: usize, width: usize) -> Option<usize> {
    let field = bytes.get(offset..offset + width)?;
    Some(field.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
}

/// The architecture of an ELF file, if fleetbox supports it.
pub(super) fn elf_arch(file: &[u8]) -> Option<Arch> {
    match read_le(file, E_MACHINE, 2)? as u16 {
        EM_X86_64 => Some(Arch::X86_64),
        EM_AARCH64 => Some(Arch::Aarch64),
        _ => None,
    }
}

/// The offset at which an ELF file's section table ends. A shorter file is truncated.
pub(super) fn elf_file_bytes(file: &[u8]) -> Option<usize> {
    let table_bytes = read_le(file, E_SHENTSIZE, 2)? * read_le(file, E_SHNUM, 2)?;
    Some(read_le(file, E_SHOFF, 8)?.saturating_add(table_bytes))
}

/// Returns the content of an ELF section. `name` must end with a NUL.
pub(super) fn elf_section<'a>(file: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let table = file.get(read_le(file, E_SHOFF, 8)?..)?;
    let (headers, _) = table.as_chunks::<ELF_SECTION_HEADER_BYTES>();
    let headers = &headers[..headers.len().min(read_le(file, E_SHNUM, 2)?)];

    // A header does not contain its name, but an offset into a special section that holds all the names.
    let names_header = headers.get(read_le(file, E_SHSTRNDX, 2)?)?;
    let names = elf_section_content(file, names_header)?;
    for header in headers {
        let name_offset = read_le(header, SH_NAME, 4)?;
        if names.get(name_offset..).is_some_and(|found| found.starts_with(name)) {
            return elf_section_content(file, header);
        }
    }
    None
}

fn elf_section_content<'a>(file: &'a [u8], header: &[u8]) -> Option<&'a [u8]> {
    let offset = read_le(header, SH_OFFSET, 8)?;
    let size = read_le(header, SH_SIZE, 8)?;
    file.get(offset..)?.get(..size)
}

/// Returns the content of a PE section. `name` is padded with NULs.
pub(super) fn pe_section(file: &[u8], name: [u8; 8]) -> Option<&[u8]> {
    let pe_header = file.get(read_le(file, E_LFANEW, 4)?..)?;
    if !file.starts_with(DOS_MAGIC) || !pe_header.starts_with(PE_SIGNATURE) {
        return None;
    }
    let section_count = read_le(pe_header, NUMBER_OF_SECTIONS, 2)?;
    let table_offset = OPTIONAL_HEADER + read_le(pe_header, SIZE_OF_OPTIONAL_HEADER, 2)?;
    let (headers, _) = pe_header.get(table_offset..)?.as_chunks::<PE_SECTION_HEADER_BYTES>();
    let header = headers.iter().take(section_count).find(|header| header.starts_with(&name))?;

    // Either size may exceed the content. The size in the file is rounded up, and the size in memory may include room
    // for the kernel's variables.
    let size = read_le(header, VIRTUAL_SIZE, 4)?.min(read_le(header, SIZE_OF_RAW_DATA, 4)?);
    let offset = read_le(header, POINTER_TO_RAW_DATA, 4)?;
    file.get(offset..)?.get(..size)
}

/// The offset at which a PE file's last section ends. A shorter file is truncated.
pub(super) fn pe_file_bytes(file: &[u8]) -> Option<usize> {
    if !file.starts_with(DOS_MAGIC) {
        return None;
    }
    let pe_header = file.get(read_le(file, E_LFANEW, 4)?..)?;
    let last_index = read_le(pe_header, NUMBER_OF_SECTIONS, 2)?.checked_sub(1)?;
    let table_offset = OPTIONAL_HEADER + read_le(pe_header, SIZE_OF_OPTIONAL_HEADER, 2)?;
    let header = pe_header.get(table_offset + last_index * PE_SECTION_HEADER_BYTES..)?;
    Some(read_le(header, POINTER_TO_RAW_DATA, 4)? + read_le(header, SIZE_OF_RAW_DATA, 4)?)
}
