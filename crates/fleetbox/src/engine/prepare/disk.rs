//! Creates a VM's disk as an empty qcow2 overlay. It writes the format itself rather than running `qemu-img`, because a
//! host that uses another VMM, such as cloud-hypervisor, need not have QEMU's tools.
//!
//! An *overlay* stores only what the guest writes, and reads everything else from its *backing file*. The image is
//! therefore never copied or changed. A qcow2 file consists of *clusters*, and an empty one needs only these:
//!
//! ```text
//! 0    the header, followed by the backing file's format and name
//! 1    the refcount table, which points to cluster 2
//! 2    the only refcount block, which marks these clusters as used
//! 3…   the L1 table, the top level of the map from guest offsets to clusters; all zeros, since nothing is mapped
//! ```
//!
//! `write_atomic` writes each new file under a temporary name and renames it, so a partial disk is never visible.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::padding::pad_to;
use crate::model::record::VmRecord;
use crate::store::whole::write_atomic;
use crate::sys::nofollow;

const SECTOR_BYTES: u64 = 512;
const CLUSTER_BITS: u32 = 16;
const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
/// The size of an entry in the L1 and L2 tables.
const TABLE_ENTRY_BYTES: u64 = 8;
/// How much of the disk one L1 entry covers. It points to one cluster of L2 entries, each of which maps one cluster.
const BYTES_PER_L1_ENTRY: u64 = CLUSTER_BYTES / TABLE_ENTRY_BYTES * CLUSTER_BYTES;

const HEADER_BYTES: u32 = 104;
const EXTENSION_BACKING_FORMAT: u32 = 0xe279_2aca;
/// The backing file's name comes after the header and three 8-byte fields: the type and length of the backing format
/// extension, its padded data, and the zeros that end the list of extensions.
const BACKING_NAME_OFFSET: u32 = HEADER_BYTES + 3 * 8;
/// QEMU rejects longer backing file names.
const BACKING_PATH_MAX: usize = 1023;

const REFCOUNT_TABLE_OFFSET: u64 = CLUSTER_BYTES;
const REFCOUNT_BLOCK_OFFSET: u64 = 2 * CLUSTER_BYTES;
/// The number of clusters before the L1 table.
const FIXED_CLUSTERS: u64 = 3;

/// Writes an empty root disk for the VM at `path`. It is backed by the VM's topmost layer, or by its image if it has no
/// layers. *Layers* are read-only overlays in the same directory, which lie between the image and this disk. A VM
/// without an image, as on the fake backend, gets no disk.
pub(crate) fn create_for(record: &VmRecord, path: &Path) -> Result<()> {
    if record.image_path.as_os_str().is_empty() {
        return Ok(());
    }
    let size_bytes = u64::from(record.spec.disk_gib) << 30;
    // The layers are listed from the top down.
    match record.layers.first() {
        Some(layer) => create_overlay_on_layer(path, layer, size_bytes),
        None => create_overlay(path, &record.image_path, size_bytes),
    }
}

/// Writes an empty overlay at `path` that is backed by the raw image `backing`. The image must stay where it is,
/// unchanged, for as long as the overlay is used.
pub(crate) fn create_overlay(path: &Path, backing: &Path, size_bytes: u64) -> Result<()> {
    let metadata = backing.metadata().map_err(|e| Error::io("open the image", backing, e))?;
    if size_bytes < metadata.len() {
        let image_gib = metadata.len().div_ceil(1 << 30);
        return Err(Error::new(
            ErrorKind::InvalidSpec,
            format!(
                "a {} MiB disk is too small for its {} MiB image",
                size_bytes >> 20,
                metadata.len() >> 20
            ),
        )
        .hint(format!("use a disk of {image_gib} GiB or more")));
    }

    let name = backing.as_os_str().as_bytes();
    if !backing.is_absolute() || name.len() > BACKING_PATH_MAX {
        return Err(Error::new(
            ErrorKind::InvalidPath,
            format!("the image path {} is relative or too long", backing.display()),
        )
        .hint("move the state directory (FLEETBOX_HOME) or the image to a shorter absolute path"));
    }
    write_atomic(path, &render(name, "raw", size_bytes))
}

/// Writes an empty overlay that is backed by another overlay. `layer` is that file's name in the same directory.
pub(crate) fn create_overlay_on_layer(path: &Path, layer: &str, size_bytes: u64) -> Result<()> {
    write_atomic(path, &render(layer.as_bytes(), "qcow2", size_bytes))
}

/// Writes an empty qcow2 file whose header names no backing file. It is either a blank disk, or an overlay whose
/// backing file is passed to the VMM separately.
pub(crate) fn create_empty(path: &Path, size_bytes: u64) -> Result<()> {
    // `render` always writes a backing format, but that has no effect without a backing file's name.
    write_atomic(path, &render(b"", "raw", size_bytes))
}

/// Updates the image path in an overlay's header after the state directory has moved. Only cloud-hypervisor takes the
/// image's path from that header.
pub(crate) fn point_at_image(overlay: &Path, image: &Path) -> Result<()> {
    set_backing_name(overlay, image.as_os_str().as_bytes())
        .map_err(|e| Error::io("update the image path in", overlay, e))
}

fn set_backing_name(overlay: &Path, name: &[u8]) -> std::io::Result<()> {
    // The positions of the two header fields that locate the name.
    const OFFSET_FIELD: u64 = 8;
    const LENGTH_FIELD: u64 = 16;

    let file = nofollow::open_file(overlay, OFlags::RDONLY)?;
    let mut offset = [0; 8];
    let mut length = [0; 4];
    file.read_exact_at(&mut offset, OFFSET_FIELD)?;
    file.read_exact_at(&mut length, LENGTH_FIELD)?;
    let offset = u64::from_be_bytes(offset);
    let length = u32::from_be_bytes(length) as usize;

    // A VMM may have rewritten the header, so check that the new name would stay within the first cluster.
    let allowed_offsets = u64::from(HEADER_BYTES)..CLUSTER_BYTES - BACKING_PATH_MAX as u64;
    if !allowed_offsets.contains(&offset) || name.len() > BACKING_PATH_MAX {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    let mut current_name = vec![0; length.min(BACKING_PATH_MAX)];
    file.read_exact_at(&mut current_name, offset)?;
    if current_name == name {
        return Ok(());
    }

    // This needs no lock: concurrent starts write the same bytes, and the next start repeats an interrupted update.
    let file = nofollow::open_file(overlay, OFlags::RDWR)?;
    file.write_all_at(name, offset)?;
    file.write_all_at(&(name.len() as u32).to_be_bytes(), LENGTH_FIELD)
}

/// Returns the bytes of an empty qcow2 file, with the tables that the guest's first write needs.
fn render(backing_name: &[u8], backing_format: &str, size_bytes: u64) -> Vec<u8> {
    let size_bytes = size_bytes.next_multiple_of(SECTOR_BYTES);
    let l1_entries = size_bytes.div_ceil(BYTES_PER_L1_ENTRY).max(1);
    let clusters = FIXED_CLUSTERS + (l1_entries * TABLE_ENTRY_BYTES).div_ceil(CLUSTER_BYTES);
    let backing_name_offset = if backing_name.is_empty() { 0 } else { BACKING_NAME_OFFSET };

    // The header.
    let mut file = Vec::new();
    file.extend(b"QFI\xfb");
    file.extend(3u32.to_be_bytes()); // version
    file.extend(u64::from(backing_name_offset).to_be_bytes());
    file.extend((backing_name.len() as u32).to_be_bytes());
    file.extend(CLUSTER_BITS.to_be_bytes());
    file.extend(size_bytes.to_be_bytes());
    file.extend(0u32.to_be_bytes()); // not encrypted
    file.extend((l1_entries as u32).to_be_bytes());
    file.extend((FIXED_CLUSTERS * CLUSTER_BYTES).to_be_bytes()); // offset of the L1 table
    file.extend(REFCOUNT_TABLE_OFFSET.to_be_bytes());
    file.extend(1u32.to_be_bytes()); // clusters in the refcount table
    file.extend([0; 12]); // no snapshots
    file.extend([0; 24]); // no feature flags
    file.extend(4u32.to_be_bytes()); // refcounts are 2^4 bits wide
    file.extend(HEADER_BYTES.to_be_bytes());

    // The backing file. The zero padding also ends the list of extensions.
    file.extend(EXTENSION_BACKING_FORMAT.to_be_bytes());
    file.extend((backing_format.len() as u32).to_be_bytes());
    file.extend(backing_format.bytes());
    pad_to(&mut file, BACKING_NAME_OFFSET as usize, 0);
    file.extend(backing_name);

    // The refcount table needs only one entry: a block covers 32,768 clusters, and even the L1 table of a 64 TiB disk
    // takes only 16.
    pad_to(&mut file, REFCOUNT_TABLE_OFFSET as usize, 0);
    file.extend(REFCOUNT_BLOCK_OFFSET.to_be_bytes());
    pad_to(&mut file, REFCOUNT_BLOCK_OFFSET as usize, 0);
    for _ in 0..clusters {
        file.extend(1u16.to_be_bytes());
    }

    // The rest of the refcount block, and the empty L1 table.
    pad_to(&mut file, (clusters * CLUSTER_BYTES) as usize, 0);
    file
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    fn raw(dir: &Path, size_bytes: u64) -> std::path::PathBuf {
        let path = dir.join("base.raw");
        std::fs::File::create(&path).unwrap().set_len(size_bytes).unwrap();
        path
    }

    #[test]
    fn an_overlay_follows_its_image() {
        let dir = tempfile::tempdir().unwrap();
        let overlay = dir.path().join("disk.qcow2");
        std::fs::write(&overlay, render(b"/old/image.raw", "raw", 1 << 30)).unwrap();
        point_at_image(&overlay, Path::new("/somewhere/else/image.raw")).unwrap();
        assert!(
            std::fs::read(&overlay).unwrap()
                == render(b"/somewhere/else/image.raw", "raw", 1 << 30)
        );
    }

    #[test]
    fn qemu_img_finds_no_fault_at_any_size() {
        let dir = tempfile::tempdir().unwrap();
        let base = raw(dir.path(), 1 << 20);
        let disk = dir.path().join("disk.qcow2");
        for size_bytes in [1 << 20, 20 << 30, 3 << 40, 64 << 40] {
            create_overlay(&disk, &base, size_bytes).unwrap();
            assert_eq!(disk.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            let Ok(check) = Command::new("qemu-img").arg("check").arg(&disk).output() else {
                crate::base::skip::missing("qemu-img");
                return;
            };
            assert!(check.status.success(), "{check:?}");
            let info = Command::new("qemu-img")
                .args(["info", "--output=json"])
                .arg(&disk)
                .output()
                .unwrap();
            let info: serde_json::Value = serde_json::from_slice(&info.stdout).unwrap();
            assert_eq!(info["virtual-size"], size_bytes);
            assert_eq!(info["backing-filename"], base.to_str().unwrap());
            assert_eq!(info["backing-filename-format"], "raw");
        }
    }

    /// However much the guest writes, the file only grows to the disk's size and its tables, less than a thousandth.
    #[test]
    fn a_disk_grows_to_its_size_and_no_further() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk.qcow2");
        let size_bytes: u64 = 256 << 20;
        create_overlay(&disk, &raw(dir.path(), 1 << 20), size_bytes).unwrap();
        let mut qemu_io = Command::new("qemu-io");
        for step in ["write -P 1 0 256M", "discard 0 200M", "write -P 2 0 256M", "write -z 0 256M"]
        {
            qemu_io.args(["-c", step]);
        }
        let Ok(said) = qemu_io.args(["-c", "write -P 3 0 256M"]).arg(&disk).output() else {
            crate::base::skip::missing("qemu-io");
            return;
        };
        assert!(said.status.success(), "{said:?}");
        let most = size_bytes + size_bytes / 1024 + 16 * CLUSTER_BYTES;
        assert!(disk.metadata().unwrap().len() <= most, "{:?}", disk.metadata());
    }

    #[test]
    fn a_disk_smaller_than_its_image_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let base = raw(dir.path(), 3 << 30);
        let disk = dir.path().join("disk.qcow2");
        let error = create_overlay(&disk, &base, 2 << 30).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSpec);
        assert!(error.hint_text().unwrap().contains("3 GiB"), "{error:?}");
        assert!(!disk.exists());
        let error = create_overlay(&disk, &dir.path().join("absent"), 1 << 30).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Io);
    }
}
