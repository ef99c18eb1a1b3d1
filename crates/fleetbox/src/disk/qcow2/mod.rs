//! Owns reading qcow2 images, writing to a VM's overlay, and writing an image, or several overlays on a raw image, as
//! one sparse raw file. It must not trust any byte of an image, and must not know where images come from.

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

/// An image file whose tables may name wrong offsets.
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

    /// Fills `buffer`. Data beyond the end of the file is an error.
    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        if offset.checked_add(buffer.len() as u64).is_none_or(|end| end > self.length_bytes) {
            return Err(self.damaged("it refers to data beyond its end (it may be truncated)"));
        }
        self.file
            .read_exact_at(buffer, offset)
            .map_err(|e| Error::io("read the image", self.path, e))
    }

    /// Reads neighbouring clusters. QEMU does not pad the file: its last cluster may end early and reads as zeros from
    /// there.
    fn read_clusters(&self, clusters: &mut [u8], offset: u64, cluster_bytes: usize) -> Result<()> {
        let rest = usize::try_from(self.length_bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let missing = clusters.len().saturating_sub(rest);
        let padding = if missing < cluster_bytes { missing } else { 0 };
        let (data, padding) = clusters.split_at_mut(clusters.len() - padding);
        padding.fill(0);
        self.read_at(data, offset)
    }

    fn is_qcow2(&self) -> Result<bool> {
        let mut begin = [0; MAGIC.len()];
        let length = begin.len().min(usize::try_from(self.length_bytes).unwrap_or(usize::MAX));
        self.read_at(&mut begin[..length], 0)?;
        Ok(begin == MAGIC)
    }

    /// The name of the backing file, which must be in the image's own directory.
    fn backing_name(&self, backing: BackingFileName) -> Result<String> {
        // The format allows no longer name.
        let mut name = vec![0; backing.name_bytes.min(1023) as usize];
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

    fn write_failed(&self, error: std::io::Error) -> Error {
        Error::io("unpack the image", self.path, error)
    }

    /// The error for a feature that this reader does not support. The hint names no program that supports it: such a
    /// program would copy any file that the image names, such as `/etc/shadow`, into the guest's disk.
    pub(crate) fn unsupported(&self, what: &str) -> Error {
        self.damaged(what).hint(
            "ask the publisher for a self-contained raw or plain qcow2 image. Convert it yourself only if you trust \
             the publisher, because an image can refer to any file on this host",
        )
    }

    pub(crate) fn damaged(&self, what: &str) -> Error {
        let message = format!("cannot read the qcow2 image {}", self.path.display());
        Error::new(ErrorKind::ImageUnreadable, message)
            .because(what)
            .hint("the file may be incomplete; download or copy it again")
    }
}

/// Converts the disk in a qcow2 file, and reads it as an overlay on an empty file. Both must give the same disk, and so
/// must `qemu-img` if it is on PATH and reads the file, too.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    /// Only the header is read if the disk is larger than this.
    const SIZE_BYTES_MAX: u64 = 16 << 20;
    let place = tempfile::tempdir().expect("a directory");
    let at = |name: &str| place.path().join(name);
    std::fs::write(at("image"), data).expect("room");
    std::fs::write(at("nothing"), "").expect("room");
    let file = File::open(at("image")).expect("the image");
    let source = QcowSource::new(&file, place.path()).expect("the image");
    let Ok(header) = header::QcowHeader::read_overlay(&source) else { return };
    if header.size_bytes > SIZE_BYTES_MAX {
        return;
    }
    let make = |name| File::create_new(at(name)).expect("a file");
    let cancel = crate::base::work::Cancel::default();
    if convert(&at("image"), &make("ours"), |_, _| {}, &cancel).is_err() {
        return;
    }
    let read = |name| std::fs::read(at(name)).expect("a file");
    let ours = read("ours");
    let chain = DiskChain::open(place.path(), &at("nothing"), [&at("image")]);
    let chain = chain.expect("what can be converted can be read");
    let mut bytes = vec![1; chain.length_bytes() as usize];
    chain.read(&mut bytes, 0).expect("what can be converted can be read");
    assert!(ours.starts_with(&bytes), "the disk is another when it is read as an overlay");
    if fuzz_reads_with_qemu(&at("image"), &at("theirs")) {
        let theirs = read("theirs");
        // QEMU leaves out the last sector of a disk whose size ends within it.
        assert!(ours.starts_with(&theirs), "QEMU reads another disk");
        let rounded = ours.len() as u64 - header.size_bytes;
        assert_eq!(ours.len() - theirs.len(), if rounded == 0 { 0 } else { 512 });
    }
}

/// Converts the image with `qemu-img`. The caller passes only images that name no other file: QEMU would read that.
#[cfg(feature = "unstable-fuzz")]
fn fuzz_reads_with_qemu(image: &Path, raw: &Path) -> bool {
    use std::process::{Command, Stdio};
    #[expect(
        clippy::disallowed_methods,
        reason = "it is no monitor, and nothing of ours outlives it"
    )]
    let mut qemu = Command::new("timeout");
    qemu.args(["10", "qemu-img", "convert", "-f", "qcow2", "-O", "raw"]).args([image, raw]);
    qemu.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    qemu.status().is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests;
