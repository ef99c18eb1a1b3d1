//! Reads and writes qcow2, QEMU's disk image format (its `docs/interop/qcow2.txt`).
//!
//! A qcow2 file stores a virtual disk in *clusters*, usually of 64 KiB. Two levels of tables translate a *disk offset*,
//! which the guest uses, to a *file offset*: the L1 table points to L2 tables, and each L2 entry describes one cluster.
//! A cluster that the file does not contain is read from the *backing file*, or as zeros if there is none. An image
//! with a backing file is an *overlay*. All numbers are big-endian.
//!
//! fleetbox does not run `qemu-img`, because a user of cloud-hypervisor need not have it. Of the existing crates,
//! `imago` does not read zstd clusters, and `qcow2-rs` silently returned zeros instead of data.
//!
//! Every read passes through `header`, which validates the file, then `table`, which locates the clusters, and then
//! `cluster` if they are compressed. Two modules build on these:
//!
//! - `convert` writes a whole image out as a sparse raw file, once per download or import.
//! - `chain` reads a VM's stack of overlays in place, and writes to the top one.
//!
//! Images are untrusted, so these modules read them through [`QcowSource`], which checks each offset against the
//! file's length.

mod chain;
mod cluster;
mod convert;
mod header;
mod table;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use self::header::BackingFileName;
use crate::base::error::{Error, ErrorKind, Result};
pub(crate) use chain::{DiskChain, WritableChain};
pub(crate) use convert::{convert, convert_chain, convert_open, disk_bytes};

/// The first four bytes of every qcow2 file.
pub(crate) const MAGIC: [u8; 4] = *b"QFI\xfb";
/// The format's limit on `backing_file_size`.
const BACKING_NAME_BYTES_MAX: u32 = 1023;

/// An open image file, with bounds-checked reads and errors that name it.
pub(crate) struct QcowSource<'a> {
    file: &'a File,
    path: &'a Path,
    length_bytes: u64,
}

impl<'a> QcowSource<'a> {
    pub(crate) fn new(file: &'a File, path: &'a Path) -> Result<Self> {
        let length_bytes = file.metadata().map_err(|e| Error::io("read the image", path, e))?.len();
        Ok(Self { file, path, length_bytes })
    }

    /// Fills `buffer`. Reading beyond the end of the file is an error.
    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        if offset.checked_add(buffer.len() as u64).is_none_or(|end| end > self.length_bytes) {
            return Err(self.damaged("it refers to data beyond its end (it may be truncated)"));
        }
        self.file
            .read_exact_at(buffer, offset)
            .map_err(|e| Error::io("read the image", self.path, e))
    }

    /// The number of bytes between `offset` and the end of the file.
    fn bytes_from(&self, offset: u64) -> usize {
        usize::try_from(self.length_bytes.saturating_sub(offset)).unwrap_or(usize::MAX)
    }

    /// Reads clusters that are contiguous in the file.
    fn read_clusters(&self, clusters: &mut [u8], offset: u64, cluster_bytes: usize) -> Result<()> {
        // QEMU does not pad the file, so its last cluster may end early and reads as zeros from there. If a whole
        // cluster is missing, the file is truncated. It gets no padding, so that `read_at` reports the error.
        let missing_bytes = clusters.len().saturating_sub(self.bytes_from(offset));
        let padding_bytes = if missing_bytes < cluster_bytes { missing_bytes } else { 0 };

        let (data, padding) = clusters.split_at_mut(clusters.len() - padding_bytes);
        padding.fill(0);
        self.read_at(data, offset)
    }

    fn is_qcow2(&self) -> Result<bool> {
        let mut magic = [0; MAGIC.len()];
        let length = magic.len().min(self.bytes_from(0));
        self.read_at(&mut magic[..length], 0)?;
        Ok(magic == MAGIC)
    }

    /// Reads the name of the backing file. Refuses a name that leads out of the image's own directory.
    fn backing_name(&self, backing: BackingFileName) -> Result<String> {
        let mut name = vec![0; backing.name_bytes.min(BACKING_NAME_BYTES_MAX) as usize];
        self.read_at(&mut name, backing.name_offset)?;
        let name = String::from_utf8_lossy(&name).into_owned();

        if name.is_empty() || name.contains(['/', '\0']) || name == ".." || name == "." {
            let name = name.escape_debug();
            return Err(
                self.unsupported(&format!("its backing file {name} is in another directory"))
            );
        }
        Ok(name)
    }

    /// The error for a failed write of the raw copy.
    fn write_failed(&self, error: std::io::Error) -> Error {
        Error::io("unpack the image", self.path, error)
    }

    /// The error for a feature that this reader does not support.
    ///
    /// The hint deliberately does not suggest a converter. Such a program would copy any file that the image refers to,
    /// such as `/etc/shadow`, into the guest's disk.
    pub(crate) fn unsupported(&self, reason: &str) -> Error {
        self.damaged(reason).hint(
            "ask the publisher for a self-contained raw or plain qcow2 image. Convert it yourself only if you trust \
             the publisher, because an image can refer to any file on this host",
        )
    }

    /// The error for an image that violates the format.
    pub(crate) fn damaged(&self, reason: &str) -> Error {
        let message = format!("cannot read the qcow2 image {}", self.path.display());
        Error::new(ErrorKind::ImageUnreadable, message)
            .because(reason)
            .hint("the file may be incomplete; download or copy it again")
    }
}

/// Fuzzes the readers against each other. Converting `data` and reading it as an overlay on an empty file must give the
/// same disk. So must `qemu-img`, if it is on `PATH` and accepts the image.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    /// Only the header is read if the disk is larger than this.
    const SIZE_BYTES_MAX: u64 = 16 << 20;
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    std::fs::write(path("image"), data).expect("room");
    std::fs::write(path("nothing"), "").expect("room");

    let file = File::open(path("image")).expect("the image");
    let source = QcowSource::new(&file, dir.path()).expect("the image");
    let Ok(header) = header::QcowHeader::read_overlay(&source) else { return };
    if header.size_bytes > SIZE_BYTES_MAX {
        return;
    }

    let create = |name| File::create_new(path(name)).expect("a file");
    let cancel = crate::base::work::Cancel::default();
    if convert(&path("image"), &create("ours"), |_, _| {}, &cancel).is_err() {
        return;
    }
    let read = |name| std::fs::read(path(name)).expect("a file");
    let ours = read("ours");

    let chain = DiskChain::open(dir.path(), &path("nothing"), [&path("image")]);
    let chain = chain.expect("what can be converted can be read");
    let mut bytes = vec![1; chain.length_bytes() as usize];
    chain.read(&mut bytes, 0).expect("what can be converted can be read");
    assert!(ours.starts_with(&bytes), "reading the image as an overlay gives a different disk");

    if fuzz_reads_with_qemu(&path("image"), &path("theirs")) {
        let theirs = read("theirs");
        assert!(ours.starts_with(&theirs), "QEMU reads a different disk");
        // If the disk's size is not a whole number of sectors, we round it up and QEMU rounds it down.
        let padding_bytes = ours.len() as u64 - header.size_bytes;
        assert_eq!(ours.len() - theirs.len(), if padding_bytes == 0 { 0 } else { 512 });
    }
}

/// Converts the image with `qemu-img`. The image must not refer to another file, because QEMU would read that file.
#[cfg(feature = "unstable-fuzz")]
fn fuzz_reads_with_qemu(image: &Path, raw: &Path) -> bool {
    use std::process::{Command, Stdio};
    #[expect(clippy::disallowed_methods, reason = "it is not a VMM, and it is waited for here")]
    let mut qemu = Command::new("timeout");
    qemu.args(["10", "qemu-img", "convert", "-f", "qcow2", "-O", "raw"]).args([image, raw]);
    qemu.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    qemu.status().is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests;
