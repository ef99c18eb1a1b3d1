//! Writes the partition table of a built image: a GUID partition table (GPT) with a single root partition.
//!
//! The format is defined in chapter 5 of the UEFI specification 2.10. It is written by hand because it is small, and
//! the `gpt` crate would add to every user's build time. A test reads it back with that crate.
//!
//! ```text
//! sector 0: protective MBR | 1: header | 2: entries | root partition | backup entries | last: backup header
//! ```

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::base::digest::crc32;
use crate::base::error::{Error, Result};
use crate::sys::random::{self, Uuid};

/// Enough for the base system and a little more. At its first boot, a guest grows the partition to fill its own disk.
const DISK_BYTES: u64 = 2 << 30;
/// The size for an image with extra packages. The disk is sparse, so unused space costs nothing.
const LARGE_DISK_BYTES: u64 = 5 << 30;
const SECTOR_BYTES: u64 = 512;
/// Partitions start and end on mebibyte boundaries, as partitioning tools expect.
const ALIGN_SECTORS: u64 = 2048;

/// Where the root file system goes on the disk.
#[derive(Debug, Clone)]
pub(super) struct RootPartition {
    pub offset_bytes: u64,
    pub length_bytes: u64,
    /// The partition's UUID, in lowercase as the kernel prints it.
    pub partition_uuid: String,
}

/// Gives the empty file `disk` its size and its partition table. `path` is for error messages.
pub(super) fn partition(
    disk: &File,
    path: &Path,
    has_extra_packages: bool,
) -> Result<RootPartition> {
    let disk_bytes = if has_extra_packages { LARGE_DISK_BYTES } else { DISK_BYTES };
    let disk_sectors = disk_bytes / SECTOR_BYTES;
    let table = PartitionTable {
        disk_sectors,
        disk_uuid: random::uuid()?,
        partition_uuid: random::uuid()?,
        first_sector: ALIGN_SECTORS,
        // The backup table occupies the last sectors, so the partition ends one mebibyte before the disk does.
        last_sector: disk_sectors - ALIGN_SECTORS - 1,
    };

    let write_error = |e| Error::io("partition", path, e);
    disk.set_len(disk_bytes).map_err(write_error)?;
    table.write(disk).map_err(write_error)?;
    Ok(RootPartition {
        offset_bytes: table.first_sector * SECTOR_BYTES,
        length_bytes: (table.last_sector + 1 - table.first_sector) * SECTOR_BYTES,
        partition_uuid: table.partition_uuid.to_string(),
    })
}

/// A GPT with one partition, called `root`.
struct PartitionTable {
    disk_sectors: u64,
    disk_uuid: Uuid,
    partition_uuid: Uuid,
    /// The partition's first sector.
    first_sector: u64,
    /// The partition's last sector, inclusive.
    last_sector: u64,
}

impl PartitionTable {
    const ENTRIES: u32 = 128;
    const ENTRY_BYTES: u32 = 128;
    const ENTRIES_SECTORS: u64 = (Self::ENTRIES * Self::ENTRY_BYTES) as u64 / SECTOR_BYTES;
    const HEADER_BYTES: u32 = 92;
    const PRIMARY_HEADER_SECTOR: u64 = 1;
    const PRIMARY_ENTRIES_SECTOR: u64 = 2;
    /// The partition type of a Linux file system, `0FC63DAF-8483-4772-8E79-3D69D8477DE4`.
    const LINUX: Uuid = Uuid([
        0x0f, 0xc6, 0x3d, 0xaf, 0x84, 0x83, 0x47, 0x72, 0x8e, 0x79, 0x3d, 0x69, 0xd8, 0x47, 0x7d,
        0xe4,
    ]);

    /// Writes the protective MBR, the primary table at the start of the disk, and the backup table at its end.
    fn write(&self, disk: &File) -> std::io::Result<()> {
        let backup_header_sector = self.disk_sectors - 1;
        let backup_entries_sector = backup_header_sector - Self::ENTRIES_SECTORS;
        let entries = self.entries();
        let primary_header = self.header(
            Self::PRIMARY_HEADER_SECTOR,
            backup_header_sector,
            Self::PRIMARY_ENTRIES_SECTOR,
            &entries,
        );
        let backup_header = self.header(
            backup_header_sector,
            Self::PRIMARY_HEADER_SECTOR,
            backup_entries_sector,
            &entries,
        );

        disk.write_all_at(&self.protective_mbr(), 0)?;
        disk.write_all_at(&primary_header, Self::PRIMARY_HEADER_SECTOR * SECTOR_BYTES)?;
        disk.write_all_at(&entries, Self::PRIMARY_ENTRIES_SECTOR * SECTOR_BYTES)?;
        disk.write_all_at(&entries, backup_entries_sector * SECTOR_BYTES)?;
        disk.write_all_at(&backup_header, backup_header_sector * SECTOR_BYTES)
    }

    /// A master boot record with one partition that covers the whole disk, so that tools without GPT support do not
    /// treat the disk as empty.
    fn protective_mbr(&self) -> Vec<u8> {
        const FIRST_ENTRY_OFFSET: usize = 446;
        const SIGNATURE_OFFSET: usize = 510;
        let covered_sectors = u32::try_from(self.disk_sectors - 1).unwrap_or(u32::MAX);

        let mut mbr: Vec<u8> = vec![0; FIRST_ENTRY_OFFSET];
        mbr.push(0); // not bootable
        mbr.extend([0, 2, 0]); // start in CHS form: the second sector
        mbr.push(0xee); // type: GPT
        mbr.extend([0xff, 0xff, 0xff]); // end in CHS form: the highest address
        mbr.extend(1u32.to_le_bytes()); // start as a sector number
        mbr.extend(covered_sectors.to_le_bytes());
        mbr.resize(SIGNATURE_OFFSET, 0);
        mbr.extend([0x55, 0xaa]);
        mbr
    }

    /// The array of partition entries. Only the first one is used.
    fn entries(&self) -> Vec<u8> {
        let mut entries = Vec::new();
        // GPT stores UUIDs in mixed byte order.
        entries.extend(Self::LINUX.mixed().0);
        entries.extend(self.partition_uuid.mixed().0);
        entries.extend(self.first_sector.to_le_bytes());
        entries.extend(self.last_sector.to_le_bytes());
        entries.extend(0u64.to_le_bytes()); // no attributes
        entries.extend("root".encode_utf16().flat_map(u16::to_le_bytes));
        entries.resize((Self::ENTRIES * Self::ENTRY_BYTES) as usize, 0);
        entries
    }

    /// One of the two headers. Each contains its own position, the other header's, and the position of its entries.
    fn header(
        &self,
        own_sector: u64,
        other_sector: u64,
        entries_sector: u64,
        entries: &[u8],
    ) -> Vec<u8> {
        const CHECKSUM_FIELD: std::ops::Range<usize> = 16..20;
        let first_usable_sector = Self::PRIMARY_ENTRIES_SECTOR + Self::ENTRIES_SECTORS;
        let backup_entries_sector = self.disk_sectors - 1 - Self::ENTRIES_SECTORS;
        let last_usable_sector = backup_entries_sector - 1;

        let mut header = b"EFI PART\0\0\x01\0".to_vec(); // signature, and revision 1.0
        header.extend(Self::HEADER_BYTES.to_le_bytes());
        header.extend(0u32.to_le_bytes()); // the header's checksum
        header.extend(0u32.to_le_bytes()); // reserved
        header.extend(own_sector.to_le_bytes());
        header.extend(other_sector.to_le_bytes());
        header.extend(first_usable_sector.to_le_bytes());
        header.extend(last_usable_sector.to_le_bytes());
        header.extend(self.disk_uuid.mixed().0);
        header.extend(entries_sector.to_le_bytes());
        header.extend(Self::ENTRIES.to_le_bytes());
        header.extend(Self::ENTRY_BYTES.to_le_bytes());
        header.extend(crc32(entries).to_le_bytes());

        // The checksum is computed while its own field is zero, and does not cover the padding.
        let checksum = crc32(&header);
        header[CHECKSUM_FIELD].copy_from_slice(&checksum.to_le_bytes());
        header.resize(SECTOR_BYTES as usize, 0);
        header
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gpt::GptConfig;

    /// The gpt crate reads the table and checks its sums: first both copies, then the backup alone.
    #[test]
    fn the_table_reads_back() {
        for extra in [false, true] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let layout = partition(file.as_file(), file.path(), extra).unwrap();
            assert_eq!(layout.offset_bytes, 1 << 20);
            for primary in [true, false] {
                if !primary {
                    file.as_file().write_all_at(&[0; 92], SECTOR_BYTES).unwrap();
                }
                let table = GptConfig::new().open(file.path()).unwrap();
                assert_eq!(table.primary_header().is_ok(), primary);
                let backup = table.backup_header().unwrap();
                assert_eq!(backup.current_lba, file.as_file().metadata().unwrap().len() / 512 - 1);
                let used: Vec<_> = table.partitions().values().filter(|p| p.is_used()).collect();
                let [root] = used[..] else { panic!("{used:?}") };
                assert_eq!(
                    root.bytes_len(*table.logical_block_size()).unwrap(),
                    layout.length_bytes
                );
                assert_eq!(root.first_lba * SECTOR_BYTES, layout.offset_bytes);
                assert_eq!(root.part_guid.to_string(), layout.partition_uuid);
                assert_eq!(root.part_type_guid, gpt::partition_types::LINUX_FS);
                assert_eq!(root.name, "root");
            }
        }
    }
}
