//! Works out what a disk's boot loader would boot: the root partition, the kernel, its initrd and its arguments. The
//! VMM then starts that kernel directly, which is faster than running the boot loader and needs no firmware.
//!
//! The root is the first ext4 partition that looks like an operating system. The kernel is searched for there first,
//! and then on the other partitions, because `/boot` may be a partition of its own. On each one, these sources are
//! tried in order:
//!
//! 1. The default entry of GRUB's menu.
//! 2. The entries of the Boot Loader Specification (BLS), which are files in `loader/entries`.
//! 3. A `vmlinuz` link.
//! 4. The kernel with the highest version in its file name.
//!
//! Nothing here writes to the disk or reads the kernel's content.

use std::path::Path;

use super::disk::{DiskRange, ImageDisk, ReadBudget};
use super::entry::{self, BootEntry};
use super::filesystem::{EXT4, ImageVolume, detect_file_system, unreadable};
use super::grub::GrubMenu;
use super::partition::{self, Partition};
use super::unbootable;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};

/// What a disk boots.
pub(super) struct FoundBoot<'a> {
    /// The file system that contains `kernel` and `initrd`.
    pub volume: ImageVolume<'a>,
    pub kernel: String,
    pub initrd: Option<String>,
    /// The root device, followed by the image's own arguments.
    pub cmdline: String,
    /// Why fleetbox could not log in to this system, as a phrase such as "has no bash". It is not an error here,
    /// because only a new image is refused for it, and not the disk of an existing VM.
    pub login_obstacle: Option<String>,
}

/// The programs that fleetbox needs in order to log in to a guest, each with its possible paths.
const REQUIRED_PROGRAMS: [(&str, &[&str]); 3] = [
    ("cloud-init", &["/usr/bin/cloud-init", "/usr/local/bin/cloud-init"]),
    ("Python 3", &["/usr/bin/python3", "/usr/local/bin/python3", "/usr/libexec/platform-python"]),
    ("bash", &["/bin/bash", "/usr/bin/bash"]),
];

impl FoundBoot<'_> {
    /// A fingerprint that changes when the kernel or the initrd is modified or replaced.
    pub(super) fn stamp(&self) -> String {
        let kernel_stamp = self.volume.stamp(&self.kernel);
        match &self.initrd {
            Some(initrd) => format!("{kernel_stamp}, {}", self.volume.stamp(initrd)),
            None => kernel_stamp,
        }
    }
}

/// `disk_name` is how error messages refer to the disk, here and below.
pub(super) fn read_partitions(disk: &dyn ImageDisk, disk_name: &str) -> Result<Vec<Partition>> {
    partition::read(disk).map_err(|e| unreadable("the partition table", disk_name).source(e))
}

/// Finds the root and the kernel among `partitions`.
///
/// A damaged partition or file is skipped, because the disk may boot without it. If nothing is found, the damage is the
/// likely cause, so it is reported instead of a missing root or kernel.
pub(super) fn find_boot<'a>(
    disk: &'a dyn ImageDisk,
    budget: &'a ReadBudget,
    partitions: &[Partition],
    disk_name: &str,
) -> Result<FoundBoot<'a>> {
    let found = search_partitions(disk, budget, partitions, disk_name);
    // A file that the host failed to read was skipped too. The result may then be wrong, and it would be cached.
    if let Some(cause) = budget.host_failure() {
        return Err(Error::new(ErrorKind::Io, format!("cannot read {disk_name}")).because(cause));
    }
    found
}

fn search_partitions<'a>(
    disk: &'a dyn ImageDisk,
    budget: &'a ReadBudget,
    partitions: &[Partition],
    disk_name: &str,
) -> Result<FoundBoot<'a>> {
    let mut volumes = Vec::new();
    let mut unsupported_file_system = None;
    let mut read_error = None;
    for partition in partitions {
        let range = partition_range(disk, budget, partition);
        match detect_file_system(&range) {
            Some(EXT4) => match ImageVolume::open(range, disk_name) {
                Ok(volume) => volumes.push((volume, partition)),
                Err(error) => read_error = Some(error),
            },
            // This is only remembered for the error, in case no ext4 partition turns out to be the root.
            Some(other) => unsupported_file_system = Some(other),
            None => {}
        }
    }

    let Some(root_index) = volumes.iter().position(|(volume, _)| is_root(volume)) else {
        let read_error =
            read_error.or_else(|| volumes.iter().find_map(|(volume, _)| volume.take_error()));
        return Err(read_error.unwrap_or_else(|| no_root_error(disk_name, unsupported_file_system)));
    };
    let (root, root_partition) = &volumes[root_index];
    // These depend on the root, wherever the kernel is found. Compute them now, as the search consumes `volumes`.
    let root_args = root_args(root, root_partition);
    let login_obstacle = find_login_obstacle(root);

    // Search the root first. If /boot is a separate partition, the root's /boot is empty and the search moves on.
    volumes[..=root_index].rotate_right(1);
    for (volume, _) in volumes {
        if let Some(entry) = choose_entry(&volume) {
            let mut args = vec![root_args];
            args.extend(entry::filter_args(&entry.args));
            let cmdline = args.join(" ");
            check_length(&cmdline, disk_name)?;
            let BootEntry { kernel, initrd, .. } = entry;
            return Ok(FoundBoot { volume, kernel, initrd, cmdline, login_obstacle });
        }
        read_error = read_error.or_else(|| volume.take_error());
    }
    Err(read_error.unwrap_or_else(|| unbootable(disk_name, "has no kernel in /boot")))
}

/// Opens the root file system, and returns it with its device path in the guest. Any error counts as "no root".
pub(super) fn open_root<'a>(
    disk: &'a dyn ImageDisk,
    budget: &'a ReadBudget,
) -> Option<(ImageVolume<'a>, String)> {
    for partition in partition::read(disk).ok()? {
        let range = partition_range(disk, budget, &partition);
        let Ok(volume) = ImageVolume::open(range, "the image") else { continue };
        if is_root(&volume) {
            let device = match partition.number {
                0 => "/dev/vda".to_owned(),
                number => format!("/dev/vda{number}"),
            };
            return Some((volume, device));
        }
    }
    None
}

fn partition_range<'a>(
    disk: &'a dyn ImageDisk,
    budget: &'a ReadBudget,
    partition: &Partition,
) -> DiskRange<'a> {
    let Partition { offset_bytes, length_bytes, .. } = *partition;
    DiskRange { disk, offset_bytes, length_bytes, budget }
}

fn is_root(volume: &ImageVolume<'_>) -> bool {
    ["/etc/fstab", "/etc/os-release", "/sbin/init", "/usr/lib/os-release"]
        .iter()
        .any(|path| volume.exists(path))
}

fn no_root_error(disk_name: &str, unsupported_file_system: Option<&str>) -> Error {
    match unsupported_file_system {
        Some(name) => {
            let problem =
                format!("has its root on {name}, from which fleetbox cannot read a kernel");
            unbootable(disk_name, &problem)
        }
        None => unbootable(disk_name, "has no ext4 partition that contains an operating system"),
    }
}

/// Refuses a command line that would get truncated. The kernel accepts 2048 bytes (`COMMAND_LINE_SIZE`), and some of
/// them must be left for the arguments that fleetbox adds.
fn check_length(cmdline: &str, disk_name: &str) -> Result<()> {
    const BYTES_MAX: usize = 1536;
    let bytes = cmdline.len();
    if bytes > BYTES_MAX {
        let problem =
            format!("has {bytes} bytes of kernel arguments, but the maximum is {BYTES_MAX}");
        return Err(unbootable(disk_name, &problem));
    }
    Ok(())
}

/// Looks for a reason why fleetbox could not log in, so that such an image is refused before it boots.
fn find_login_obstacle(root: &ImageVolume<'_>) -> Option<String> {
    // `cloud-init=enabled` on the command line overrides this file in older versions of cloud-init. In newer ones, the
    // systemd units check for the file themselves, and nothing overrides that.
    let unit = "/usr/lib/systemd/system/cloud-init-local.service";
    if root.exists("/etc/cloud/cloud-init.disabled")
        && root.read_text(unit).is_some_and(|text| text.contains("cloud-init.disabled"))
    {
        return Some("disables cloud-init with /etc/cloud/cloud-init.disabled".to_owned());
    }

    let has_any = |paths: &[&str]| paths.iter().any(|path| root.exists(path));
    let (missing, _) = REQUIRED_PROGRAMS.into_iter().find(|(_, paths)| !has_any(paths))?;
    // If even `ls` or `env` is missing, the programs are somewhere else, such as on a separate /usr partition.
    let has_basic_programs = has_any(&["/usr/bin/ls", "/bin/ls"]) && root.exists("/usr/bin/env");
    if !has_basic_programs {
        return None;
    }
    Some(format!("has no {missing}"))
}

/// The kernel arguments that select the root file system.
fn root_args(root: &ImageVolume<'_>, partition: &Partition) -> String {
    // The kernel can resolve a partition's UUID without an initrd, and it identifies the partition that was really
    // found. The name in fstab, in contrast, may be a label that two disks share.
    let device = match &partition.uuid {
        Some(uuid) => format!("PARTUUID={uuid}"),
        None => format!("UUID={}", root.uuid()),
    };
    // systemd only checks a read-only root and remounts it writable if fstab lists it.
    let fstab = root.read_text("/etc/fstab").unwrap_or_default();
    let mode = if entry::fstab_has_root(&fstab) { "ro" } else { "rw" };
    format!("root={device} {mode}")
}

/// Chooses what to boot from this file system. The returned paths exist on it.
fn choose_entry(volume: &ImageVolume<'_>) -> Option<BootEntry> {
    let menus = grub_menus(volume);
    grub_entry(volume, &menus)
        .or_else(|| bls_entry(volume, &menus))
        .or_else(|| linked_kernel(volume))
        .or_else(|| newest_kernel(volume))
}

fn grub_menus(volume: &ImageVolume<'_>) -> Vec<GrubMenu> {
    let mut menus = Vec::new();
    // Debian calls the directory `grub`, and others `grub2`. On a separate /boot partition it is at the top.
    for dir in ["/boot/grub", "/boot/grub2", "/grub", "/grub2"] {
        let Some(config) = volume.read_text(&format!("{dir}/grub.cfg")) else { continue };
        let grubenv = volume.read_text(&format!("{dir}/grubenv")).unwrap_or_default();
        menus.push(GrubMenu::parse(&config, &grubenv));
    }
    menus
}

/// The default entry of the first menu whose files exist.
fn grub_entry(volume: &ImageVolume<'_>, menus: &[GrubMenu]) -> Option<BootEntry> {
    let mut defaults = menus.iter().filter_map(GrubMenu::default_entry);
    defaults.find_map(|entry| locate_files(volume, entry.clone()))
}

/// The BLS entry that GRUB's `default` names, or else the one with the highest version whose files exist.
fn bls_entry(volume: &ImageVolume<'_>, menus: &[GrubMenu]) -> Option<BootEntry> {
    let is_default = |name: &str| {
        menus.iter().any(|menu| name.strip_suffix(".conf") == Some(menu.default.as_str()))
    };
    for dir in ["/boot/loader/entries", "/loader/entries"] {
        let mut names = volume.list_dir(dir);
        names.retain(|name| Path::new(name).extension().is_some_and(|suffix| suffix == "conf"));
        // The second sort is stable, so it moves the default to the front and leaves the others newest first.
        names.order_by(|a, b| entry::compare_versions(b, a));
        names.order_by_key(|name| !is_default(name));

        for name in names {
            if let Some(text) = volume.read_text(&format!("{dir}/{name}"))
                && let Some(entry) = entry::parse_bls(&text)
                && let Some(located) = locate_files(volume, entry)
            {
                return Some(located);
            }
        }
    }
    None
}

/// Replaces an entry's paths with the paths of its files on this volume. Returns `None` if a file is missing.
fn locate_files(volume: &ImageVolume<'_>, entry: BootEntry) -> Option<BootEntry> {
    let kernel = locate_file(volume, &entry.kernel)?;
    let initrd = match &entry.initrd {
        Some(initrd) => Some(locate_file(volume, initrd)?),
        None => None,
    };
    Some(BootEntry { kernel, initrd, args: entry.args })
}

/// A boot loader's path may be relative to the root or to `/boot`, depending on the partitions, so this tries both.
fn locate_file(volume: &ImageVolume<'_>, path: &str) -> Option<String> {
    let absolute = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    let below_boot = format!("/boot{absolute}");
    [absolute, below_boot].into_iter().find(|path| volume.is_file(path))
}

/// The kernel that a `vmlinuz` link points to.
fn linked_kernel(volume: &ImageVolume<'_>) -> Option<BootEntry> {
    for link in ["/vmlinuz", "/boot/vmlinuz"] {
        if let Some(kernel) = volume.resolve(link)
            && volume.is_file(&kernel)
        {
            return Some(with_initrd(volume, kernel));
        }
    }
    None
}

/// The kernel with the highest version in `/boot`, or else at the top of the volume.
fn newest_kernel(volume: &ImageVolume<'_>) -> Option<BootEntry> {
    for dir in ["/boot/", "/"] {
        let mut names = volume.list_dir(dir);
        names.retain(|name| is_kernel_name(name));
        names.order_by(|a, b| entry::compare_versions(b, a));
        for name in names {
            let kernel = format!("{dir}{name}");
            if volume.is_file(&kernel) {
                return Some(with_initrd(volume, kernel));
            }
        }
    }
    None
}

fn is_kernel_name(name: &str) -> bool {
    let has_prefix =
        ["vmlinuz-", "vmlinux-", "Image-"].iter().any(|prefix| name.starts_with(prefix));
    has_prefix && !name.contains("rescue")
}

/// Makes an entry from a kernel and the initrd with the same version, under any of the distributions' naming schemes.
fn with_initrd(volume: &ImageVolume<'_>, kernel: String) -> BootEntry {
    let (dir, name) = kernel.rsplit_once('/').unwrap_or(("", &kernel));
    let version = name.split_once('-').map_or("", |(_, version)| version);
    let candidates = [
        format!("{dir}/initrd.img-{version}"),
        format!("{dir}/initramfs-{version}.img"),
        format!("{dir}/initrd-{version}"),
        format!("{dir}/initrd.img"),
    ];
    let initrd = candidates.into_iter().find(|path| volume.is_file(path));
    BootEntry { kernel, initrd, args: Vec::new() }
}
