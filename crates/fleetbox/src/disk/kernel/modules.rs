//! Reads the metadata of kernel modules, and selects the *early modules* for a generated initramfs.
//!
//! A module is an ELF file named `NAME.ko`, which may be compressed. Its `.modinfo` section lists its name,
//! dependencies and aliases. The early modules are the drivers that a guest needs before it can load modules from a
//! disk. The initramfs has no modprobe, so their dependencies and load order are resolved here.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::executable::elf_section;
use super::packed;
use crate::base::error::{Error, Result};
use crate::model::disk::Bus;
use crate::model::given_code::{ModuleBuild, build_ids};
use crate::model::spec::VmSpec;

/// Without these, a guest has no disk or no network.
const REQUIRED_DRIVERS: [&str; 3] = ["virtio_pci", "virtio_blk", "virtio_net"];
/// The other devices and socket types of every VM, and the checksum that file systems request by an alias rather than
/// as a dependency.
const COMMON_MODULES: [&str; 5] =
    ["virtio_rng", "virtio_balloon", "unix", "af_packet", "crc32c_generic"];
/// File systems that every boot mounts. The caller's modules are on a separate *modules drive*. The first boot for a
/// golden snapshot, from which later VMs are restored, lacks that drive, so it could not load them.
const MOUNTED_AT_BOOT: [&str; 2] = ["configfs", "binfmt_misc"];
/// What systemd and cloud-init use before the modules drive is mounted.
const FULL_BOOT_MODULES: [&str; 10] = [
    "vfat",
    "nls_cp437",
    "nls_ascii",
    "nls_iso8859_1",
    "nls_utf8",
    "autofs4",
    "evdev",
    "button",
    "ipv6",
    "fuse",
];
/// The limit on the total size of the modules in an initramfs.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// Each early module counts as at least this much towards that limit, which also bounds their number.
const COUNTED_BYTES_MIN: usize = 1 << 20;

/// Modules in load order.
pub(crate) type EarlyModules = Vec<EarlyModule>;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EarlyModule {
    pub name: String,
    /// The uncompressed module.
    #[serde(with = "crate::base::base64")]
    pub code: Vec<u8>,
}

/// Returns the name by which modprobe knows a file, such as `virtio_rng` for `kernel/drivers/virtio-rng.ko.xz`. Returns
/// `None` if the path is not a module's.
pub(super) fn name_from_path(path: &str) -> Option<String> {
    let file_name = path.rsplit('/').next()?;
    let (name, suffix) = file_name.rsplit_once(".ko")?;
    if !["", ".xz", ".zst", ".gz"].contains(&suffix) {
        return None;
    }
    Some(name.replace('-', "_"))
}

/// Decompresses a module. Anything that cannot be decompressed is returned unchanged.
pub(super) fn decompress(file: Vec<u8>) -> Vec<u8> {
    packed::decompress_stream(&file).unwrap_or(file)
}

/// Returns the NUL-separated `key=value` pairs in the `.modinfo` section of an uncompressed module. Keys can repeat.
pub(super) fn read_modinfo(module: &[u8]) -> Option<Vec<(&str, &str)>> {
    let pairs = elf_section(module, b".modinfo\0")?.split(|byte| *byte == 0);
    Some(pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.split_once('=')).collect())
}

/// Identifies an uncompressed module. Its `path` supplies the name if the module itself does not.
pub(super) fn identify_build(path: &str, module: &[u8]) -> Option<ModuleBuild> {
    let modinfo = read_modinfo(module)?;
    let name = match modinfo.iter().find(|(key, _)| *key == "name") {
        Some(&(_, name)) => name.to_owned(),
        None => name_from_path(path)?,
    };
    let id = elf_section(module, b".note.gnu.build-id\0").and_then(|note| build_ids(note).next());
    let is_in_tree = modinfo.iter().any(|(key, _)| *key == "intree");
    Some(ModuleBuild { name, id, is_in_tree })
}

/// Selects and reads the early modules for a VM. `read` reads a file by its path within a module directory, which must
/// contain a `modules.dep`.
///
/// A *required* driver that the kernel lacks is an error. The *wanted* modules, which include the required ones, are
/// loaded if they exist and the caller's kernel arguments do not blacklist them.
pub(super) fn select_early(
    spec: &VmSpec,
    read: impl Fn(&str) -> Result<Vec<u8>>,
) -> Result<EarlyModules> {
    let dep_file = String::from_utf8_lossy(&read("modules.dep")?).into_owned();
    let builtin_file = read("modules.builtin").unwrap_or_default();
    let load_orders = parse_modules_dep(&dep_file);
    let built_in: BTreeSet<String> =
        String::from_utf8_lossy(&builtin_file).lines().filter_map(name_from_path).collect();

    // Without a list of built-in drivers, any driver that is not a module might be built in.
    let mut missing = required_modules(spec);
    missing.retain(|name| !load_orders.contains_key(*name) && !built_in.contains(*name));
    if !missing.is_empty() && !built_in.is_empty() {
        let names = missing.join(", ");
        return Err(Error::refused(
            format!("the kernel has no driver {names}, either built in or as a module"),
            "enable the driver in the kernel configuration; `make kvm_guest.config` enables virtio",
        ));
    }

    let mut modules = Vec::new();
    let mut seen_paths = BTreeSet::new();
    let mut total_bytes = 0;
    for name in wanted_modules(spec) {
        if spec.kernel.blacklists(name) {
            continue;
        }
        // A name that is not listed is built in, or this kernel does not have it.
        let Some(load_order) = load_orders.get(name) else { continue };
        for &path in load_order {
            if !seen_paths.insert(path) {
                continue;
            }
            let code = decompress(read(path)?);
            total_bytes += code.len().max(COUNTED_BYTES_MIN);
            if total_bytes > BYTES_MAX {
                return Err(Error::refused(
                    "the modules needed for booting are too large",
                    "install them with INSTALL_MOD_STRIP=1",
                ));
            }
            modules.push(EarlyModule { name: name_from_path(path).unwrap_or_default(), code });
        }
    }
    Ok(modules)
}

/// Maps each module's name to the paths that must be loaded for it, in order, ending with its own.
///
/// A line of `modules.dep` is `PATH: DEPENDENCY...`. It includes indirect dependencies, and they load from right to
/// left.
fn parse_modules_dep(text: &str) -> BTreeMap<String, Vec<&str>> {
    let mut load_orders = BTreeMap::new();
    for line in text.lines() {
        let Some((path, dependencies)) = line.split_once(':') else { continue };
        let Some(name) = name_from_path(path) else { continue };
        let mut load_order: Vec<&str> = dependencies.split_whitespace().rev().collect();
        load_order.push(path);
        load_orders.insert(name, load_order);
    }
    load_orders
}

/// The drivers without which this VM cannot boot.
fn required_modules(spec: &VmSpec) -> Vec<&str> {
    let mut names = REQUIRED_DRIVERS.to_vec();
    names.push(spec.kernel.root_type());
    // A lean boot skips systemd and cloud-init.
    if !spec.kernel.lean {
        // cloud-init reads its configuration from a drive with a FAT file system.
        names.push("vfat");
    }
    names
}

/// The modules to load early if the kernel has them, in order. Names may repeat.
fn wanted_modules(spec: &VmSpec) -> Vec<&str> {
    let mut names = COMMON_MODULES.to_vec();
    names.extend(required_modules(spec));
    names.extend(MOUNTED_AT_BOOT);
    if !spec.kernel.lean {
        names.extend(FULL_BOOT_MODULES);
    }
    names.push("virtio_console");

    // The checksum modules come first. They are only soft dependencies of these drivers, so `modules.dep` omits them.
    for disk in &spec.disks {
        let drivers: &[&str] = match disk.bus {
            Bus::Virtio => &[],
            Bus::Scsi => &["crct10dif_generic", "crc64_rocksoft_generic", "virtio_scsi", "sd_mod"],
            Bus::Nvme => &["crct10dif_generic", "crc64_rocksoft_generic", "nvme"],
        };
        names.extend_from_slice(drivers);
    }
    names
}
