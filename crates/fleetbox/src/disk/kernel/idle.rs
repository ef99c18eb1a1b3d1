//! Owns the smallest kernel that a VMM loads. It does nothing, and serves to find out whether a VMM starts.

use crate::model::spec::Arch;

/// The kernel's file.
pub(crate) fn idle(arch: Arch) -> Vec<u8> {
    let mut kernel = vec![0; 4096];
    match arch {
        // A bzImage (Linux's Documentation/arch/x86/boot.rst): one sector of setup, and code that halts for ever.
        Arch::X86_64 => {
            kernel[0x1f1] = 1;
            kernel[0x1fe..0x200].copy_from_slice(&[0x55, 0xaa]);
            kernel[0x202..0x206].copy_from_slice(b"HdrS");
            kernel[0x206..0x208].copy_from_slice(&0x20f_u16.to_le_bytes());
            // The flag that the code is loaded high, at 1 MiB.
            kernel[0x211] = 1;
            kernel[0x214..0x218].copy_from_slice(&0x10_0000_u32.to_le_bytes());
            kernel[1024..].fill(0xf4);
        }
        // An Image (Documentation/arch/arm64/booting.rst) whose two instructions are `wfi` and a jump back to it.
        Arch::Aarch64 => {
            let code = [0xd503_207f_u32, 0x17ff_ffff].map(u32::to_le_bytes);
            kernel[..8].copy_from_slice(code.as_flattened());
            kernel[0x10..0x18].copy_from_slice(&4096_u64.to_le_bytes());
            kernel[0x38..0x3c].copy_from_slice(b"ARM\x64");
        }
    }
    kernel
}
