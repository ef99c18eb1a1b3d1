//! Owns finding the root, the kernel, its initrd and its arguments in an image.
//! It must not write anything.

use std::path::Path;

use super::disk::{DiskRange, ImageDisk, ReadBudget};
use super::entry::{self, BootEntry};
use super::filesystem::{EXT4, ImageVolume, detect_file_system, unreadable};
use super::grub::GrubMenu;
use super::partition::{self, Partition};
use super::unbootable;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};

/// The boot files that were found. Their paths are on the file system `boot`.
pub(super) struct FoundBoot<'a> {
    pub volume: ImageVolume<'a>,
    pub kernel: String,
    pub initrd: Option<String>,
    /// The root device and the image's own arguments.
    pub cmdline: String,
    /// The first thing that the system lacks and that fleetbox needs in it, as "has no …".
    pub login_obstacle: Option<String>,
}

/// The programs without which nobody could log in to a guest, and the places of each.
const REQUIRED_PROGRAMS: [(&str, &[&str]); 3] = [
    ("cloud-init", &["/usr/bin/cloud-init", "/usr/local/bin/cloud-init"]),
    ("Python 3", &["/usr/bin/python3", "/usr/local/bin/python3", "/usr/libexec/platform-python"]),
    ("bash", &["/bin/bash", "/usr/bin/bash"]),
];

impl FoundBoot<'_> {
    /// A text that differs if the kernel or the initrd was changed or replaced.
    pub(super) fn stamp(&self) -> String {
        let files = [Some(&self.kernel), self.initrd.as_ref()].into_iter().flatten();
        files.map(|path| self.volume.stamp(path)).collect::<Vec<_>>().join(", ")
    }
}

pub(super) fn read_partitions(disk: &dyn ImageDisk, image: &str) -> Result<Vec<Partition>> {
    partition::read(disk).map_err(|e| unreadable("the partition table", image).source(e))
}

pub(super) fn find_boot<'a>(
    disk: &'a dyn ImageDisk,
    budget: &'a ReadBudget,
    partitions: &[Partition],
    image: &str,
) -> Result<FoundBoot<'a>> {
    let (mut systems, mut foreign, mut damage) = (Vec::new(), None, None);
    for partition in partitions {
        let Partition { offset_bytes, length_bytes, .. } = *partition;
        let range = DiskRange { disk, offset_bytes, length_bytes, budget };
        match detect_file_system(&range) {
            Some(EXT4) => match ImageVolume::open(range, image) {
                Ok(file_system) => systems.push((file_system, partition)),
                Err(error) => damage = Some(error),
            },
            other => foreign = other.or(foreign),
        }
    }
    let Some(root) = systems.iter().position(|(file_system, _)| is_root(file_system)) else {
        let damage = damage.or_else(|| systems.iter().find_map(|(system, _)| system.take_error()));
        return Err(damage.unwrap_or_else(|| no_root_error(image, foreign)));
    };
    // The root comes first. Its /boot is empty if /boot is a partition of its own.
    systems[..=root].rotate_right(1);
    let root_args = root_args(&systems[0].0, systems[0].1);
    let login_obstacle = find_login_obstacle(&systems[0].0);
    for (file_system, _) in systems {
        if let Some(entry) = choose_entry(&file_system) {
            let mut args = vec![root_args];
            args.extend(entry::filter_args(&entry.args));
            return Ok(FoundBoot {
                cmdline: check_length(args.join(" "), image)?,
                volume: file_system,
                kernel: entry.kernel,
                initrd: entry.initrd,
                login_obstacle,
            });
        }
        damage = damage.or_else(|| file_system.take_error());
    }
    Err(damage.unwrap_or_else(|| unbootable(image, "has no kernel in /boot")))
}

fn no_root_error(image: &str, foreign: Option<&str>) -> Error {
    match foreign {
        Some(name) => {
            let what = format!("has its root on {name}, from which fleetbox cannot read a kernel");
            unbootable(image, &what)
        }
        None => unbootable(image, "has no ext4 partition that contains an operating system"),
    }
}

/// A kernel accepts 2048 bytes (`COMMAND_LINE_SIZE`) and cuts off the rest. The backend needs some of them.
fn check_length(cmdline: String, image: &str) -> Result<String> {
    const BYTES_MAX: usize = 1536;
    if cmdline.len() > BYTES_MAX {
        return Err(unbootable(
            image,
            &format!(
                "has {} bytes of kernel arguments, but the maximum is {BYTES_MAX}",
                cmdline.len()
            ),
        ));
    }
    Ok(cmdline)
}

/// A root without the usual programs has them elsewhere, for example on another partition, and is not judged.
fn find_login_obstacle(root: &ImageVolume<'_>) -> Option<String> {
    // In newer versions the units themselves look for this file, and no kernel argument overrides it.
    let unit = "/usr/lib/systemd/system/cloud-init-local.service";
    if root.exists("/etc/cloud/cloud-init.disabled")
        && root.read_text(unit).is_some_and(|text| text.contains("cloud-init.disabled"))
    {
        return Some("disables cloud-init with /etc/cloud/cloud-init.disabled".to_owned());
    }
    let has_any = |places: &[&str]| places.iter().any(|path| root.exists(path));
    let missing =
        REQUIRED_PROGRAMS.iter().find(|(_, places)| !has_any(places)).map(|(name, _)| *name);
    let missing =
        missing.filter(|_| has_any(&["/usr/bin/ls", "/bin/ls"]) && has_any(&["/usr/bin/env"]));
    missing.map(|name| format!("has no {name}"))
}

fn is_root(file_system: &ImageVolume<'_>) -> bool {
    ["/etc/fstab", "/etc/os-release", "/sbin/init", "/usr/lib/os-release"]
        .iter()
        .any(|path| file_system.exists(path))
}

/// The kernel arguments for the root. The partition's UUID is best: it needs no help from an initrd, and names the
/// partition that was really found. The name in fstab may be a label that two disks share.
fn root_args(root: &ImageVolume<'_>, partition: &Partition) -> String {
    let device = match &partition.uuid {
        Some(uuid) => format!("PARTUUID={uuid}"),
        None => format!("UUID={}", root.uuid()),
    };
    // The root is read-only at first if systemd checks and remounts it, which needs an fstab entry.
    let fstab = root.read_text("/etc/fstab").unwrap_or_default();
    let mode = if entry::fstab_has_root(&fstab) { "ro" } else { "rw" };
    format!("root={device} {mode}")
}

/// How this file system is booted, by its configuration or else by its file names. The returned paths exist on it.
fn choose_entry(file_system: &ImageVolume<'_>) -> Option<BootEntry> {
    let menus = grub_menus(file_system);
    let mut chosen = menus.iter().filter_map(GrubMenu::default_entry);
    chosen
        .find_map(|entry| locate_files(file_system, entry.clone()))
        .or_else(|| bls_entry(file_system, &menus))
        .or_else(|| linked_kernel(file_system))
        .or_else(|| newest_kernel(file_system))
}

/// GRUB's menus, in the places of Debian's and of others' GRUB, and where /boot is a partition of its own.
fn grub_menus(file_system: &ImageVolume<'_>) -> Vec<GrubMenu> {
    let dirs = ["/boot/grub", "/boot/grub2", "/grub", "/grub2"].into_iter();
    let menus = dirs.filter_map(|dir| {
        let config = file_system.read_text(&format!("{dir}/grub.cfg"))?;
        let saved = file_system.read_text(&format!("{dir}/grubenv")).unwrap_or_default();
        Some(GrubMenu::parse(&config, &saved))
    });
    menus.collect()
}

/// An entry of the boot loader specification: the one that GRUB's default names, or that of the newest kernel.
fn bls_entry(file_system: &ImageVolume<'_>, menus: &[GrubMenu]) -> Option<BootEntry> {
    let is_default = |name: &String| {
        menus.iter().any(|menu| name.strip_suffix(".conf") == Some(menu.default.as_str()))
    };
    ["/boot/loader/entries", "/loader/entries"].iter().find_map(|dir| {
        let mut names = file_system.list_dir(dir);
        names.retain(|name| Path::new(name).extension().is_some_and(|e| e == "conf"));
        names.order_by(|a, b| entry::compare_versions(b, a));
        names.order_by_key(|name| !is_default(name));
        names
            .iter()
            .filter_map(|name| entry::parse_bls(&file_system.read_text(&format!("{dir}/{name}"))?))
            .find_map(|entry| locate_files(file_system, entry))
    })
}

/// Finds the files of an entry. A boot loader's paths begin at the file system that has /boot, wherever that is
/// mounted.
fn locate_files(file_system: &ImageVolume<'_>, entry: BootEntry) -> Option<BootEntry> {
    let locate = |path: &str| {
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let below_boot = format!("/boot{path}");
        [path, below_boot].into_iter().find(|path| file_system.is_file(path))
    };
    let kernel = locate(&entry.kernel)?;
    let initrd = match &entry.initrd {
        Some(initrd) => Some(locate(initrd)?),
        None => None,
    };
    Some(BootEntry { kernel, initrd, args: entry.args })
}

fn linked_kernel(file_system: &ImageVolume<'_>) -> Option<BootEntry> {
    ["/vmlinuz", "/boot/vmlinuz"].iter().find_map(|link| {
        let kernel = file_system.resolve(link).filter(|path| file_system.is_file(path))?;
        Some(with_initrd(file_system, kernel))
    })
}

fn newest_kernel(file_system: &ImageVolume<'_>) -> Option<BootEntry> {
    ["/boot", ""].iter().find_map(|dir| {
        let mut names = file_system.list_dir(if dir.is_empty() { "/" } else { dir });
        names.retain(|name| {
            (name.starts_with("vmlinuz-")
                || name.starts_with("vmlinux-")
                || name.starts_with("Image-"))
                && !name.contains("rescue")
        });
        names.order_by(|a, b| entry::compare_versions(b, a));
        let kernel = names
            .into_iter()
            .map(|name| format!("{dir}/{name}"))
            .find(|path| file_system.is_file(path))?;
        Some(with_initrd(file_system, kernel))
    })
}

/// Adds the initrd whose version is the kernel's.
fn with_initrd(file_system: &ImageVolume<'_>, kernel: String) -> BootEntry {
    let (dir, name) = kernel.rsplit_once('/').unwrap_or(("", &kernel));
    let version = name.split_once('-').map_or("", |(_, version)| version);
    let initrd = [
        format!("{dir}/initrd.img-{version}"),
        format!("{dir}/initramfs-{version}.img"),
        format!("{dir}/initrd-{version}"),
        format!("{dir}/initrd.img"),
    ]
    .into_iter()
    .find(|path| file_system.is_file(path));
    BootEntry { kernel, initrd, args: Vec::new() }
}

/// The root, and its device in the guest.
pub(super) fn open_root<'a>(
    disk: &'a dyn ImageDisk,
    budget: &'a ReadBudget,
) -> Option<(ImageVolume<'a>, String)> {
    partition::read(disk).ok()?.into_iter().find_map(
        |Partition { number, offset_bytes, length_bytes, .. }| {
            let system = ImageVolume::open(
                DiskRange { disk, offset_bytes, length_bytes, budget },
                "the image",
            )
            .ok();
            Some((
                system.filter(is_root)?,
                if number == 0 { "/dev/vda".to_owned() } else { format!("/dev/vda{number}") },
            ))
        },
    )
}
