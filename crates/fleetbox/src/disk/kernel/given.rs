//! Owns the kernel that a caller gives: finding out whether it can boot a guest, and the VM's copy of it. It must not
//! change the caller's files.
//!
//! The offsets are from the kernel's Documentation (arch/x86/boot.rst, arch/arm64/booting.rst) and from elf(5).

use std::io::Read;
use std::path::{Path, PathBuf};

use memchr::memmem;

use super::modules;
use super::packed::{self, read_le};
use super::stage::cache::cached_dir;
use crate::base::digest::Sha256;
use crate::base::error::{Error, Result};
use crate::base::text::hex;
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::model::given_code::build_ids;
use crate::model::kernel::KernelSpec;
use crate::model::spec::{Arch, VmSpec};
use crate::store::optional;
use crate::store::paths::{AddedPaths, Paths};
use crate::store::whole::{make_private_dir, write_atomic};
use crate::sys::nofollow;

/// The most bytes of a file that is read. A vmlinux with debugging information is that large.
const BYTES_MAX: u64 = 2 << 30;
/// Without these options a guest finds no disk, no seed or no network.
const REQUIRED_OPTIONS: [&str; 7] =
    ["VIRTIO_PCI", "VIRTIO_BLK", "VIRTIO_NET", "VFAT_FS", "DEVTMPFS", "UNIX", "INET"];
/// A kernel needs one of these for the root.
const ROOT_FILE_SYSTEMS: [&str; 3] = ["EXT4_FS", "XFS_FS", "BTRFS_FS"];
/// The type and the name of the ELF note with the entry point for PVH.
const PVH_NOTE: &[u8] = b"\x12\0\0\0Xen\0";
/// Linux 6.1 instruments its PVH entry, which runs before KASAN has its shadow memory. It then hangs without any output.
const KASAN_BANNER: &[u8] = b"KernelAddressSanitizer initialized";
const ELF: &[u8] = b"\x7fELF";

/// The VM's copies of the caller's files, and the initramfs that it may have in place of an initrd.
pub(crate) fn copies(kernel: &KernelSpec, paths: &AddedPaths) -> Vec<PathBuf> {
    let of_kernel = kernel.file.iter().flat_map(|_| [paths.kernel(), paths.release()]);
    of_kernel.chain([paths.initrd()]).collect()
}

/// Links these copies into another directory. They never change, because the next start makes new ones.
pub(crate) fn link(kernel: &KernelSpec, from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    optional::link(&from.code(), &to.code())?;
    let is_there = |path: &Path| kernel.initrd.is_some() || path != from.initrd() || path.exists();
    let mut pairs =
        copies(kernel, from).into_iter().zip(copies(kernel, to)).filter(|(path, _)| is_there(path));
    pairs.try_for_each(|(from, to)| {
        nofollow::hard_link(&from, &to).map_err(|e| Error::io("link", &from, e))
    })
}

/// Checks the caller's files, and makes the copies in a directory that is being made.
pub(crate) fn copy(
    state: &Paths,
    spec: &VmSpec,
    paths: &AddedPaths,
    initramfs: Option<Vec<u8>>,
    cancel: &Cancel,
) -> Result<()> {
    if let Some(path) = &spec.kernel.file {
        let refused = |problem: &str, hint: &str| {
            Error::refused(format!("the kernel {} {problem}", path.display()), hint)
        };
        let hint = format!("specify a complete bzImage, vmlinux or Image for {}", spec.arch);
        let kernel = packed::unpack_kernel(read(path)?).map_err(|why| refused(&why, &hint))?;
        check_format(&kernel, spec.arch).map_err(|why| refused(&why, &hint))?;
        // An emulated guest takes seconds to unpack itself.
        let unpacked =
            if spec.kernel.lean { cache_bootable_vmlinux(state, path, &kernel)? } else { None };
        let configuration = match &unpacked {
            // The drivers of an initramfs are checked when it is made.
            _ if initramfs.is_some() => None,
            Some(file) => embedded_config(&read(file)?),
            None => embedded_config(extract_vmlinux(&kernel).as_ref().unwrap_or(&kernel)),
        };
        let lacking = configuration.map(|text| missing_options(&text, &spec.kernel));
        if let Some(lacking) = lacking.filter(|lacking| !lacking.is_empty()) {
            let hint = "build these options into the kernel, or also provide its modules";
            return Err(refused(&format!("lacks CONFIG_{}", lacking.join(", CONFIG_")), hint));
        }
        write_atomic(&paths.release(), find_release(&kernel).unwrap_or_default())?;
        match unpacked {
            // The cache may be on another file system.
            Some(file) if nofollow::hard_link(&file, &paths.kernel()).is_ok() => {}
            Some(file) => HostFile::open(&file)?.copy(&paths.kernel(), cancel)?,
            None => write_atomic(&paths.kernel(), &kernel)?,
        }
    }
    initramfs.into_iter().try_for_each(|it| write_atomic(&paths.initrd(), &it))?;
    spec.kernel
        .initrd
        .iter()
        .try_for_each(|path| HostFile::open(path)?.copy(&paths.initrd(), cancel))
}

/// Reads a file that may be an empty list.
pub(super) fn read_allowing_empty(path: &Path) -> Result<Vec<u8>> {
    if path.metadata().is_ok_and(|file| file.len() == 0) { Ok(Vec::new()) } else { read(path) }
}

pub(crate) fn release_of(kernel: &Path) -> Result<String> {
    let kernel = packed::unpack_kernel(read(kernel)?).unwrap_or_default();
    Ok(String::from_utf8_lossy(find_release(&kernel).unwrap_or_default()).replace('/', "_"))
}

pub(super) fn build_ids_of(kernel: &Path) -> Result<Vec<String>> {
    const IDS_MAX: usize = 100;
    let kernel = packed::unpack_kernel(read(kernel)?).unwrap_or_default();
    let flat = if protected_mode_offset(&kernel).is_some() {
        extract_vmlinux(&kernel).unwrap_or_default()
    } else {
        kernel
    };
    Ok(build_ids(&flat).take(IDS_MAX).collect())
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    let HostFile { mut file, size_bytes, .. } = HostFile::open(path)?;
    if size_bytes > BYTES_MAX {
        let message = format!("the file {} is larger than 2 GiB", path.display());
        return Err(Error::refused(message, "strip its debugging information"));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(|e| Error::io("read", path, e))?;
    Ok(bytes)
}

/// Where the 32-bit code of a bzImage begins. `None` for other files.
fn protected_mode_offset(kernel: &[u8]) -> Option<usize> {
    (kernel.get(0x202..0x206)? == b"HdrS").then_some((read_le(kernel, 0x1f1, 1)? + 1) * 512)
}

/// The kernel's architecture, and the length that its header promises.
fn parse_header(kernel: &[u8]) -> Option<(Arch, usize)> {
    if let Some(code) = protected_mode_offset(kernel) {
        // The length is rounded up to 16 bytes.
        return Some((Arch::X86_64, code + read_le(kernel, 0x1f4, 4)? * 16 - 15));
    }
    if kernel.starts_with(ELF) {
        let arch = match read_le(kernel, 18, 2)? {
            62 => Arch::X86_64,
            183 => Arch::Aarch64,
            _ => return None,
        };
        let sections = read_le(kernel, 58, 2)? * read_le(kernel, 60, 2)?;
        return Some((arch, read_le(kernel, 40, 8)?.saturating_add(sections)));
    }
    (kernel.get(56..60)? == b"ARM\x64").then(|| (Arch::Aarch64, pe_file_bytes(kernel).unwrap_or(0)))
}

/// Where the last section of a kernel with an EFI stub ends (Microsoft's "PE Format"). Its own header has no length.
fn pe_file_bytes(kernel: &[u8]) -> Option<usize> {
    let header = read_le(kernel, 60, 4).filter(|_| kernel.starts_with(b"MZ"))?;
    let last = read_le(kernel, header + 6, 2)?.checked_sub(1)?;
    let section = header + 24 + read_le(kernel, header + 20, 2)? + last * 40;
    Some(read_le(kernel, section + 16, 4)? + read_le(kernel, section + 20, 4)?)
}

/// Whether a bzImage lacks `XLF_KERNEL_64`, which the boot protocol has since version 2.12.
fn is_32_bit(kernel: &[u8]) -> bool {
    let has_flags =
        protected_mode_offset(kernel).is_some() && read_le(kernel, 0x206, 2) >= Some(0x20c);
    has_flags && kernel.get(0x236).is_some_and(|flags| flags & 1 == 0)
}

/// The error reads on after "the kernel".
fn check_format(kernel: &[u8], wanted: Arch) -> Result<(), String> {
    match parse_header(kernel) {
        None => Err("is not in a known format".to_owned()),
        Some((arch, _)) if arch != wanted => Err(format!("is for {arch}, not for {wanted}")),
        Some((Arch::Aarch64, _)) if kernel.starts_with(ELF) => {
            Err("is a vmlinux, which can only be booted on x86".to_owned())
        }
        Some(_) if is_32_bit(kernel) => Err("was built without CONFIG_64BIT".to_owned()),
        Some((_, bytes)) if kernel.len() < bytes => Err("is truncated".to_owned()),
        Some(_) => Ok(()),
    }
}

/// What `uname -r` prints under this kernel.
fn find_release(kernel: &[u8]) -> Option<&[u8]> {
    match protected_mode_offset(kernel) {
        Some(_) => first_word(kernel.get(read_le(kernel, 0x20e, 2)? + 0x200..)?),
        None => first_word(bytes_after(kernel, b"Linux version ")?),
    }
}

fn bytes_after<'a>(bytes: &'a [u8], mark: &[u8]) -> Option<&'a [u8]> {
    bytes.get(memmem::find(bytes, mark)? + mark.len()..)
}

fn first_word(bytes: &[u8]) -> Option<&[u8]> {
    bytes.split(|byte| !byte.is_ascii_graphic()).next()
}

/// The kernel's `.config`, if it was built with `CONFIG_IKCONFIG` (its `kernel/configs.c`).
fn embedded_config(kernel: &[u8]) -> Option<String> {
    String::from_utf8(packed::decompress_stream(bytes_after(kernel, b"IKCFG_ST")?)?).ok()
}

/// The needed options that a configuration lacks. Only an initrd loads modules early enough.
fn missing_options(configuration: &str, kernel: &KernelSpec) -> Vec<&'static str> {
    let is =
        |option: &str, value: char| configuration.contains(&format!("\nCONFIG_{option}={value}\n"));
    let has = |option: &str| {
        is(option, 'y')
            || kernel.initrd.is_some() && is(option, 'm')
            || kernel.lean && option == "VFAT_FS"
    };
    let root = (!ROOT_FILE_SYSTEMS.into_iter().any(has)).then_some(ROOT_FILE_SYSTEMS[0]);
    REQUIRED_OPTIONS.into_iter().filter(|option| !has(option)).chain(root).collect()
}

/// Refuses a module of another release. `given` is the caller's package or directory that contains it.
pub(super) fn check_module(given: &Path, module: &Path, ours: &str) -> Result<()> {
    let hint = "use modules that were built for this kernel";
    let module = modules::decompress(read(module).map_err(|e| e.hint(hint))?);
    match bytes_after(&module, b"vermagic=").and_then(first_word) {
        Some(theirs) if !ours.is_empty() && theirs != ours.as_bytes() => {
            let (given, theirs) = (given.display(), theirs.escape_ascii());
            Err(Error::refused(
                format!("the modules in {given} are for {theirs}, but the kernel is {ours}"),
                hint,
            ))
        }
        _ => Ok(()),
    }
}

/// A file with the kernel inside a bzImage, if a VMM can start that directly. Unpacking takes longer than a lean boot
/// on KVM does, so the file is cached by the content of its `source`.
fn cache_bootable_vmlinux(state: &Paths, source: &Path, kernel: &[u8]) -> Result<Option<PathBuf>> {
    const NAME: &str = "vmlinux";
    if protected_mode_offset(kernel).is_none() {
        return Ok(None);
    }
    make_private_dir(&state.modules())?;
    let dir = cached_dir(state, &[source, NAME.as_ref()], &hex(&Sha256::digest(kernel)), |dir| {
        let has = |flat: &[u8], text| memmem::find(flat, text).is_some();
        let flat =
            extract_vmlinux(kernel).filter(|flat| has(flat, PVH_NOTE) && !has(flat, KASAN_BANNER));
        flat.map_or(Ok(()), |flat| write_atomic(&dir.join(NAME), &flat))
    })?;
    Ok(Some(dir.join(NAME)).filter(|file| file.exists()))
}

/// The kernel inside a bzImage.
fn extract_vmlinux(kernel: &[u8]) -> Option<Vec<u8>> {
    packed::decompress_stream(
        kernel.get(protected_mode_offset(kernel)? + read_le(kernel, 0x248, 4)?..)?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::vm::builder::VmBuilder;

    /// A bzImage of the release 6.1.0 with these options.
    fn bz_image(options: &[&str], value: char) -> Vec<u8> {
        let pack = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
        let lines: Vec<_> =
            options.iter().map(|option| format!("\nCONFIG_{option}={value}\n")).collect();
        let code = pack(&[b"IKCFG_ST".to_vec(), pack(lines.concat().as_bytes())].concat());
        let mut kernel = vec![0; 1024];
        (kernel[0x1f1], kernel[0x1f4], kernel[0x20f]) = (1, code.len().div_ceil(16) as u8, 1);
        kernel[0x202..0x206].copy_from_slice(b"HdrS");
        kernel[0x300..0x306].copy_from_slice(b"6.1.0 ");
        [kernel, code].concat()
    }

    fn outcome(kernel: &[u8], arch: Arch, module: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let files = [("kernel", kernel), ("a.ko", module.as_bytes())];
        for (name, content) in files {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        let vm = VmBuilder::new("web".into()).arch(arch).kernel(dir.path().join("kernel"));
        let spec = vm.modules(dir.path()).request().unwrap().spec;
        let paths = AddedPaths::at(dir.path().to_owned());
        let copied = copy(&Paths::at(dir.path()).unwrap(), &spec, &paths, None, &Cancel::default())
            .and_then(|()| {
                let dir = spec.modules().unwrap();
                check_module(dir, &dir.join("a.ko"), &release_of(&paths.kernel())?)
            });
        copied.map_or_else(|e| e.message().to_owned(), |()| "fine".to_owned())
    }

    #[test]
    fn a_rebuilt_kernel_is_unpacked_again() {
        let dir = tempfile::tempdir().unwrap();
        let state = Paths::at(dir.path()).unwrap();
        for build in [b"first", b"later", b"first"] {
            let flat = [PVH_NOTE, build].concat();
            let kernel =
                [&bz_image(&[], 'y')[..1024], &zstd::encode_all(&flat[..], 1).unwrap()].concat();
            let file =
                cache_bootable_vmlinux(&state, "/bzImage".as_ref(), &kernel).unwrap().unwrap();
            assert_eq!(read(&file).unwrap(), flat);
        }
    }

    #[test]
    fn what_is_wrong_with_a_kernel_is_named() {
        let all = [&REQUIRED_OPTIONS[..], &["XFS_FS"]].concat();
        let (good, x86) = (bz_image(&all, 'y'), Arch::X86_64);
        let mut narrow = good.clone();
        (narrow[0x206], narrow[0x207]) = (0xf, 2);
        // This has one section, of 256 bytes at 256.
        let mut arm = vec![0; 512];
        arm[..2].copy_from_slice(b"MZ");
        arm[56..61].copy_from_slice(b"ARM\x64\x40");
        (arm[64 + 6], arm[88 + 17], arm[88 + 21]) = (1, 1, 1);
        for (kernel, arch, module, said) in [
            (&good[..], x86, "vermagic=6.1.0 SMP", "fine"),
            (&good, x86, "vermagic=6.2.0 SMP", "are for 6.2.0, but the kernel is 6.1.0"),
            (&good, Arch::Aarch64, "x", "is for x86_64, not for aarch64"),
            (&good[..1030], x86, "x", "is truncated"),
            (&narrow, x86, "x", "without CONFIG_64BIT"),
            (&arm, Arch::Aarch64, "x", "fine"),
            (&arm[..500], Arch::Aarch64, "x", "is truncated"),
            (b"text", x86, "x", "is not in a known format"),
            (
                &bz_image(&REQUIRED_OPTIONS[1..], 'y'),
                x86,
                "x",
                "lacks CONFIG_VIRTIO_PCI, CONFIG_EXT4_FS",
            ),
            (&bz_image(&all, 'm'), x86, "x", "CONFIG_INET, CONFIG_EXT4_FS"),
        ] {
            let outcome = outcome(kernel, arch, module);
            assert!(outcome.ends_with(said), "{outcome}");
        }
    }
}
