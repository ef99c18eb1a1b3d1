//! Owns a VM's own disk: an empty qcow2 overlay on a raw image, written in process.
//! It must not copy or change the image.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::padding::pad_to;
use crate::model::record::VmRecord;
use crate::store::whole::write_atomic;
use crate::sys::nofollow;

const CLUSTER_BITS: u32 = 16;
const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
/// The part of the disk that one cluster of 8-byte entries maps, in bytes.
const BYTES_PER_L1_ENTRY: u64 = CLUSTER_BYTES * CLUSTER_BYTES / 8;
const HEADER_BYTES: u32 = 104;
/// QEMU refuses longer names of a backing file.
const BACKING_PATH_MAX: usize = 1023;
const EXTENSION_BACKING_FORMAT: u32 = 0xe279_2aca;

/// The number of clusters before the first-level table: the header, the table of reference counts, and its one block.
const FIXED_CLUSTERS: u64 = 3;

/// Writes an empty disk for the VM at `path`, based on the topmost of its layers, or on its image if it has no
/// layers. A VM that boots no image gets no disk.
pub(crate) fn create_for(record: &VmRecord, path: &Path) -> Result<()> {
    let size_bytes = u64::from(record.spec.disk_gib) << 30;
    match record.layers.first() {
        _ if record.image_path.as_os_str().is_empty() => Ok(()),
        Some(layer) => create_overlay_on_layer(path, layer, size_bytes),
        None => create_overlay(path, &record.image_path, size_bytes),
    }
}

/// Writes an empty disk of `size_bytes` at `path`. It reads as the raw image `backing` until it is written to. The
/// image must stay in its place, unchanged, for as long as the disk is used.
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

/// The same, based on another overlay. `layer` is that overlay's name in the directory of the disk.
pub(crate) fn create_overlay_on_layer(path: &Path, layer: &str, size_bytes: u64) -> Result<()> {
    write_atomic(path, &render(layer.as_bytes(), "qcow2", size_bytes))
}

/// The same without the name of a backing file. The VMM is told what is below it, if anything is.
pub(crate) fn create_empty(path: &Path, size_bytes: u64) -> Result<()> {
    write_atomic(path, &render(b"", "raw", size_bytes))
}

/// Updates the image path in an overlay's header after the state directory has moved. Only cloud-hypervisor reads it.
pub(crate) fn point_at_image(overlay: &Path, image: &Path) -> Result<()> {
    const OFFSET_FIELD: u64 = 8;
    const LENGTH_FIELD: u64 = 16;
    let name = image.as_os_str().as_bytes();
    let update = || -> std::io::Result<()> {
        let file = nofollow::open_file(overlay, OFlags::RDONLY)?;
        let mut offset = [0; 8];
        let mut length = [0; 4];
        file.read_exact_at(&mut offset, OFFSET_FIELD)?;
        file.read_exact_at(&mut length, LENGTH_FIELD)?;
        let offset = u64::from_be_bytes(offset);
        // A VMM may have rewritten the header, and the name must stay inside it.
        let allowed = u64::from(HEADER_BYTES)..CLUSTER_BYTES - BACKING_PATH_MAX as u64;
        if !allowed.contains(&offset) || name.len() > BACKING_PATH_MAX {
            return Err(std::io::ErrorKind::InvalidData.into());
        }
        let mut current = vec![0; BACKING_PATH_MAX.min(u32::from_be_bytes(length) as usize)];
        file.read_exact_at(&mut current, offset)?;
        if current == name {
            return Ok(());
        }
        // Concurrent starts write the same bytes, and an interrupted update is repeated by the next start.
        let file = nofollow::open_file(overlay, OFlags::RDWR)?;
        file.write_all_at(name, offset)?;
        file.write_all_at(&(name.len() as u32).to_be_bytes(), LENGTH_FIELD)
    };
    update().map_err(|e| Error::io("update the image path in", overlay, e))
}

/// Renders the whole file, with the tables that the guest's first write needs. `format` is that of the backing file.
fn render(backing: &[u8], format: &str, size_bytes: u64) -> Vec<u8> {
    let size_bytes = size_bytes.next_multiple_of(512);
    let l1_entries = size_bytes.div_ceil(BYTES_PER_L1_ENTRY).max(1);
    let clusters = FIXED_CLUSTERS + (l1_entries * 8).div_ceil(CLUSTER_BYTES);
    let mut file = Vec::new();
    let backing_offset = HEADER_BYTES + 8 + 8 + 8;
    file.extend(b"QFI\xfb");
    file.extend(3u32.to_be_bytes());
    file.extend(u64::from(if backing.is_empty() { 0 } else { backing_offset }).to_be_bytes());
    file.extend((backing.len() as u32).to_be_bytes());
    file.extend(CLUSTER_BITS.to_be_bytes());
    file.extend(size_bytes.to_be_bytes());
    file.extend(0u32.to_be_bytes()); // not encrypted
    file.extend((l1_entries as u32).to_be_bytes());
    file.extend((FIXED_CLUSTERS * CLUSTER_BYTES).to_be_bytes());
    file.extend(CLUSTER_BYTES.to_be_bytes()); // offset of the table of reference counts
    file.extend(1u32.to_be_bytes()); // its length in clusters
    file.extend([0; 12]); // no snapshots
    file.extend([0; 24]); // no features
    file.extend(4u32.to_be_bytes()); // reference counts of 2^4 bits
    file.extend(HEADER_BYTES.to_be_bytes());
    file.extend(EXTENSION_BACKING_FORMAT.to_be_bytes());
    file.extend((format.len() as u32).to_be_bytes());
    file.extend(format.bytes());
    pad_to(&mut file, backing_offset as usize, 0); // padding, and the end of the extensions
    file.extend(backing);

    pad_to(&mut file, CLUSTER_BYTES as usize, 0);
    file.extend((2 * CLUSTER_BYTES).to_be_bytes());
    pad_to(&mut file, 2 * CLUSTER_BYTES as usize, 0);
    // One block counts 32768 clusters, and the first-level table of 64 TiB needs only 16.
    for _ in 0..clusters {
        file.extend(1u16.to_be_bytes());
    }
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
