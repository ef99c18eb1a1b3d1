//! Owns telling what a file is by its first bytes: a disk, a packed disk, or something else that has a name. It must not
//! trust a file's name, nor read more than the first bytes.

use super::qcow2;

/// The number of first bytes that tell what a file is. The last mark is that of btrfs.
pub(crate) const HEAD_BYTES: usize = 0x1_0048;

/// What a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// A raw disk: it has a boot sector, a partition table or a file system.
    Raw,
    Qcow2,
    Packed(Packing),
    Tar,
    /// No disk that can be used; the text completes "the file is …".
    Other(&'static str),
}

/// How a file is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packing {
    Gzip,
    Xz,
    Zstd,
}

/// So many of the first [`FILE_SIGNATURES`] may hold a disk.
const DISK_CONTAINER_COUNT: usize = 17;
/// The marks of files that are no raw disks, each with its place.
const FILE_SIGNATURES: [(usize, &[u8], Content); 21] = [
    (0, &qcow2::MAGIC, Content::Qcow2),
    (0, b"\x1f\x8b", Content::Packed(Packing::Gzip)),
    (0, b"\xfd7zXZ\0", Content::Packed(Packing::Xz)),
    (0, b"\x28\xb5\x2f\xfd", Content::Packed(Packing::Zstd)),
    (257, b"ustar", Content::Tar),
    (0, b"BZh", Content::Other("a bzip2 file")),
    (0, b"PK\x03\x04", Content::Other("a zip archive")),
    (0, b"7z\xbc\xaf\x27\x1c", Content::Other("a 7-Zip archive")),
    (0, b"Rar!\x1a\x07", Content::Other("a RAR archive")),
    (0x40, b"\x7f\x10\xda\xbe", Content::Other("a VDI disk")),
    (0, b"KDMV", Content::Other("a VMDK disk")),
    (0, b"# Disk DescriptorFile", Content::Other("a VMDK descriptor file")),
    (0, b"QED\0", Content::Other("a QED disk")),
    (0, b"vhdxfile", Content::Other("a VHDX disk")),
    (0, b"conectix", Content::Other("a VHD disk")),
    (0, b"WithoutFreeSpace", Content::Other("a Parallels disk")),
    (0, b"WithouFreSpacExt", Content::Other("a Parallels disk")),
    (0, b"\x7fELF", Content::Other("an executable")),
    (0, b"!<arch>\n", Content::Other("an archive or a Debian package")),
    (0, b"%PDF-", Content::Other("a PDF document")),
    (0, b"<?xml", Content::Other("an XML document")),
];

/// The marks of boot sectors, partition tables and file systems, each with its place.
const DISK_SIGNATURES: [(usize, &[u8]); 14] = [
    // An MBR, the protective one of a GPT, FAT and NTFS.
    (0x1fe, b"\x55\xaa"),
    (0x200, b"EFI PART"),
    (0x1000, b"EFI PART"),
    // ext2 to ext4, XFS, btrfs, F2FS.
    (0x438, b"\x53\xef"),
    (0, b"XFSB"),
    (0x1_0040, b"_BHRfS_M"),
    (0x400, b"\x10\x20\xf5\xf2"),
    // ISO 9660, squashfs, EROFS.
    (0x8001, b"CD001"),
    (0, b"hsqs"),
    (0x400, b"\xe2\xe1\xf5\xe0"),
    // LVM, LUKS, Linux's software RAID, bcachefs.
    (0x200, b"LABELONE"),
    (0, b"LUKS\xba\xbe"),
    (0x1000, b"\xfc\x4e\x2b\xa9"),
    (0x1018, b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca"),
];

impl Content {
    /// What a file with these first bytes is. `head` has [`HEAD_BYTES`], or the whole file if that is shorter.
    pub(crate) fn of(head: &[u8]) -> Self {
        let has =
            |at: usize, mark: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(mark));
        if let Some((.., content)) = FILE_SIGNATURES.iter().find(|(at, mark, _)| has(*at, mark)) {
            return *content;
        }
        if DISK_SIGNATURES.iter().any(|(at, mark)| has(*at, mark)) {
            return Self::Raw;
        }
        let text = head.trim_ascii_start();
        let text = text[..text.len().min(14)].to_ascii_lowercase();
        Self::Other(if text.starts_with(b"<!doctype html") || text.starts_with(b"<html") {
            "an HTML page"
        } else if head.is_empty() {
            "an empty file"
        } else if head.iter().all(|byte| *byte == 0) {
            "an empty disk"
        } else if head.iter().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace()) {
            "a text file"
        } else {
            "unrecognized data (no partition table and no known file system)"
        })
    }
}

/// The name of the format that a file with these first bytes has, if it may hold a disk and is not qcow2.
pub(crate) fn foreign_container(head: &[u8]) -> Option<&'static str> {
    match Content::of(head) {
        Content::Packed(Packing::Gzip) => Some("a gzip file"),
        Content::Packed(Packing::Xz) => Some("an xz file"),
        Content::Packed(Packing::Zstd) => Some("a zstd file"),
        // A guest may read any other tar archive straight from its device.
        Content::Tar if head.split(|byte| *byte == 0).next()?.ends_with(b".ovf") => {
            Some("an OVA archive")
        }
        Content::Other(what)
            if FILE_SIGNATURES[..DISK_CONTAINER_COUNT]
                .iter()
                .any(|(.., known)| *known == Content::Other(what)) =>
        {
            Some(what)
        }
        _ => None,
    }
}

/// A disk for tests: a boot sector, and `byte` everywhere else.
#[cfg(test)]
pub(crate) fn disk_of(byte: u8, length: usize) -> Vec<u8> {
    let mut disk = vec![byte; length];
    disk[0x1fe..0x200].copy_from_slice(b"\x55\xaa");
    disk
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_what_it_contains() {
        let at = |place: usize, mark: &[u8]| {
            let mut head = vec![1; place];
            head.extend(mark);
            head.resize(HEAD_BYTES, 0);
            Content::of(&head)
        };
        for (place, mark) in DISK_SIGNATURES {
            assert_eq!(at(place, mark), Content::Raw, "{mark:?}");
        }
        for (place, mark, content) in FILE_SIGNATURES {
            assert_eq!(at(place, mark), content, "{mark:?}");
        }
        for (head, name) in [
            (&b"\n <HTML><body>"[..], "an HTML page"),
            (b"<!doctype HTML>", "an HTML page"),
            (b"404 page not found\n", "a text file"),
            (b"", "an empty file"),
            (&[0; 4096], "an empty disk"),
            (&[7; 4096], "unrecognized data (no partition table and no known file system)"),
        ] {
            assert_eq!(Content::of(head), Content::Other(name));
        }
    }
}
