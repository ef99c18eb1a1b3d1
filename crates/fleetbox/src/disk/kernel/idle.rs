//! Generates the smallest kernel that a VMM will load. It only halts, and is used to test whether a VMM can start.
//! cloud-hypervisor needs it for that test, because it has no built-in firmware to run instead.
//!
//! The file has just enough of a header to be accepted. `header` describes the formats.

use super::header::{arm64, x86};
use crate::model::spec::Arch;

const FILE_BYTES: usize = 4096;

/// Returns the content of the kernel file.
pub(crate) fn idle(arch: Arch) -> Vec<u8> {
    match arch {
        Arch::X86_64 => idle_bz_image(),
        Arch::Aarch64 => idle_arm64_image(),
    }
}

/// A boot sector and one setup sector, followed by nothing but `hlt` instructions.
fn idle_bz_image() -> Vec<u8> {
    const BOOT_FLAG: u16 = 0xaa55;
    const PROTOCOL_2_15: u16 = 0x20f;
    /// Asks for the code to be loaded at 1 MiB.
    const LOADED_HIGH: u8 = 1;
    const LOAD_ADDRESS: u32 = 0x10_0000;
    const HLT: u8 = 0xf4;

    let mut kernel = vec![0; FILE_BYTES];
    put(&mut kernel, x86::SETUP_SECTS, &[1]);
    put(&mut kernel, x86::BOOT_FLAG, &BOOT_FLAG.to_le_bytes());
    put(&mut kernel, x86::HEADER, x86::MAGIC);
    put(&mut kernel, x86::VERSION, &PROTOCOL_2_15.to_le_bytes());
    put(&mut kernel, x86::LOADFLAGS, &[LOADED_HIGH]);
    put(&mut kernel, x86::CODE32_START, &LOAD_ADDRESS.to_le_bytes());
    kernel[2 * x86::SECTOR_BYTES..].fill(HLT);
    kernel
}

/// An arm64 header starts with two instructions. Here they are the whole program: wait for an interrupt, and repeat.
fn idle_arm64_image() -> Vec<u8> {
    const WFI: u32 = 0xd503_207f;
    const BRANCH_TO_PREVIOUS: u32 = 0x17ff_ffff;

    let mut kernel = vec![0; FILE_BYTES];
    put(&mut kernel, 0, &WFI.to_le_bytes());
    put(&mut kernel, 4, &BRANCH_TO_PREVIOUS.to_le_bytes());
    put(&mut kernel, arm64::IMAGE_SIZE, &(FILE_BYTES as u64).to_le_bytes());
    put(&mut kernel, arm64::MAGIC_OFFSET, arm64::MAGIC);
    kernel
}

fn put(kernel: &mut [u8], offset: usize, field: &[u8]) {
    kernel[offset..offset + field.len()].copy_from_slice(field);
}
