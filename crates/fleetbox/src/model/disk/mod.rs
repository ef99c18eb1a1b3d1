//! Defines and validates the extra disks that a VM can have besides its root disk. Nothing here reads the host's files.
//!
//! A disk takes three forms on its way to a backend:
//!
//! 1. A [`Disk`] is what the user asks for, with the builder methods or in the syntax that `text` parses.
//! 2. A [`PlacedDisk`] in the VM's record adds its size and its *slots*. A slot is room for one disk controller, and a
//!    VM gets a fixed number of slots when it is created.
//! 3. A [`DiskPlan`] in the boot plan adds the paths of its files.

mod text;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::spec::{DISK_GIB_MAX, Name};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::value;
use crate::base::words::words;

/// The name by which callers refer to the root disk.
pub(crate) const ROOT: &str = "root";
/// The maximum number of disk slots per VM. A disk occupies one slot, or two with multipath.
pub(crate) const SLOTS_MAX: usize = 16;
/// The maximum length of the serial number of a virtio or NVMe disk.
const SERIAL_BYTES_MAX: usize = 20;
const GIB: u64 = 1 << 30;

words! {
    /// The bus that connects a [`Disk`] to its VM.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[non_exhaustive]
    pub enum Bus {
        /// virtio-blk: `/dev/vdX`.
        #[default]
        Virtio = "virtio",
        /// virtio-scsi: `/dev/sdX`. Persistent reservations are not supported.
        Scsi = "scsi",
        /// NVMe: `/dev/nvmeXn1`. A VM with an NVMe disk cannot be saved in a snapshot.
        Nvme = "nvme",
    }

    /// Returns the name used in the `bus=` option.
    pub fn as_str;
}

/// The initial content of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DiskSource {
    Blank {
        bytes: u64,
    },
    File(PathBuf),
    Image(String),
    /// The disk's description could not be parsed, for this reason. The constructors of [`Disk`] cannot fail, so the
    /// error is carried along until the disk is validated.
    Invalid(String),
}

/// An extra disk, for use with [`VmBuilder::disk`](crate::VmBuilder::disk) and
/// [`Vm::attach_disk`](crate::Vm::attach_disk). Its contents persist until the VM is destroyed, and are included in
/// snapshots.
///
/// The name may contain lowercase letters, digits and inner hyphens, and cannot be `root`. All values are validated
/// when the disk is used.
///
/// A disk can also be parsed from `NAME:SIZE`, `NAME:file=PATH` or `NAME:image=IMAGE`, followed by comma-separated
/// options: `bus=`, `serial=`, `wwn=`, `blocks=LOGICAL/PHYSICAL`, `rotational`, `no-discard`, `read-only`, `durable`,
/// `shared` and `multipath`.
///
/// ```
/// use fleetbox::{Bus, Disk};
///
/// let data = Disk::blank("data", "10G").bus(Bus::Scsi).block_bytes(512, 4096);
/// assert_eq!("data:10G,bus=scsi,blocks=512/4096".parse::<Disk>().unwrap(), data);
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Disk {
    pub(crate) name: String,
    pub(crate) source: DiskSource,
    pub(crate) bus: Bus,
    pub(crate) serial: String,
    wwn: Option<u64>,
    pub(crate) logical_block_bytes: u32,
    pub(crate) physical_block_bytes: u32,
    pub(crate) rotational: bool,
    pub(crate) discard: bool,
    pub(crate) read_only: bool,
    pub(crate) durable: bool,
    pub(crate) shared: bool,
    multipath: bool,
}

impl Disk {
    fn with_source(name: String, source: DiskSource) -> Self {
        Self {
            serial: name.clone(),
            name,
            source,
            bus: Bus::default(),
            wwn: None,
            logical_block_bytes: 512,
            physical_block_bytes: 512,
            rotational: false,
            discard: true,
            read_only: false,
            durable: false,
            shared: false,
            multipath: false,
        }
    }

    /// Creates a zero-filled disk, which uses host space only for the data that the guest writes.
    ///
    /// `size` is a value such as `512M` or `10G`, up to `64T`. Units are powers of 1024 (default unit: GiB).
    pub fn blank(name: impl Into<String>, size: &str) -> Self {
        let source = match value::bytes(size, GIB) {
            Ok(bytes) => DiskSource::Blank { bytes },
            Err(reason) => DiskSource::Invalid(format!("has the size {size:?}, which is {reason}")),
        };
        Self::with_source(name.into(), source)
    }

    /// Creates a disk from a private copy of a raw or qcow2 file on the host. The file is copied when the disk is
    /// created, and the original is never modified.
    pub fn file(name: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        Self::with_source(name.into(), DiskSource::File(super::spec::absolute(path.into())))
    }

    /// Creates a disk from a private copy of an image: an alias, URL or path in any format that
    /// [`VmBuilder::image`](crate::VmBuilder::image) accepts. It cannot be a derived image or the VM's boot image.
    pub fn image(name: impl Into<String>, image: impl Into<String>) -> Self {
        Self::with_source(name.into(), DiskSource::Image(image.into()))
    }

    /// Sets how the disk is connected. Default: [`Bus::Virtio`].
    pub fn bus(self, bus: Bus) -> Self {
        Self { bus, ..self }
    }

    /// Sets the serial number: at most 20 letters, digits, hyphens and underscores. Default: the disk's name.
    pub fn serial(self, serial: impl Into<String>) -> Self {
        Self { serial: serial.into(), ..self }
    }

    /// Sets the World Wide Name (WWN) of a SCSI disk. Default: derived from the serial number.
    pub fn wwn(self, wwn: u64) -> Self {
        Self { wwn: Some(wwn), ..self }
    }

    /// Sets the logical and physical block sizes, each either 512 or 4096 bytes. Default: 512 for both.
    pub fn block_bytes(self, logical: u32, physical: u32) -> Self {
        Self { logical_block_bytes: logical, physical_block_bytes: physical, ..self }
    }

    /// Makes a SCSI disk report itself as rotational. This does not slow it down. Default: non-rotational.
    pub fn rotational(self) -> Self {
        Self { rotational: true, ..self }
    }

    /// Sets whether the guest can discard blocks. Default: `true`. Discard cannot be turned off for NVMe disks.
    pub fn discard(self, discard: bool) -> Self {
        Self { discard, ..self }
    }

    /// Makes the disk read-only for the guest.
    pub fn read_only(self) -> Self {
        Self { read_only: true, ..self }
    }

    /// Makes a power cut lose the writes that the guest did not flush, as
    /// [`VmBuilder::durable`](crate::VmBuilder::durable) does for the root disk.
    pub fn durable(self) -> Self {
        Self { durable: true, ..self }
    }

    /// Shares the disk between all cluster members that declare a shared disk with this name.
    ///
    /// The disk must start blank, and its contents persist until the last member of the cluster is destroyed. A VM with
    /// a shared disk cannot be saved in a snapshot.
    pub fn shared(self) -> Self {
        Self { shared: true, ..self }
    }

    /// Connects the disk through two SCSI controllers. Use [`VmDisk::controller`](crate::VmDisk::controller) to inject
    /// faults into one of them.
    pub fn multipath(self) -> Self {
        Self { multipath: true, bus: Bus::Scsi, ..self }
    }

    /// The host file that the disk starts from.
    #[doc(hidden)]
    #[must_use]
    pub fn host_file(&self) -> Option<&std::path::Path> {
        match &self.source {
            DiskSource::File(path) => Some(path),
            _ => None,
        }
    }

    /// Returns the number of controllers, and therefore slots, that the disk needs.
    pub(crate) fn controllers(&self) -> usize {
        if self.multipath { 2 } else { 1 }
    }

    /// Returns the WWN that the user has set, or else one that is derived from the serial number.
    pub(crate) fn world_wide_name(&self) -> u64 {
        // A first hexadecimal digit of 3 marks a locally assigned name (SPC-4, "NAA designator format").
        const LOCALLY_ASSIGNED: u64 = 3 << 60;

        if let Some(wwn) = self.wwn {
            return wwn;
        }
        let checksum = crate::base::digest::crc32(self.serial.as_bytes());
        LOCALLY_ASSIGNED | u64::from(checksum)
    }

    /// Returns the symbolic link that udev creates for the disk in a guest (systemd's `60-persistent-storage.rules`).
    pub(crate) fn guest_path(&self) -> String {
        match self.bus {
            Bus::Virtio => format!("/dev/disk/by-id/virtio-{}", self.serial),
            Bus::Scsi => format!("/dev/disk/by-id/wwn-{:#018x}", self.world_wide_name()),
            Bus::Nvme => format!("/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_{}", self.serial),
        }
    }

    /// Describes this disk if it prevents a snapshot of its VM, and otherwise returns `None`. QEMU cannot save the
    /// state of an NVMe controller, and a shared disk belongs to the cluster, not to one VM.
    pub(crate) fn unsavable(&self) -> Option<&'static str> {
        if self.bus == Bus::Nvme {
            Some("an NVMe disk")
        } else if self.shared {
            Some("a shared disk")
        } else {
            None
        }
    }

    /// Creates an error about this disk. `problem` continues the sentence after the disk's name.
    pub(crate) fn refused(&self, problem: &str, hint: &str) -> Error {
        Error::refused(format!("the disk \"{}\" {problem}", self.name.escape_debug()), hint)
    }

    /// Checks that `bytes` is within the size limits, and is a whole number of this disk's logical blocks.
    pub(crate) fn check_size(&self, bytes: u64) -> Result<()> {
        let block_bytes = u64::from(self.logical_block_bytes);
        let max_bytes = u64::from(DISK_GIB_MAX) * GIB;
        if (1..=max_bytes).contains(&bytes) && bytes.is_multiple_of(block_bytes) {
            return Ok(());
        }
        let hint = format!("use a nonzero multiple of {block_bytes} bytes, up to 64T");
        Err(self.refused(&format!("cannot have a size of {bytes} bytes"), &hint))
    }

    fn check(&self) -> Result<()> {
        if let DiskSource::Invalid(problem) = &self.source {
            return Err(self.refused(problem, text::HINT));
        }
        Name::new(&self.name)?;
        let is_serial_byte = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        let has_valid_serial = (1..=SERIAL_BYTES_MAX).contains(&self.serial.len())
            && self.serial.bytes().all(is_serial_byte);
        let has_valid_block_sizes = matches!(
            (self.logical_block_bytes, self.physical_block_bytes),
            (512, 512 | 4096) | (4096, 4096)
        );
        let has_scsi_options = self.wwn.is_some() || self.rotational || self.multipath;
        let is_blank = matches!(self.source, DiskSource::Blank { .. });

        let (problem, hint) = if self.name == ROOT {
            ("has a name that is reserved for the root disk", "give it another name")
        } else if !has_valid_serial {
            ("has an invalid serial number", "use 1 to 20 letters, digits, - and _")
        } else if self.serial.starts_with("fleetbox-") {
            (
                "has a serial number that is reserved for fixtures",
                "use a serial number that does not start with fleetbox-",
            )
        } else if !has_valid_block_sizes {
            ("has unsupported block sizes", "use 512/512, 512/4096 or 4096/4096")
        } else if self.bus != Bus::Scsi && has_scsi_options {
            ("must be a SCSI disk to use rotational, wwn or multipath", "set bus=scsi")
        } else if self.wwn == Some(0) {
            ("has the WWN 0", "use a nonzero WWN, such as 0x5000c50015ea71ad")
        } else if self.bus == Bus::Nvme && !self.discard {
            ("is an NVMe disk, so discard cannot be turned off", "set bus=virtio or bus=scsi")
        } else if self.shared && (self.durable || !is_blank) {
            // All members write straight to one raw file, which is created empty. A durable disk keeps unflushed writes
            // in a cache of its own VM, where the other members would not see them.
            (
                "is shared, so it must be blank and cannot be durable",
                "use a blank, non-durable disk and fill it from one of the VMs",
            )
        } else if self.read_only && self.durable {
            ("is read-only, so it cannot be durable", "remove one of the two options")
        } else if let DiskSource::Blank { bytes } = self.source {
            return self.check_size(bytes);
        } else {
            return Ok(());
        };
        Err(self.refused(problem, hint))
    }
}

/// Validates each of a VM's disks, and checks that their names, serial numbers and WWNs are unique.
pub(crate) fn check(disks: &[Disk]) -> Result<()> {
    for (index, disk) in disks.iter().enumerate() {
        disk.check()?;
        let conflicts = |other: &&Disk| {
            other.name == disk.name
                || other.serial == disk.serial
                || other.world_wide_name() == disk.world_wide_name()
        };
        if let Some(earlier) = disks[..index].iter().find(conflicts) {
            let problem =
                format!("has the same name, serial number or WWN as the disk \"{}\"", earlier.name);
            return Err(
                disk.refused(&problem, "give each disk a unique name, serial number and WWN")
            );
        }
    }
    Ok(())
}

/// A disk in its VM's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlacedDisk {
    /// The disk's name in a form that is safe in the names of files.
    pub name: Name,
    pub disk: Disk,
    pub size_bytes: u64,
    /// The slot of each controller. A detached disk has none.
    pub slots: Vec<u8>,
    /// The number of layers below the disk's overlay. Each snapshot in the disk's history adds one.
    pub layers: u16,
}

impl PlacedDisk {
    pub(crate) fn is_attached(&self) -> bool {
        !self.slots.is_empty()
    }
}

/// Chooses a free slot for each of the disk's controllers, in a VM that has `slot_count` slots and already contains the
/// `others`.
pub(crate) fn free_slots(disk: &Disk, others: &[PlacedDisk], slot_count: u8) -> Result<Vec<u8>> {
    let free =
        (0..slot_count).filter(|slot| others.iter().all(|other| !other.slots.contains(slot)));
    let slots: Vec<u8> = free.take(disk.controllers()).collect();
    if slots.len() == disk.controllers() {
        return Ok(slots);
    }
    Err(Error::new(ErrorKind::Conflict, format!("no slot is free for the disk \"{}\"", disk.name))
        .hint("detach a disk, or create the VM with more slots: `disk_slots`, `up --disk-slots`"))
}

/// An attached disk with its files, for a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskPlan {
    pub placed: PlacedDisk,
    /// The file that receives the guest's writes: a qcow2 overlay, or the raw file of a shared disk.
    pub file: PathBuf,
    /// The overlays below it, the lowest first.
    pub layers: Vec<PathBuf>,
    /// The raw file below all overlays, unless the disk began blank.
    pub base: Option<PathBuf>,
}

/// The error for an operation that requires a durable disk.
pub(crate) fn not_durable_error(disk: &str) -> Error {
    Error::new(ErrorKind::Unsupported, format!("the VM has no durable disk {disk:?}"))
        .hint("create the VM with `durable`, or set that option on an extra disk")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_disks_are_refused_with_the_reason() {
        for (text, reason) in [
            ("data:0", "cannot have a size of 0 bytes"),
            ("data:65T", "cannot have"),
            ("data:1K,blocks=4096/4096", "cannot have a size of 1024 bytes"),
            ("data:big", "has the size \"big\""),
            ("data", "has no size"),
            ("data:1G,bus=ide", "\"bus=ide\""),
            ("../data:1G", "the name"),
            ("root:1G", "root disk"),
            ("data:1G,serial=a b", "serial number"),
            ("fleetbox-0:1G", "fixture"),
            ("data:1G,blocks=4096/512", "block sizes"),
            ("data:1G,rotational", "must be a SCSI disk"),
            ("data:file=/x,shared", "must be blank"),
            ("other:1G,serial=first", "as the disk \"first\""),
        ] {
            let error = check(&["first:64T".into(), text.into()]).unwrap_err();
            assert!(error.message().contains(reason), "{text}: {error}");
        }
    }
}
