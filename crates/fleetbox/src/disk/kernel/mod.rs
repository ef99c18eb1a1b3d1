//! Owns a guest's kernel, initrd and command line. They are extracted from the image once, and kept under the image's
//! digest. If that is impossible, the image is left to its own boot loader. This file must not decide on consoles or
//! devices, which belong to the backend.

mod arguments;
pub(crate) mod boot_cache;
mod depmod;
mod disk;
mod entry;
mod ext4;
mod filesystem;
mod find;
pub(crate) mod given;
mod grub;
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
use crate::store::whole::{half_made_dir, make_private_dir, write_atomic, write_json};
use crate::store::{lock, optional};
use crate::sys::nofollow;
use disk::ReadBudget;
use find::FoundBoot;
use partition::Partition;

const RECORD_VERSION: u32 = 2;
/// The files of a directory with a kernel.
const RECORD_FILE: &str = "boot.json";
const KERNEL_FILE: &str = "vmlinuz";
const INITRD_FILE: &str = "initrd";
/// The maximum size of a kernel, packed or unpacked, in bytes. A kernel is held in memory as a whole.
const KERNEL_BYTES_MAX: u64 = 128 << 20;
/// The maximum size of an initrd in the image, in bytes. Only an initrd that can be unpacked is held in memory.
const INITRD_BYTES_MAX: u64 = 512 << 20;

/// How a guest of an image is booted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BootSource {
    /// The VMM starts the image's kernel directly.
    Kernel(BootFiles),
    /// A firmware starts the image's own boot loader, because no kernel can be read here.
    Loader { why: String },
    /// The image has no disk.
    Nothing,
}

/// The files of the image that a direct boot needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BootFiles {
    pub kernel: PathBuf,
    pub initrd: Option<PathBuf>,
    /// The root device, and the image's own arguments without consoles.
    pub cmdline: String,
}

#[derive(Serialize, Deserialize)]
struct KernelRecord {
    version: u32,
    /// The [stamp](FoundBoot::stamp) of the files.
    stamp: String,
    has_initrd: bool,
    /// The arguments without those of [`command_line`], which may differ in another version of fleetbox.
    cmdline: String,
    /// The reason why no kernel was extracted. There are no files then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loader: Option<String>,
    #[serde(default)]
    file_sizes: BTreeMap<String, u64>,
}

/// How `image` is booted. The result comes from the cache, or the kernel is extracted now.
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
    if let Some(source) = cached_source(&dir) {
        return Ok(source);
    }
    progress.begin(Stage::Prepare);
    let (paths, image) = (paths.clone(), image.clone());
    work::run("extract a kernel", move |_| {
        let _held = held;
        extract_from_image(&paths, &dir, &image)
    })
    .await
}

/// The kernel that [`extract`] has taken out of the image with that digest.
pub(crate) fn extracted(paths: &Paths, digest: &str) -> PathBuf {
    paths.kernels().join(digest).join(KERNEL_FILE)
}

/// The record of a directory whose files are complete.
fn read_record(dir: &Path) -> Option<KernelRecord> {
    let record: KernelRecord = optional::read_json(&dir.join(RECORD_FILE))?;
    let is_whole = record.loader.is_some()
        || dir.join(KERNEL_FILE).is_file()
            && (!record.has_initrd || dir.join(INITRD_FILE).is_file());
    let is_whole = is_whole && moved::truncated_file(dir, &record.file_sizes).is_none();
    (record.version == RECORD_VERSION && is_whole).then_some(record)
}

fn cached_source(dir: &Path) -> Option<BootSource> {
    let record = read_record(dir)?;
    Some(match record.loader {
        Some(why) => BootSource::Loader { why },
        None => BootSource::Kernel(BootFiles::in_dir(dir, record.has_initrd, record.cmdline)),
    })
}

fn extract_from_image(paths: &Paths, dir: &Path, image: &CachedImage) -> Result<BootSource> {
    let disk = DiskChain::open(paths.root(), &image.path, &image.layers)?;
    let (name, budget) = (format!("the image {}", image.reference), ReadBudget::new());
    let partitions = find::read_partitions(&disk, &name)?;
    let taken = find::find_boot(&disk, &budget, &partitions, &name).and_then(|found| {
        match found.login_obstacle {
            Some(login_obstacle) => Err(cannot_log_in(&name, &login_obstacle)),
            None => extract_files(&found, &name, image.arch, dir),
        }
    });
    match taken {
        // The image's own boot loader may be able to boot it.
        Err(e) if may_boot_with_loader(&e, &partitions) => write_cache_dir(dir, |_| {
            let loader = Some(e.message().to_owned());
            let (stamp, cmdline) = (String::new(), String::new());
            let version = RECORD_VERSION;
            Ok(KernelRecord {
                version,
                stamp,
                has_initrd: false,
                cmdline,
                loader,
                file_sizes: BTreeMap::new(),
            })
        })?,
        taken => taken?,
    }
    cached_source(dir).ok_or_else(|| {
        Error::new(ErrorKind::Internal, format!("the kernel in {} is incomplete", dir.display()))
    })
}

/// Whether a disk from which no kernel can be read may have a boot loader of its own.
fn may_boot_with_loader(error: &Error, partitions: &[Partition]) -> bool {
    matches!(error.kind(), ErrorKind::ImageWithoutKernel | ErrorKind::ImageUnreadable)
        && partitions.iter().any(|partition| partition.is_efi)
}

/// Refuses an image that has no boot loader for that firmware.
pub(crate) fn check_loader(paths: &Paths, image: &CachedImage, firmware: Firmware) -> Result<()> {
    let disk = DiskChain::open(paths.root(), &image.path, &image.layers)?;
    let name = format!("the image {}", image.reference);
    let has_loader = if firmware == Firmware::Bios {
        // A BIOS runs the code before the partition table.
        let mut code = [0; 440];
        disk.read(&mut code, 0)?;
        code != [0; 440]
    } else {
        find::read_partitions(&disk, &name)?.iter().any(|partition| partition.is_efi)
    };
    if has_loader {
        return Ok(());
    }
    Err(Error::refused(
        format!("{name} has no boot loader for the firmware {firmware}"),
        "use a distribution's own cloud image; images created by `fleetbox image build` have no boot loader",
    ))
}

/// What the boot loader on the VM's own disk would start now: a guest may have installed another kernel, or changed
/// its arguments. `None` if that is what the plan boots. Files that the plan does not have are taken out of the disk, and
/// kept beside it.
///
/// Nothing may write to the disk meanwhile.
pub(crate) fn of_machine(plan: &BootPlan) -> Result<Option<Boot>> {
    let Boot::Kernel { kernel, initrd, cmdline } = &plan.boot else { return Ok(None) };
    if plan.keeps_kernel {
        return Ok(None);
    }
    let member = MemberPaths::at(plan.disk.parent().unwrap_or(&plan.disk).to_owned());
    let overlays = std::iter::once(&plan.disk).chain(&plan.layers);
    let disk = DiskChain::open(&plan.state_dir, &plan.image, overlays)?;
    if disk.is_unmodified() {
        return Ok(None);
    }
    let (name, budget) = (format!("the disk of {}", plan.vm), ReadBudget::new());
    let partitions = find::read_partitions(&disk, &name)?;
    let found = match find::find_boot(&disk, &budget, &partitions, &name) {
        Err(e) if may_boot_with_loader(&e, &partitions) => {
            let kind = plan.backend.capabilities().firmware;
            let files = firmware::find(kind, &plan.program, plan.arch, Firmware::Uefi)
                .map_err(|lacking| lacking.source(e))?;
            return Ok(Some(Boot::Firmware(firmware::of_machine(files, &member)?)));
        }
        found => found?,
    };
    let (stamp, own) = (found.stamp(), member.own_kernel());
    let has_it = |dir: &&Path| read_record(dir).is_some_and(|record| record.stamp == stamp);
    let mut places = kernel.parent().into_iter().chain([own.as_path()]);
    let dir = if let Some(dir) = places.find(has_it) {
        dir
    } else {
        extract_files(&found, &name, plan.arch, &own)?;
        &own
    };
    let files = BootFiles::in_dir(dir, found.initrd.is_some(), found.cmdline);
    let new = command_line(&files.cmdline, &plan.kernel_args, plan.backend, plan.arch, plan.accel);
    let is_same = (&files.kernel, &files.initrd, &new) == (kernel, initrd, cmdline);
    let BootFiles { kernel, initrd, .. } = files;
    Ok((!is_same).then_some(Boot::Kernel { kernel, initrd, cmdline: new }))
}

impl BootFiles {
    fn in_dir(dir: &Path, has_initrd: bool, cmdline: String) -> Self {
        Self {
            kernel: dir.join(KERNEL_FILE),
            initrd: has_initrd.then(|| dir.join(INITRD_FILE)),
            cmdline,
        }
    }
}

/// Takes the kernel and the initrd out of the disk into `dir`.
fn extract_files(found: &FoundBoot<'_>, disk: &str, arch: Arch, dir: &Path) -> Result<()> {
    write_cache_dir(dir, |new| {
        write_kernel(found, disk, arch, &new.join(KERNEL_FILE))?;
        if let Some(initrd) = &found.initrd {
            write_initrd(found, initrd, &new.join(INITRD_FILE))?;
        }
        Ok(KernelRecord {
            version: RECORD_VERSION,
            stamp: found.stamp(),
            has_initrd: found.initrd.is_some(),
            cmdline: found.cmdline.clone(),
            loader: None,
            file_sizes: moved::file_sizes(new)?,
        })
    })
}

/// Makes the directory under a temporary name, and renames it when `fill` has made it complete.
fn write_cache_dir(dir: &Path, fill: impl FnOnce(&Path) -> Result<KernelRecord>) -> Result<()> {
    let parent = dir.parent().unwrap_or(dir);
    let new = half_made_dir(parent)?;
    let record = fill(new.path())?;
    write_json(&new.path().join(RECORD_FILE), &record)?;
    optional::remove_dir(dir)?;
    nofollow::rename(new.path(), dir).map_err(|e| Error::io("write", parent, e))?;
    new.keep();
    Ok(())
}

/// Links the kernel files of the image with the digest `of` for the image with the digest `to`: both have the same
/// kernel.
pub(crate) fn share(paths: &Paths, of: &str, to: &str) -> Result<()> {
    let (kernels, target) = (paths.kernels(), paths.kernels().join(to));
    let from = kernels.join(of);
    if cached_source(&target).is_some() || cached_source(&from).is_none() {
        return Ok(());
    }
    let io = |e| Error::io("write", &kernels, e);
    let new = half_made_dir(&kernels)?;
    for entry in std::fs::read_dir(&from).map_err(|e| Error::io("list", &from, e))? {
        let entry = entry.map_err(|e| Error::io("list", &from, e))?;
        nofollow::hard_link(&entry.path(), &new.path().join(entry.file_name())).map_err(io)?;
    }
    match nofollow::rename(new.path(), &target) {
        Err(e) if !target.exists() => return Err(io(e)),
        // The existing directory is as good.
        Err(_) => return Ok(()),
        Ok(()) => {}
    }
    new.keep();
    Ok(())
}

fn write_initrd(found: &FoundBoot<'_>, initrd: &str, path: &Path) -> Result<()> {
    if found.volume.length_bytes(initrd) > initrd::BYTES_MAX as u64 {
        let io = |e| Error::io("write", path, e);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = nofollow::open_file(path, flags).map_err(io)?;
        found.volume.copy(initrd, INITRD_BYTES_MAX, |piece| file.write_all(piece).map_err(io))?;
        return file.sync_data().map_err(io);
    }
    let packed = found.volume.read(initrd, initrd::BYTES_MAX as u64)?;
    let content = initrd::decompress(&packed).unwrap_or(packed);
    write_atomic(path, &content)
}

fn write_kernel(found: &FoundBoot<'_>, disk: &str, arch: Arch, path: &Path) -> Result<()> {
    let kernel = packed::unpack_kernel(found.volume.read(&found.kernel, KERNEL_BYTES_MAX)?)
        .map_err(|why| unbootable(disk, &format!("has a kernel that {why}")))?;
    // The offsets are from the kernel's Documentation: arch/x86/boot.rst and arch/arm64/booting.rst.
    let is_bootable = match arch {
        Arch::X86_64 => kernel.get(0x202..0x206) == Some(b"HdrS"),
        Arch::Aarch64 => kernel.get(56..60) == Some(b"ARM\x64"),
    };
    if !is_bootable {
        return Err(unbootable(
            disk,
            &format!("contains {}, which is not a kernel for {arch}", found.kernel.escape_debug()),
        ));
    }
    write_atomic(path, &kernel)
}

/// The error of an image whose guests nobody could log in to.
fn cannot_log_in(disk: &str, login_obstacle: &str) -> Error {
    Error::new(
        ErrorKind::BootFailed,
        format!("{disk} {login_obstacle}, so fleetbox would be unable to log in"),
    )
    .hint("use a cloud image, or modify this image")
}

fn unbootable(disk: &str, what: &str) -> Error {
    Error::new(ErrorKind::ImageWithoutKernel, format!("{disk} {what}"))
        .hint("use an image with a kernel in /boot on an ext4 root file system, such as debian-12, or one with an EFI \
            system partition")
}

/// Reads an image: its partitions, file system, boot loader's text, kernel and initrd.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz_image(data: &[u8]) {
    const FILE_BYTES_MAX: u64 = 1 << 20;
    let (disk, budget) = (crate::sys::memory_file::sparse_file(data), ReadBudget::new());
    if let Ok(partitions) = find::read_partitions(&disk, "fuzz")
        && let Ok(found) = find::find_boot(&disk, &budget, &partitions, "fuzz")
    {
        assert!(found.cmdline.chars().all(|c| c == ' ' || c.is_ascii_graphic()));
        for path in [Some(found.kernel), found.initrd].into_iter().flatten() {
            if let Ok(bytes) = found.volume.read(&path, FILE_BYTES_MAX) {
                assert!(bytes.len() as u64 <= FILE_BYTES_MAX);
                initrd::decompress(&bytes);
            }
        }
    }
}

/// Reads the texts and archives of an image.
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
        // An argument with a space is in quotes.
        assert!(kept.iter().all(|arg| arg.chars().all(|c| c == ' ' || c.is_ascii_graphic())));
    }
    entry::fstab_has_root(&text);
    package::ControlFile::parse(&text);
    let (a, b) = text.split_once('\n').unwrap_or((&text, ""));
    assert_eq!(entry::compare_versions(a, b), entry::compare_versions(b, a).reverse());
}

#[cfg(test)]
mod tests;
