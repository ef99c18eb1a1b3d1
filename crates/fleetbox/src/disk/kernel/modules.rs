//! Owns what a kernel module says of itself, and which modules a guest needs before it has its root.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::packed;
use crate::base::error::{Error, Result};
use crate::model::disk::Bus;
use crate::model::given_code::{ModuleBuild, build_ids};
use crate::model::spec::VmSpec;

/// Without these a guest has no disk or no network.
const REQUIRED_DRIVERS: [&str; 3] = ["virtio_pci", "virtio_blk", "virtio_net"];
/// The other devices of every VM, and the checksum that file systems ask for by an alias.
const COMMON_MODULES: &str = "virtio_rng virtio_balloon unix af_packet crc32c_generic";
/// File systems that every boot mounts. A golden snapshot boots without the drive of the modules, so it could not load them.
const MOUNTED_AT_BOOT: [&str; 2] = ["configfs", "binfmt_misc"];
/// What systemd and cloud-init use before all modules are mounted.
const FULL_BOOT_MODULES: &str =
    "vfat nls_cp437 nls_ascii nls_iso8859_1 nls_utf8 autofs4 evdev button ipv6 fuse";
/// The most bytes of modules in an initramfs.
pub(super) const BYTES_MAX: usize = 256 << 20;

/// Modules in the order in which they are loaded.
pub(crate) type EarlyModules = Vec<EarlyModule>;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EarlyModule {
    pub name: String,
    #[serde(with = "crate::base::base64")]
    pub code: Vec<u8>,
}

/// `virtio_rng` for `kernel/drivers/virtio-rng.ko.xz`; `None` for a file that is no module.
pub(super) fn name_from_path(path: &str) -> Option<String> {
    let (name, packing) = path.rsplit('/').next()?.rsplit_once(".ko")?;
    ["", ".xz", ".zst", ".gz"].contains(&packing).then(|| name.replace('-', "_"))
}

pub(super) fn decompress(file: Vec<u8>) -> Vec<u8> {
    packed::decompress_stream(&file).unwrap_or(file)
}

/// The pairs in the section `.modinfo`.
pub(super) fn read_modinfo(module: &[u8]) -> Option<Vec<(&str, &str)>> {
    let pairs = elf_section(module, b".modinfo\0")?.split(|byte| *byte == 0);
    Some(pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.split_once('=')).collect())
}

/// Identifies the unpacked module that was read from this path.
pub(super) fn identify_build(path: &str, module: &[u8]) -> Option<ModuleBuild> {
    let pairs = read_modinfo(module)?;
    let value = |key| pairs.iter().find(|pair| pair.0 == key).map(|pair| pair.1);
    Some(ModuleBuild {
        name: value("name").map(str::to_owned).or_else(|| name_from_path(path))?,
        id: elf_section(module, b".note.gnu.build-id\0").and_then(|note| build_ids(note).next()),
        is_in_tree: value("intree").is_some(),
    })
}

/// The content of a section of a 64-bit ELF file. `wanted` ends with a NUL.
fn elf_section<'a>(module: &'a [u8], wanted: &[u8]) -> Option<&'a [u8]> {
    let number = packed::read_le;
    let (headers, _) = module.get(number(module, 40, 8)?..)?.as_chunks::<64>();
    let sections = headers.iter().map(<[u8; 64]>::as_slice).take(number(module, 60, 2)?);
    let content = |section| module.get(number(section, 24, 8)?..)?.get(..number(section, 32, 8)?);
    let names = content(sections.clone().nth(number(module, 62, 2)?)?)?;
    let is_it = |section: &&[u8]| {
        number(section, 0, 4)
            .and_then(|at| names.get(at..))
            .is_some_and(|name| name.starts_with(wanted))
    };
    content(sections.clone().find(is_it)?)
}

/// Reads the early modules of a directory that has a `modules.dep`, by paths relative to it.
pub(super) fn select_early(
    spec: &VmSpec,
    read: impl Fn(&str) -> Result<Vec<u8>>,
) -> Result<EarlyModules> {
    let text = |path| read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let (lines, built_in) = (text("modules.dep")?, text("modules.builtin").unwrap_or_default());
    let rows: BTreeMap<_, _> = lines
        .lines()
        .filter_map(|line| line.split_once(':'))
        .filter_map(|row| Some((name_from_path(row.0)?, row)))
        .collect();
    let built_in: BTreeSet<_> = built_in.lines().filter_map(name_from_path).collect();
    let mut needed = [&REQUIRED_DRIVERS[..], &[spec.kernel.root_type()]].concat();
    needed.extend((!spec.kernel.lean).then_some("vfat"));
    let lacking: Vec<_> = needed
        .iter()
        .copied()
        .filter(|it| !rows.contains_key(*it) && !built_in.contains(*it))
        .collect();
    if !lacking.is_empty() && !built_in.is_empty() {
        let message = format!(
            "the kernel has no driver {}, either built in or as a module",
            lacking.join(", ")
        );
        return Err(Error::refused(
            message,
            "enable the driver in the kernel configuration; `make kvm_guest.config` enables virtio",
        ));
    }
    let mut wanted: Vec<_> =
        COMMON_MODULES.split(' ').chain(needed).chain(MOUNTED_AT_BOOT).collect();
    wanted.extend(FULL_BOOT_MODULES.split(' ').filter(|_| !spec.kernel.lean));
    wanted.push("virtio_console");
    for disk in &spec.disks {
        wanted.extend(match disk.bus {
            Bus::Virtio => &[][..],
            Bus::Scsi => &["crct10dif_generic", "crc64_rocksoft_generic", "virtio_scsi", "sd_mod"],
            Bus::Nvme => &["crct10dif_generic", "crc64_rocksoft_generic", "nvme"],
        });
    }
    let (mut modules, mut seen, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
    let paths = wanted
        .into_iter()
        .filter(|it| !spec.kernel.blacklists(it))
        .filter_map(|it| rows.get(it))
        .flat_map(|(path, needs)| needs.split_whitespace().rev().chain([*path]));
    for path in paths.filter(|path| seen.insert(*path)) {
        let code = decompress(read(path)?);
        bytes += code.len().max(1 << 20);
        if bytes > BYTES_MAX {
            return Err(Error::refused(
                "the modules needed for booting are too large",
                "install them with INSTALL_MOD_STRIP=1",
            ));
        }
        modules.push(EarlyModule { name: name_from_path(path).unwrap_or_default(), code });
    }
    Ok(modules)
}
