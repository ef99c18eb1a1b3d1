//! Provides the kernel, initrd and command line that a VMM boots directly.
//!
//! A direct boot is faster than a boot loader and needs no firmware, but the host must then take the files out of the
//! guest's disk. This file does that, and caches the result. [`extract`] runs once per image. [`for_vm`] runs
//! before each boot of a VM, because its guest may have installed another kernel. Both take these steps:
//!
//! 1. `partition` reads the partition table, and `filesystem` opens each partition with the `ext4` reader. The disk is
//!    untrusted, so `disk` limits how much work that may take.
//! 2. `find` chooses what the boot loader would boot, with the help of the parsers in `grub` and `entry`.
//! 3. `packed` and `initrd` decompress the files, and `header` checks the kernel.
//! 4. `arguments` completes the command line.
//!
//! If no kernel can be read but the disk has an EFI system partition, firmware starts the disk's own boot loader
//! instead.
//!
//! A caller can also supply a kernel and modules. `stage` collects them, using `package` for Debian packages, `modules`
//! and `executable` to read modules, and `depmod` to index them. `given` then checks and copies the kernel, and
//! `initramfs` generates an initrd for it.
//!
//! Two files stand apart: `boot_cache` speeds up first boots, and `idle` is a dummy kernel for probing a VMM.

mod arguments;
pub(crate) mod boot_cache;
mod depmod;
mod disk;
mod entry;
mod executable;
mod ext4;
mod filesystem;
mod find;
pub(crate) mod given;
mod grub;
mod header;
mod idle;
pub(crate) mod initramfs;
mod initrd;
pub(crate) mod modules;
mod package;
mod packed;
mod partition;
pub(crate) mod stage;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

pub(crate) use self::arguments::command_line;
pub(crate) use self::idle::idle;
use super::firmware;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::work;
use crate::disk::image::CachedImage;
use crate::disk::qcow2::DiskChain;
use crate::model::hardware::Firmware;
use crate::model::plan::{Boot, BootPlan};
use crate::model::spec::Arch;
use crate::store::moved;
use crate::store::paths::{MemberPaths, Paths};
use crate::store::whole::{create_staging_dir, make_private_dir, write_atomic, write_json};
use crate::store::{lock, optional};
use crate::sys::nofollow;
use disk::ReadBudget;
use find::FoundBoot;
use partition::Partition;

const RECORD_VERSION: u32 = 2;
// The files in a cache directory.
const RECORD_FILE: &str = "boot.json";
const KERNEL_FILE: &str = "vmlinuz";
const INITRD_FILE: &str = "initrd";
/// The maximum size of a kernel, compressed or not. The whole kernel is held in memory.
const KERNEL_BYTES_MAX: u64 = 128 << 20;
/// The maximum size of an initrd in the image. Only one that is small enough to be decompressed is held in memory.
const INITRD_BYTES_MAX: u64 = 512 << 20;

/// How the guests of an image are booted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BootSource {
    /// The VMM starts the image's kernel directly.
    Kernel(BootFiles),
    /// Firmware starts the image's own boot loader. `why` says why no kernel could be extracted.
    Loader { why: String },
    /// The image has no disk.
    Nothing,
}

/// The extracted files for a direct boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BootFiles {
    pub kernel: PathBuf,
    pub initrd: Option<PathBuf>,
    /// The root device and the image's own arguments, without any console.
    pub cmdline: String,
}

impl BootFiles {
    fn in_dir(dir: &Path, has_initrd: bool, cmdline: String) -> Self {
        let initrd = has_initrd.then(|| dir.join(INITRD_FILE));
        Self { kernel: dir.join(KERNEL_FILE), initrd, cmdline }
    }
}

/// Describes the content of a cache directory.
#[derive(Serialize, Deserialize)]
struct KernelRecord {
    version: u32,
    /// The [stamp](FoundBoot::stamp) of the files on the disk that they were extracted from.
    stamp: String,
    has_initrd: bool,
    /// This leaves out what [`command_line`] adds, which may differ in another version of fleetbox.
    cmdline: String,
    /// If set, the image needs its own boot loader for this reason, and the directory contains no kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loader: Option<String>,
    /// For detecting files that were truncated later.
    #[serde(default)]
    file_sizes: BTreeMap<String, u64>,
}

impl KernelRecord {
    fn for_loader(reason: &str) -> Self {
        Self {
            version: RECORD_VERSION,
            stamp: String::new(),
            has_initrd: false,
            cmdline: String::new(),
            loader: Some(reason.to_owned()),
            file_sizes: BTreeMap::new(),
        }
    }
}

/// Returns how `image` is booted. The first call extracts its kernel, and caches the result under the image's digest.
pub(crate) async fn extract(
    paths: &Paths,
    image: &CachedImage,
    progress: &ProgressSink,
) -> Result<BootSource> {
    if image.is_without_disk() {
        return Ok(BootSource::Nothing);
    }
    let dir = paths.kernels().join(&image.digest);
    if let Some(source) = cached_source(&dir) {
        return Ok(source);
    }

    make_private_dir(&paths.kernels())?;
    let lock_path = paths.kernels().join(format!("{}.lock", image.digest));
    let held = lock::lock(&lock_path, || {
        progress.note(format!(
            "waiting for another process to extract the kernel from {}",
            image.reference
        ));
    })
    .await?;
    // The previous owner of the lock may have done the work.
    if let Some(source) = cached_source(&dir) {
        return Ok(source);
    }

    progress.begin(Stage::Prepare);
    let paths = paths.clone();
    let image = image.clone();
    work::run("extract a kernel", move |_| {
        // The worker owns the lock, so it stays held until the work ends, even if this future is dropped.
        let _held = held;
        extract_from_image(&paths, &dir, &image)
    })
    .await
}

/// The path of the kernel that [`extract`] has cached for the image with this digest.
pub(crate) fn extracted(paths: &Paths, digest: &str) -> PathBuf {
    paths.kernels().join(digest).join(KERNEL_FILE)
}

/// Reads the record of a cache directory. Returns `None` if it is outdated, or if a file is missing or truncated.
fn read_record(dir: &Path) -> Option<KernelRecord> {
    let record: KernelRecord = optional::read_json(&dir.join(RECORD_FILE))?;
    if record.version != RECORD_VERSION {
        return None;
    }
    if record.loader.is_none() {
        let lacks_initrd = record.has_initrd && !dir.join(INITRD_FILE).is_file();
        if lacks_initrd || !dir.join(KERNEL_FILE).is_file() {
            return None;
        }
    }
    if moved::truncated_file(dir, &record.file_sizes).is_some() {
        return None;
    }
    Some(record)
}

fn cached_source(dir: &Path) -> Option<BootSource> {
    let record = read_record(dir)?;
    Some(match record.loader {
        Some(why) => BootSource::Loader { why },
        None => BootSource::Kernel(BootFiles::in_dir(dir, record.has_initrd, record.cmdline)),
    })
}

/// Fills the cache directory `dir` with the image's kernel, or with a record that it needs its own boot loader.
fn extract_from_image(paths: &Paths, dir: &Path, image: &CachedImage) -> Result<BootSource> {
    let disk = DiskChain::open(paths.root(), &image.path, &image.layers)?;
    let disk_name = format!("the image {}", image.reference);
    let budget = ReadBudget::new();
    let partitions = find::read_partitions(&disk, &disk_name)?;

    let outcome = find::find_boot(&disk, &budget, &partitions, &disk_name).and_then(|found| {
        if let Some(obstacle) = &found.login_obstacle {
            return Err(cannot_log_in(&disk_name, obstacle));
        }
        extract_files(&found, &disk_name, image.arch, dir)
    });
    if let Err(error) = outcome {
        if !may_boot_with_loader(&error, &partitions) {
            return Err(error);
        }
        // Cache this outcome too, so that later starts go straight to the boot loader without another search.
        write_cache_dir(dir, |_| Ok(KernelRecord::for_loader(error.message())))?;
    }

    cached_source(dir).ok_or_else(|| {
        Error::new(ErrorKind::Internal, format!("the kernel in {} is incomplete", dir.display()))
    })
}

/// Whether the disk's own boot loader might succeed after `error`. That takes an EFI system partition, and an error
/// which only means that fleetbox could not read a kernel, for example from XFS.
fn may_boot_with_loader(error: &Error, partitions: &[Partition]) -> bool {
    matches!(error.kind(), ErrorKind::ImageWithoutKernel | ErrorKind::ImageUnreadable)
        && partitions.iter().any(|partition| partition.is_efi)
}

/// Refuses an image that has no boot loader for `firmware`.
pub(crate) fn check_loader(paths: &Paths, image: &CachedImage, firmware: Firmware) -> Result<()> {
    /// A BIOS runs the code at the start of the first sector, before the partition table.
    const BOOT_CODE_BYTES: usize = 440;
    let disk = DiskChain::open(paths.root(), &image.path, &image.layers)?;
    let disk_name = format!("the image {}", image.reference);

    let has_loader = if firmware == Firmware::Bios {
        let mut boot_code = [0; BOOT_CODE_BYTES];
        disk.read(&mut boot_code, 0)?;
        boot_code != [0; BOOT_CODE_BYTES]
    } else {
        find::read_partitions(&disk, &disk_name)?.iter().any(|partition| partition.is_efi)
    };
    if has_loader {
        return Ok(());
    }
    Err(Error::refused(
        format!("{disk_name} has no boot loader for the firmware {firmware}"),
        "use a distribution's own cloud image; images created by `fleetbox image build` have no boot loader",
    ))
}

/// Returns what the boot loader on a VM's own disk would start now, or `None` if `plan` already boots that.
///
/// A direct boot bypasses the boot loader, so without this a guest's kernel upgrade or new kernel arguments would have
/// no effect. A new kernel is extracted into the VM's directory. Nothing may write to the disk during this call.
///
/// `plan` holds the settings with which the VMM is about to start. Its kernel is normally the image's, from the cache
/// that all VMs of that image share.
pub(crate) fn for_vm(plan: &BootPlan) -> Result<Option<Boot>> {
    let Boot::Kernel { kernel: planned_kernel, .. } = &plan.boot else { return Ok(None) };
    // The VM has a kernel, initrd or modules from the caller, or boots without systemd and cloud-init. Such a VM stays
    // on its kernel, whatever the guest installs.
    if plan.keeps_kernel {
        return Ok(None);
    }
    let member = MemberPaths::at(plan.disk.parent().unwrap_or(&plan.disk).to_owned());
    let overlays = std::iter::once(&plan.disk).chain(&plan.layers);
    let disk = DiskChain::open(&plan.state_dir, &plan.image, overlays)?;
    // A disk that was never written still has the image's kernel, which is the one in the plan.
    if disk.is_unmodified() {
        return Ok(None);
    }

    let disk_name = format!("the disk of {}", plan.vm);
    let budget = ReadBudget::new();
    let partitions = find::read_partitions(&disk, &disk_name)?;
    let found = match find::find_boot(&disk, &budget, &partitions, &disk_name) {
        Ok(found) => found,
        // No kernel can be read from the disk any more, but the guest's own boot loader may still find one.
        Err(error) if may_boot_with_loader(&error, &partitions) => {
            let kind = plan.backend.capabilities().firmware;
            let files = firmware::find(kind, &plan.program, plan.arch, Firmware::Uefi)
                .map_err(|no_firmware| no_firmware.source(error))?;
            return Ok(Some(Boot::Firmware(firmware::for_vm(files, &member)?)));
        }
        Err(error) => return Err(error),
    };

    // A *stamp* is a fingerprint of the files' inodes, so comparing stamps avoids reading the files. The files are
    // usually the ones in the plan (`planned_dir`), or were extracted for an earlier boot of this VM (`vm_dir`). New
    // ones go into `vm_dir`, because other VMs may boot from `planned_dir`.
    let stamp = found.stamp();
    let is_current = |dir: &Path| read_record(dir).is_some_and(|record| record.stamp == stamp);
    let vm_dir = member.own_kernel();
    let dir = if let Some(planned_dir) = planned_kernel.parent()
        && is_current(planned_dir)
    {
        planned_dir
    } else {
        if !is_current(&vm_dir) {
            extract_files(&found, &disk_name, plan.arch, &vm_dir)?;
        }
        vm_dir.as_path()
    };

    // The arguments always come from the disk, because they can change while the files stay the same.
    let files = BootFiles::in_dir(dir, found.initrd.is_some(), found.cmdline);
    let cmdline =
        command_line(&files.cmdline, &plan.kernel_args, plan.backend, plan.arch, plan.accel);
    let boot = Boot::Kernel { kernel: files.kernel, initrd: files.initrd, cmdline };
    Ok(if boot == plan.boot { None } else { Some(boot) })
}

/// Extracts the kernel and the initrd into the cache directory `dir`.
fn extract_files(found: &FoundBoot<'_>, disk_name: &str, arch: Arch, dir: &Path) -> Result<()> {
    write_cache_dir(dir, |new_dir| {
        write_kernel(found, disk_name, arch, &new_dir.join(KERNEL_FILE))?;
        if let Some(initrd) = &found.initrd {
            write_initrd(found, initrd, &new_dir.join(INITRD_FILE))?;
        }
        Ok(KernelRecord {
            version: RECORD_VERSION,
            stamp: found.stamp(),
            has_initrd: found.initrd.is_some(),
            cmdline: found.cmdline.clone(),
            loader: None,
            file_sizes: moved::file_sizes(new_dir)?,
        })
    })
}

/// Creates or replaces the cache directory `dir`. `fill` writes the files under a temporary directory name, so that
/// nobody sees them before they are complete.
fn write_cache_dir(dir: &Path, fill: impl FnOnce(&Path) -> Result<KernelRecord>) -> Result<()> {
    let parent = dir.parent().unwrap_or(dir);
    let new_dir = create_staging_dir(parent)?;
    let record = fill(new_dir.path())?;
    write_json(&new_dir.path().join(RECORD_FILE), &record)?;

    optional::remove_dir(dir)?;
    nofollow::rename(new_dir.path(), dir).map_err(|e| Error::io("write", parent, e))?;
    new_dir.keep();
    Ok(())
}

/// Hard-links one image's cached files for another image, which the caller knows to have the same kernel.
pub(crate) fn share(paths: &Paths, source_digest: &str, target_digest: &str) -> Result<()> {
    let kernels = paths.kernels();
    let source = kernels.join(source_digest);
    let target = kernels.join(target_digest);
    if cached_source(&target).is_some() || cached_source(&source).is_none() {
        return Ok(());
    }

    let list_failed = |e| Error::io("list", &source, e);
    let write_failed = |e| Error::io("write", &kernels, e);
    let new_dir = create_staging_dir(&kernels)?;
    for entry in std::fs::read_dir(&source).map_err(list_failed)? {
        let entry = entry.map_err(list_failed)?;
        let link = new_dir.path().join(entry.file_name());
        nofollow::hard_link(&entry.path(), &link).map_err(write_failed)?;
    }

    match nofollow::rename(new_dir.path(), &target) {
        Ok(()) => new_dir.keep(),
        // No lock is held, so another process may have created the directory. It is as good as ours.
        Err(_) if target.exists() => {}
        Err(e) => return Err(write_failed(e)),
    }
    Ok(())
}

fn write_initrd(found: &FoundBoot<'_>, path_in_image: &str, target: &Path) -> Result<()> {
    let decompressible_bytes_max = initrd::BYTES_MAX as u64;
    if found.volume.length_bytes(path_in_image) <= decompressible_bytes_max {
        let original = found.volume.read(path_in_image, decompressible_bytes_max)?;
        let content = initrd::decompress(&original).unwrap_or(original);
        return write_atomic(target, &content);
    }

    // A larger initrd is streamed to its file unchanged.
    let write_failed = |e| Error::io("write", target, e);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let mut file = nofollow::open_file(target, flags).map_err(write_failed)?;
    found.volume.copy(path_in_image, INITRD_BYTES_MAX, |chunk| {
        file.write_all(chunk).map_err(write_failed)
    })?;
    file.sync_data().map_err(write_failed)
}

fn write_kernel(found: &FoundBoot<'_>, disk_name: &str, arch: Arch, target: &Path) -> Result<()> {
    let original = found.volume.read(&found.kernel, KERNEL_BYTES_MAX)?;
    let kernel = packed::unpack_kernel(original)
        .map_err(|problem| unbootable(disk_name, &format!("has a kernel that {problem}")))?;

    let is_bootable = match arch {
        Arch::X86_64 => header::is_bz_image(&kernel),
        Arch::Aarch64 => header::is_arm64_image(&kernel),
    };
    if !is_bootable {
        let name = found.kernel.escape_debug();
        let problem = format!("contains {name}, which is not a kernel for {arch}");
        return Err(unbootable(disk_name, &problem));
    }
    write_atomic(target, &kernel)
}

fn cannot_log_in(disk_name: &str, obstacle: &str) -> Error {
    Error::new(
        ErrorKind::BootFailed,
        format!("{disk_name} {obstacle}, so fleetbox would be unable to log in"),
    )
    .hint("use a cloud image, or modify this image")
}

/// The error for a disk without a usable kernel. `problem` completes a sentence that starts with the disk's name.
fn unbootable(disk_name: &str, problem: &str) -> Error {
    Error::new(ErrorKind::ImageWithoutKernel, format!("{disk_name} {problem}"))
        .hint("use an image with a kernel in /boot on an ext4 root file system, such as debian-12, or one with an EFI \
            system partition")
}

/// Fuzzes the whole search on a disk image: partitions, file system, boot configuration, kernel and initrd.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz_image(data: &[u8]) {
    const FILE_BYTES_MAX: u64 = 1 << 20;
    let disk = crate::sys::memory_file::sparse_file(data);
    let budget = ReadBudget::new();
    let Ok(partitions) = find::read_partitions(&disk, "fuzz") else { return };
    let Ok(found) = find::find_boot(&disk, &budget, &partitions, "fuzz") else { return };

    assert!(found.cmdline.chars().all(|c| c == ' ' || c.is_ascii_graphic()));
    for path in [Some(found.kernel), found.initrd].into_iter().flatten() {
        if let Ok(bytes) = found.volume.read(&path, FILE_BYTES_MAX) {
            assert!(bytes.len() as u64 <= FILE_BYTES_MAX);
            initrd::decompress(&bytes);
        }
    }
}

/// Fuzzes each parser of archives and configuration files directly.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz_boot_files(data: &[u8]) {
    if let Some(archive) = initrd::decompress(data) {
        assert!(archive.len() <= data.len() + (128 << 20));
    }
    drop(packed::unpack_kernel(data.to_vec()));

    let text = String::from_utf8_lossy(data);
    let grub = grub::GrubMenu::parse(&text, &text).default_entry().cloned();
    for entry in [grub, entry::parse_bls(&text)].into_iter().flatten() {
        let kept = entry::filter_args(&entry.args);
        // A quoted argument may contain spaces.
        assert!(kept.iter().all(|arg| arg.chars().all(|c| c == ' ' || c.is_ascii_graphic())));
    }
    entry::fstab_has_root(&text);
    package::ControlFile::parse(&text);

    let (a, b) = text.split_once('\n').unwrap_or((&text, ""));
    assert_eq!(entry::compare_versions(a, b), entry::compare_versions(b, a).reverse());
}

#[cfg(test)]
mod tests;
