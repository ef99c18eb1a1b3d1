//! Reads the partition table of an untrusted disk.
//!
//! There are two formats, and both locate partitions by sector number (*LBA*):
//!
//! - An *MBR* fills sector 0, and has four entries.
//! - A *GPT* has a header in sector 1, which points to an array of entries. Sector 0 then holds a *protective* MBR,
//!   with one placeholder entry for the whole disk. The UEFI specification describes both.
//!
//! The `gpt` crate is not used, because it panics on unusual entry sizes and trusts any number of entries.

use super::disk::{ImageDisk, le32, le64};
use crate::sys::random::Uuid;

const SECTOR_BYTES: u64 = 512;

/// The layout of a GPT.
mod gpt {
    pub const SIGNATURE: &[u8] = b"EFI PART";
    // Offsets in the header.
    pub const PARTITION_ENTRY_LBA: usize = 72;
    pub const NUMBER_OF_PARTITION_ENTRIES: usize = 80;
    pub const SIZE_OF_PARTITION_ENTRY: usize = 84;
    // Offsets in an entry.
    pub const PARTITION_TYPE_GUID: std::ops::Range<usize> = 0..16;
    pub const UNIQUE_PARTITION_GUID: std::ops::Range<usize> = 16..32;
    pub const STARTING_LBA: usize = 32;
    pub const ENDING_LBA: usize = 40;
    /// The type GUID of an EFI system partition.
    pub const TYPE_EFI_SYSTEM: &str = "c12a7328-f81f-11d2-ba4b-00a0c93ec93b";
}

/// The layout of an MBR.
mod mbr {
    // Offsets in the sector.
    pub const DISK_SIGNATURE: usize = 440;
    pub const PARTITION_RECORDS: usize = 446;
    pub const SIGNATURE: usize = 510;
    pub const SIGNATURE_VALUE: [u8; 2] = [0x55, 0xaa];
    // Offsets in an entry.
    pub const OS_TYPE: usize = 4;
    pub const STARTING_LBA: usize = 8;
    pub const SIZE_IN_LBA: usize = 12;
    pub const ENTRY_BYTES: usize = 16;

    pub const TYPE_EMPTY: u8 = 0;
    /// Containers for further, logical partitions, which are not read.
    pub const TYPES_EXTENDED: [u8; 3] = [0x05, 0x0f, 0x85];
    pub const TYPE_PROTECTIVE: u8 = 0xee;
    pub const TYPE_EFI_SYSTEM: u8 = 0xef;
}

/// A GPT normally has 128 entries of 128 bytes. One beyond these limits is ignored, which bounds the allocation.
const GPT_ENTRIES_MAX: u32 = 1024;
const GPT_ENTRY_BYTES: std::ops::RangeInclusive<u32> = 128..=1024;

/// A partition, and the names by which the guest's kernel finds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Partition {
    /// The number in its device name, such as 1 for `/dev/vda1`. It is 0 if the disk has no table.
    pub number: usize,
    pub offset_bytes: u64,
    pub length_bytes: u64,
    /// The value for `root=PARTUUID=…`, or `None` if the disk has no table.
    pub uuid: Option<String>,
    /// Whether this is an EFI system partition, where UEFI firmware looks for boot loaders.
    pub is_efi: bool,
}

/// Returns the partitions in table order, without any that are empty or reach beyond the disk. A disk without a table
/// counts as one partition.
pub(super) fn read(disk: &dyn ImageDisk) -> std::io::Result<Vec<Partition>> {
    let disk_bytes = disk.length_bytes()?;
    if disk_bytes < 2 * SECTOR_BYTES {
        return Ok(Vec::new());
    }
    let mut sectors = [0; 2 * SECTOR_BYTES as usize];
    disk.read_exact_at(&mut sectors, 0)?;
    let (boot_sector, gpt_header) = sectors.split_at(SECTOR_BYTES as usize);

    // Try the GPT first, because a disk with a GPT also has an MBR. A table that yields no partitions counts as absent,
    // so a file system that fills the whole disk is found even if its first sector has the MBR signature.
    let mut partitions = Vec::new();
    if gpt_header.starts_with(gpt::SIGNATURE) {
        partitions = parse_gpt(disk, gpt_header)?;
    }
    if partitions.is_empty() && boot_sector[mbr::SIGNATURE..] == mbr::SIGNATURE_VALUE {
        partitions = parse_mbr(boot_sector);
    }
    if partitions.is_empty() {
        partitions.push(Partition {
            number: 0,
            offset_bytes: 0,
            length_bytes: disk_bytes,
            uuid: None,
            is_efi: false,
        });
    }

    // Filter last, so that a truncated disk whose partitions are all dropped is not mistaken for one without a table.
    partitions.retain(|partition| {
        let end = partition.offset_bytes.checked_add(partition.length_bytes);
        partition.length_bytes > 0 && end.is_some_and(|end| end <= disk_bytes)
    });
    Ok(partitions)
}

fn parse_gpt(disk: &dyn ImageDisk, header: &[u8]) -> std::io::Result<Vec<Partition>> {
    let entry_count = le32(header, gpt::NUMBER_OF_PARTITION_ENTRIES);
    let entry_bytes = le32(header, gpt::SIZE_OF_PARTITION_ENTRY);
    if entry_count > GPT_ENTRIES_MAX || !GPT_ENTRY_BYTES.contains(&entry_bytes) {
        return Ok(Vec::new());
    }
    let table_offset = le64(header, gpt::PARTITION_ENTRY_LBA).saturating_mul(SECTOR_BYTES);
    let mut table = vec![0; (entry_count * entry_bytes) as usize];
    disk.read_exact_at(&mut table, table_offset)?;

    let mut partitions = Vec::new();
    for (index, entry) in table.chunks_exact(entry_bytes as usize).enumerate() {
        let type_guid = &entry[gpt::PARTITION_TYPE_GUID];
        let is_unused = type_guid.iter().all(|byte| *byte == 0);
        if is_unused {
            continue;
        }
        // The range is inclusive. If it is reversed or overflows, the partition counts as empty.
        let first_lba = le64(entry, gpt::STARTING_LBA);
        let last_lba = le64(entry, gpt::ENDING_LBA);
        let sectors = last_lba.checked_sub(first_lba).and_then(|span| span.checked_add(1));
        partitions.push(Partition {
            number: index + 1,
            offset_bytes: first_lba.saturating_mul(SECTOR_BYTES),
            length_bytes: sectors.unwrap_or(0).saturating_mul(SECTOR_BYTES),
            uuid: Some(format_guid(&entry[gpt::UNIQUE_PARTITION_GUID])),
            is_efi: format_guid(type_guid) == gpt::TYPE_EFI_SYSTEM,
        });
    }
    Ok(partitions)
}

/// Formats 16 bytes as a GUID. A GPT stores the first three fields in little-endian order.
fn format_guid(bytes: &[u8]) -> String {
    let mut guid = [0; 16];
    guid.copy_from_slice(bytes);
    Uuid(guid).mixed().to_string()
}

fn parse_mbr(sector: &[u8]) -> Vec<Partition> {
    let disk_signature = le32(sector, mbr::DISK_SIGNATURE);
    let table = &sector[mbr::PARTITION_RECORDS..mbr::SIGNATURE];
    let (entries, _) = table.as_chunks::<{ mbr::ENTRY_BYTES }>();

    let mut partitions = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let os_type = entry[mbr::OS_TYPE];
        if os_type == mbr::TYPE_EMPTY
            || os_type == mbr::TYPE_PROTECTIVE
            || mbr::TYPES_EXTENDED.contains(&os_type)
        {
            continue;
        }
        let number = index + 1;
        partitions.push(Partition {
            number,
            offset_bytes: u64::from(le32(entry, mbr::STARTING_LBA)) * SECTOR_BYTES,
            length_bytes: u64::from(le32(entry, mbr::SIZE_IN_LBA)) * SECTOR_BYTES,
            // An MBR has no UUIDs, so Linux makes one up from the disk's signature and the partition's number.
            uuid: Some(format!("{disk_signature:08x}-{number:02x}")),
            is_efi: os_type == mbr::TYPE_EFI_SYSTEM,
        });
    }
    partitions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(edit: impl FnOnce(&mut [u8])) -> Vec<u8> {
        let mut bytes = vec![0; 1 << 20];
        edit(&mut bytes);
        bytes
    }

    fn gpt_header(bytes: &mut [u8], entries: u32, entry_bytes: u32) {
        bytes[512..520].copy_from_slice(b"EFI PART");
        bytes[512 + 72] = 2;
        bytes[512 + 80..512 + 84].copy_from_slice(&entries.to_le_bytes());
        bytes[512 + 84..512 + 88].copy_from_slice(&entry_bytes.to_le_bytes());
    }

    #[test]
    fn a_gpt_partition_has_the_kernels_uuid() {
        let file = disk(|b| {
            gpt_header(b, 128, 128);
            b[1024..1040].fill(1);
            b[1040..1056].copy_from_slice(&[
                0x33, 0x22, 0x11, 0x00, 0x55, 0x44, 0x77, 0x66, 0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd,
                0xee, 0xff,
            ]);
            b[1056] = 100;
            b[1064] = 199;
        });
        let found = read(&file).unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].offset_bytes, 51_200);
        assert_eq!(found[0].length_bytes, 51_200);
        assert_eq!(found[0].uuid.as_deref(), Some("00112233-4455-6677-8899-aabbccddeeff"));
        assert!(!found[0].is_efi);
    }

    #[test]
    fn an_efi_system_partition_is_told_by_its_type() {
        let file = disk(|b| {
            gpt_header(b, 128, 128);
            b[1024..1040].copy_from_slice(&[
                0x28, 0x73, 0x2a, 0xc1, 0x1f, 0xf8, 0xd2, 0x11, 0xba, 0x4b, 0x00, 0xa0, 0xc9, 0x3e,
                0xc9, 0x3b,
            ]);
            b[1056] = 100;
            b[1064] = 199;
        });
        assert!(read(&file).unwrap()[0].is_efi);
        let file = disk(|b| {
            b[446 + 4] = 0xef;
            b[446 + 8] = 1;
            b[446 + 12] = 9;
            b[510..512].copy_from_slice(&[0x55, 0xaa]);
        });
        assert!(read(&file).unwrap()[0].is_efi);
    }

    #[test]
    fn an_mbr_partition_has_the_kernels_uuid() {
        let file = disk(|b| {
            b[510..512].copy_from_slice(&[0x55, 0xaa]);
            b[440..444].copy_from_slice(&0xdead_beefu32.to_le_bytes());
            b[446 + 16 + 4] = 0x83;
            b[446 + 16 + 8] = 8;
            b[446 + 16 + 12] = 16;
        });
        let found = read(&file).unwrap();
        assert_eq!(found[0].uuid.as_deref(), Some("deadbeef-02"));
        assert_eq!((found[0].offset_bytes, found[0].length_bytes), (4096, 8192));
    }

    #[test]
    fn hostile_tables_are_no_tables() {
        for (entries, entry_bytes) in [(u32::MAX, 128), (128, 0), (128, u32::MAX), (4, 64)] {
            let found = read(&disk(|b| gpt_header(b, entries, entry_bytes))).unwrap();
            assert_eq!(found.len(), 1, "the disk itself");
            assert_eq!(found[0].uuid, None);
        }
        let beyond = disk(|b| {
            gpt_header(b, 4, 128);
            b[1024..1072].fill(0xff);
        });
        assert!(read(&beyond).unwrap().is_empty());
        let far = disk(|b| {
            gpt_header(b, 4, 128);
            b[512 + 72..512 + 80].fill(0xff);
        });
        assert!(read(&far).is_err());
    }
}
