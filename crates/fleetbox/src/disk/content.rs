//! Identifies a file by the *signatures*, or magic numbers, in its first bytes. Its name is never trusted.
//!
//! The result decides how an image is unpacked. Unusable formats are recognized too, so that an error can say that a
//! download is, for example, an HTML page or a VMDK disk. Nothing here does I/O.

use super::qcow2;

/// How many bytes are needed to identify a file. The signature of btrfs is the furthest in.
pub(crate) const HEAD_BYTES: usize = 0x1_0048;

/// The format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// A raw disk: it starts with a boot sector, a partition table or a file system.
    Raw,
    Qcow2,
    /// A compressed file, which may contain anything.
    Packed(Packing),
    Tar,
    /// Not usable as an image. The text completes the sentence "the file is …".
    Other(&'static str),
}

/// How a file is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packing {
    Gzip,
    Xz,
    Zstd,
}

/// The offsets and signatures of *containers*: formats that may have a disk inside, but are not raw disks.
const CONTAINER_SIGNATURES: [(usize, &[u8], Content); 17] = [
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
];

/// The same for formats that have nothing to do with disks.
const UNRELATED_SIGNATURES: [(usize, &[u8], Content); 4] = [
    (0, b"\x7fELF", Content::Other("an executable")),
    (0, b"!<arch>\n", Content::Other("an archive or a Debian package")),
    (0, b"%PDF-", Content::Other("a PDF document")),
    (0, b"<?xml", Content::Other("an XML document")),
];

/// A raw disk has no signature of its own, so it is recognized by what it contains.
const DISK_SIGNATURES: [(usize, &[u8]); 14] = [
    (0x1fe, b"\x55\xaa"),                          // a boot sector: MBR, FAT or NTFS
    (0x200, b"EFI PART"),                          // GPT
    (0x1000, b"EFI PART"),                         // GPT with 4 KiB sectors
    (0x438, b"\x53\xef"),                          // ext2, ext3 or ext4
    (0, b"XFSB"),                                  // XFS
    (0x1_0040, b"_BHRfS_M"),                       // btrfs
    (0x400, b"\x10\x20\xf5\xf2"),                  // F2FS
    (0x8001, b"CD001"),                            // ISO 9660
    (0, b"hsqs"),                                  // squashfs
    (0x400, b"\xe2\xe1\xf5\xe0"),                  // EROFS
    (0x200, b"LABELONE"),                          // LVM
    (0, b"LUKS\xba\xbe"),                          // LUKS
    (0x1000, b"\xfc\x4e\x2b\xa9"),                 // Linux software RAID
    (0x1018, b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca"), // bcachefs
];

impl Content {
    /// Identifies a file. `head` is its first [`HEAD_BYTES`], or the whole file if that is shorter.
    pub(crate) fn of(head: &[u8]) -> Self {
        let has_signature = |offset: usize, signature: &[u8]| {
            head.get(offset..).is_some_and(|rest| rest.starts_with(signature))
        };
        // Try file formats first. Their content could contain one of the short disk signatures as well.
        for (offset, signature, content) in
            CONTAINER_SIGNATURES.into_iter().chain(UNRELATED_SIGNATURES)
        {
            if has_signature(offset, signature) {
                return content;
            }
        }
        if DISK_SIGNATURES.into_iter().any(|(offset, signature)| has_signature(offset, signature)) {
            return Self::Raw;
        }
        Self::Other(describe_unknown(head))
    }
}

/// Describes a file that has no known signature.
fn describe_unknown(head: &[u8]) -> &'static str {
    const HTML_DOCTYPE: &[u8] = b"<!doctype html";
    let text = head.trim_ascii_start();
    let start = text[..text.len().min(HTML_DOCTYPE.len())].to_ascii_lowercase();

    if start.starts_with(HTML_DOCTYPE) || start.starts_with(b"<html") {
        "an HTML page"
    } else if head.is_empty() {
        "an empty file"
    } else if head.iter().all(|byte| *byte == 0) {
        "an empty disk"
    } else if head.iter().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace()) {
        "a text file"
    } else {
        "unrecognized data (no partition table and no known file system)"
    }
}

/// Names the format of a file that is a container other than qcow2. Attaching such a file as a raw disk is probably a
/// mistake, because the guest would see the container instead of the disk inside.
///
/// Everything else gives `None`, even unrecognized data. Unlike an image, an extra disk need not boot, and may contain
/// any bytes.
pub(crate) fn foreign_container(head: &[u8]) -> Option<&'static str> {
    let content = Content::of(head);
    match content {
        Content::Raw | Content::Qcow2 => None,
        Content::Packed(Packing::Gzip) => Some("a gzip file"),
        Content::Packed(Packing::Xz) => Some("an xz file"),
        Content::Packed(Packing::Zstd) => Some("a zstd file"),
        Content::Tar => {
            // An OVA is a tar archive whose first file is an `.ovf`. Any other archive is allowed, because a guest may
            // read it straight from the device.
            let first_name = head.split(|byte| *byte == 0).next()?;
            first_name.ends_with(b".ovf").then_some("an OVA archive")
        }
        Content::Other(description) => {
            let is_container = CONTAINER_SIGNATURES.iter().any(|(.., known)| *known == content);
            is_container.then_some(description)
        }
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
        for (place, mark, content) in CONTAINER_SIGNATURES.into_iter().chain(UNRELATED_SIGNATURES) {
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
