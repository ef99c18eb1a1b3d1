//! Checks a kernel that the caller supplies, and copies it and its initrd into the VM's directory.
//!
//! A kernel that is truncated, built for another architecture or missing a driver would only fail during the boot, so
//! these problems are reported beforehand. The VM boots from its own copies, which stay the same if the caller rebuilds
//! the kernel. The caller's files are never modified.
//!
//! Here an *initrd* is one that the caller supplies, and an *initramfs* is one that fleetbox generates instead. A VM
//! has at most one of the two, under the same file name.

use std::io::Read;
use std::path::{Path, PathBuf};

use memchr::memmem;

use super::stage::cache::cached_dir;
use super::{header, modules, packed};
use crate::base::digest::Sha256;
use crate::base::error::{Error, Result};
use crate::base::text::hex;
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::model::given_code::build_ids;
use crate::model::kernel::KernelSpec;
use crate::model::spec::VmSpec;
use crate::store::optional;
use crate::store::paths::{AddedPaths, Paths};
use crate::store::whole::{make_private_dir, write_atomic};
use crate::sys::nofollow;

/// The size limit for a caller's file. A vmlinux with debugging information can be nearly this large.
const BYTES_MAX: u64 = 2 << 30;
/// Without these configuration options, a guest finds no disk, no cloud-init configuration or no network.
const REQUIRED_OPTIONS: [&str; 7] =
    ["VIRTIO_PCI", "VIRTIO_BLK", "VIRTIO_NET", "VFAT_FS", "DEVTMPFS", "UNIX", "INET"];
/// A kernel needs at least one of these options to mount its root.
const ROOT_FILE_SYSTEMS: [&str; 3] = ["EXT4_FS", "XFS_FS", "BTRFS_FS"];
/// The type and name of the ELF note that gives the *PVH* entry point, through which a VMM can start a vmlinux.
const PVH_NOTE: &[u8] = b"\x12\0\0\0Xen\0";
/// A message that only kernels with KASAN contain.
const KASAN_BANNER: &[u8] = b"KernelAddressSanitizer initialized";

/// The paths that [`copy`] may write: the kernel and its release if the caller supplies one, and the initrd or
/// initramfs.
pub(crate) fn copies(kernel: &KernelSpec, paths: &AddedPaths) -> Vec<PathBuf> {
    if kernel.file.is_some() {
        vec![paths.kernel(), paths.release(), paths.initrd()]
    } else {
        vec![paths.initrd()]
    }
}

/// Hard-links the copies into another directory, such as a snapshot's. That is safe because they are never modified:
/// the next start creates new files.
pub(crate) fn link(kernel: &KernelSpec, from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    // This file identifies the builds of the caller's kernel and modules.
    optional::link(&from.code(), &to.code())?;
    for (source, target) in copies(kernel, from).into_iter().zip(copies(kernel, to)) {
        // Unless the caller supplied an initrd, this file only exists if an initramfs was generated.
        let is_optional = kernel.initrd.is_none() && source == from.initrd();
        if is_optional && !source.exists() {
            continue;
        }
        nofollow::hard_link(&source, &target).map_err(|e| Error::io("link", &source, e))?;
    }
    Ok(())
}

/// Checks the caller's kernel, and writes it with the caller's initrd or the generated `initramfs` to `paths`. The
/// directory must not be in use yet. `state` locates the state directory, whose cache all VMs share.
pub(crate) fn copy(
    state: &Paths,
    spec: &VmSpec,
    paths: &AddedPaths,
    initramfs: Option<Vec<u8>>,
    cancel: &Cancel,
) -> Result<()> {
    if let Some(source) = &spec.kernel.file {
        copy_kernel(state, spec, source, paths, initramfs.is_some(), cancel)?;
    }
    if let Some(initramfs) = initramfs {
        write_atomic(&paths.initrd(), &initramfs)?;
    }
    if let Some(initrd) = &spec.kernel.initrd {
        HostFile::open(initrd)?.copy(&paths.initrd(), cancel)?;
    }
    Ok(())
}

fn copy_kernel(
    state: &Paths,
    spec: &VmSpec,
    source: &Path,
    paths: &AddedPaths,
    has_initramfs: bool,
    cancel: &Cancel,
) -> Result<()> {
    let refused = |problem: &str, hint: &str| {
        Error::refused(format!("the kernel {} {problem}", source.display()), hint)
    };
    let hint = format!("specify a complete bzImage, vmlinux or Image for {}", spec.arch);
    let kernel =
        packed::unpack_kernel(read(source)?).map_err(|problem| refused(&problem, &hint))?;
    header::check_format(&kernel, spec.arch).map_err(|problem| refused(&problem, &hint))?;

    // A bzImage takes seconds to decompress itself under emulation, so a lean boot, which skips systemd and cloud-init
    // for speed, starts the vmlinux inside it.
    let cached_vmlinux =
        if spec.kernel.lean { cache_bootable_vmlinux(state, source, &kernel)? } else { None };

    // With an initramfs the drivers may be modules, and they were checked when it was generated. Without one, the only
    // evidence is the configuration that some kernels embed. A kernel that lacks it passes unchecked.
    if !has_initramfs && let Some(config) = find_config(&kernel, cached_vmlinux.as_deref())? {
        let missing = missing_options(&config, &spec.kernel);
        if !missing.is_empty() {
            let hint = "build these options into the kernel, or also provide its modules";
            return Err(refused(&format!("lacks CONFIG_{}", missing.join(", CONFIG_")), hint));
        }
    }

    write_atomic(&paths.release(), header::find_release(&kernel).unwrap_or_default())?;
    let Some(vmlinux) = cached_vmlinux else { return write_atomic(&paths.kernel(), &kernel) };
    // Linking fails if the cache is on another file system.
    if nofollow::hard_link(&vmlinux, &paths.kernel()).is_err() {
        HostFile::open(&vmlinux)?.copy(&paths.kernel(), cancel)?;
    }
    Ok(())
}

/// Returns the kernel's built-in configuration, if it has one. `cached_vmlinux` saves decompressing a bzImage again.
fn find_config(kernel: &[u8], cached_vmlinux: Option<&Path>) -> Result<Option<String>> {
    let vmlinux = match cached_vmlinux {
        Some(file) => Some(read(file)?),
        None => header::extract_vmlinux(kernel),
    };
    Ok(header::embedded_config(vmlinux.as_deref().unwrap_or(kernel)))
}

/// Returns the required options that `config` does not enable, without their `CONFIG_` prefix.
fn missing_options(config: &str, kernel: &KernelSpec) -> Vec<&'static str> {
    let is_available = |option: &str| {
        let is_built_in = config.contains(&format!("\nCONFIG_{option}=y\n"));
        let is_module = config.contains(&format!("\nCONFIG_{option}=m\n"));
        // Only an initrd can load a module early enough.
        is_built_in || (is_module && kernel.initrd.is_some())
    };

    let mut missing = Vec::new();
    for option in REQUIRED_OPTIONS {
        // The *seed* is the drive that configures a guest. For a lean boot it is a script, not a FAT file system.
        let is_needed = !kernel.lean || option != "VFAT_FS";
        if is_needed && !is_available(option) {
            missing.push(option);
        }
    }
    if !ROOT_FILE_SYSTEMS.into_iter().any(is_available) {
        missing.push(ROOT_FILE_SYSTEMS[0]);
    }
    missing
}

/// Returns a file with the vmlinux inside a bzImage, or `None` if there is none that a VMM can start directly.
///
/// Decompressing takes longer than a whole lean boot on KVM, so the result is cached by the kernel's hash. An empty
/// cache directory records that there is no such vmlinux.
fn cache_bootable_vmlinux(state: &Paths, source: &Path, kernel: &[u8]) -> Result<Option<PathBuf>> {
    const NAME: &str = "vmlinux";
    if !header::is_bz_image(kernel) {
        return Ok(None);
    }
    make_private_dir(&state.modules())?;

    let stamp = hex(&Sha256::digest(kernel));
    let dir = cached_dir(state, &[source, NAME.as_ref()], &stamp, |dir| {
        if let Some(vmlinux) = header::extract_vmlinux(kernel)
            && can_boot_through_pvh(&vmlinux)
        {
            write_atomic(&dir.join(NAME), &vmlinux)?;
        }
        Ok(())
    })?;
    let file = dir.join(NAME);
    Ok(file.exists().then_some(file))
}

fn can_boot_through_pvh(vmlinux: &[u8]) -> bool {
    // With KASAN, Linux 6.1 instruments its PVH entry code, which runs before the shadow memory exists. The kernel then
    // hangs without any output.
    memmem::find(vmlinux, PVH_NOTE).is_some() && memmem::find(vmlinux, KASAN_BANNER).is_none()
}

/// Returns the release of a kernel file in a form that is safe as a directory name. It is empty if it cannot be found.
pub(crate) fn release_of(path: &Path) -> Result<String> {
    let kernel = packed::unpack_kernel(read(path)?).unwrap_or_default();
    let release = header::find_release(&kernel).unwrap_or_default();
    Ok(String::from_utf8_lossy(release).replace('/', "_"))
}

/// Returns the GNU build IDs in a kernel file: its own, and those of the vDSOs that it contains.
pub(super) fn build_ids_of(path: &Path) -> Result<Vec<String>> {
    const IDS_MAX: usize = 100;
    let mut kernel = packed::unpack_kernel(read(path)?).unwrap_or_default();
    if header::is_bz_image(&kernel) {
        kernel = header::extract_vmlinux(&kernel).unwrap_or_default();
    }
    Ok(build_ids(&kernel).take(IDS_MAX).collect())
}

/// Refuses a module that was built for another release than `kernel_release`. An unknown release on either side passes.
/// `source` is the caller's package or directory that the module came from.
pub(super) fn check_module(source: &Path, module: &Path, kernel_release: &str) -> Result<()> {
    let hint = "use modules that were built for this kernel";
    let code = modules::decompress(read(module).map_err(|e| e.hint(hint))?);
    // A module's `vermagic` starts with the release that it was built for.
    let Some(module_release) = header::word_after(&code, b"vermagic=") else { return Ok(()) };
    if kernel_release.is_empty() || module_release == kernel_release.as_bytes() {
        return Ok(());
    }

    let message = format!(
        "the modules in {} are for {}, but the kernel is {kernel_release}",
        source.display(),
        module_release.escape_ascii()
    );
    Err(Error::refused(message, hint))
}

/// Reads one of the caller's files into memory. An empty file is an error.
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

/// Like [`read`], for a list such as `modules.order`, which may be empty.
pub(super) fn read_allowing_empty(path: &Path) -> Result<Vec<u8>> {
    if path.metadata().is_ok_and(|file| file.len() == 0) { Ok(Vec::new()) } else { read(path) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::vm::builder::VmBuilder;
    use crate::model::spec::Arch;

    /// A bzImage of the release 6.1.0 with these options.
    fn bz_image(options: &[&str], value: char) -> Vec<u8> {
        let pack = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
        let lines: Vec<_> =
            options.iter().map(|option| format!("\nCONFIG_{option}={value}\n")).collect();
        let code = pack(&[b"IKCFG_ST".to_vec(), pack(lines.concat().as_bytes())].concat());
        let mut kernel = vec![0; 1024];
        kernel[0x1f1] = 1; // setup_sects
        kernel[0x1f4] = code.len().div_ceil(16) as u8; // syssize
        kernel[0x20f] = 1; // kernel_version, which points to 0x300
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
        let good = bz_image(&all, 'y');
        let x86 = Arch::X86_64;
        let mut narrow = good.clone();
        narrow[0x206..0x208].copy_from_slice(&[0xf, 2]); // boot protocol 2.15
        // This has one section, of 256 bytes at 256.
        let mut arm = vec![0; 512];
        arm[..2].copy_from_slice(b"MZ");
        arm[56..61].copy_from_slice(b"ARM\x64\x40");
        arm[64 + 6] = 1;
        arm[88 + 17] = 1;
        arm[88 + 21] = 1;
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
