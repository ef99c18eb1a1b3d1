//! Opens, hashes and copies a file on the host that the caller names for a VM, such as a kernel or an extra disk.
//!
//! Under sudo, the file is opened with the rights of the invoking user, so that fleetbox reads nothing that this user
//! could not. It is opened once, and the checks and the copy all use that descriptor.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::{content, qcow2, sparse};
use crate::sys::{fd, holes, nofollow, user};

/// An open regular file that is not empty.
pub(crate) struct HostFile<'a> {
    pub file: File,
    path: &'a Path,
    /// The size that its copy will have. For a qcow2 disk, this is the size of the virtual disk.
    pub size_bytes: u64,
    is_qcow2: bool,
    /// A fingerprint of the metadata, which changes when the file is modified or replaced. Unlike `digest`, it costs no
    /// reading, but differs between two copies of the same content.
    pub stamp: String,
}

impl<'a> HostFile<'a> {
    pub(crate) fn open(path: &'a Path) -> Result<Self> {
        let invalid = |problem: &str| {
            let message = format!("the file {} {problem}", path.display());
            Error::new(ErrorKind::InvalidPath, message).hint("check the path")
        };
        let open = || -> io::Result<_> {
            // Without `NONBLOCK`, open(2) would wait if the path is a named pipe.
            let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
            let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
            Ok((file.metadata()?, file))
        };
        let opened = user::as_invoking(open).flatten();
        let (metadata, file) = opened.map_err(|e| invalid("cannot be opened").source(e))?;

        // The path may be stored in the VM's record, which is JSON.
        if path.to_str().is_none() {
            return Err(invalid("has a path that is not valid UTF-8"));
        }
        if !metadata.is_file() {
            return Err(invalid("is not a regular file"));
        }
        let size_bytes = metadata.len();
        if size_bytes == 0 {
            return Err(invalid("is empty"));
        }

        let stamp = format!(
            "{} {size_bytes} {}.{}",
            metadata.ino(),
            metadata.mtime(),
            metadata.mtime_nsec()
        );
        Ok(Self { file, path, size_bytes, is_qcow2: false, stamp })
    }

    /// Opens a raw or qcow2 disk. [`Self::copy`] converts a qcow2 disk to raw. Other disk formats are refused, because
    /// they would be mistaken for raw disks.
    pub(crate) fn open_disk(path: &'a Path) -> Result<Self> {
        /// The signatures of all container formats are within the first sector.
        const HEAD_BYTES: u64 = 512;
        let mut disk = Self::open(path)?;
        let mut head = vec![0; disk.size_bytes.min(HEAD_BYTES) as usize];
        disk.file.read_exact_at(&mut head, 0).map_err(|e| Error::io("read", path, e))?;

        if let Some(container) = content::foreign_container(&head) {
            return Err(Error::refused(
                format!("the file {} is {container}, not a raw or qcow2 disk", path.display()),
                "unpack it, or convert it if you trust its source: `qemu-img convert -O raw`",
            ));
        }
        if head.starts_with(&qcow2::MAGIC) {
            disk.size_bytes = qcow2::disk_bytes(&disk.file, path)?;
            disk.is_qcow2 = true;
        }
        Ok(disk)
    }

    /// Hashes the file's content, without reading its holes.
    ///
    /// The result must not depend on whether zeros are stored or are holes. So the file is divided into chunks at fixed
    /// offsets, and the hash covers its length and each chunk that is not all zeros, together with that chunk's offset.
    pub(crate) fn digest(&self, cancel: &Cancel) -> Result<String> {
        const CHUNK_BYTES: u64 = 1 << 20;
        let read_failed = |e| Error::io("read", self.path, e);
        // This is not `size_bytes`, which for a qcow2 file is the size of the disk inside.
        let file_bytes = self.file.metadata().map_err(read_failed)?.len();
        let zeros = vec![0; CHUNK_BYTES as usize];
        let mut buffer = zeros.clone();
        let mut hash = Sha256::new();
        hash.update(file_bytes.to_le_bytes());

        let mut offset = 0;
        while offset < file_bytes
            && let Some(data) = holes::next_data_range(&self.file, offset).map_err(read_failed)?
        {
            cancel.check()?;
            // Jump to the chunk in which the next data starts.
            offset = data.start - data.start % CHUNK_BYTES;
            let chunk = &mut buffer[..file_bytes.saturating_sub(offset).min(CHUNK_BYTES) as usize];
            self.file.read_exact_at(chunk, offset).map_err(read_failed)?;
            if *chunk != zeros[..chunk.len()] {
                hash.update(offset.to_le_bytes());
                hash.update(&*chunk);
            }
            offset += CHUNK_BYTES;
        }
        Ok(crate::base::text::hex(&hash.finalize()))
    }

    /// Refuses a file that a VMM has locked, because a copy of a disk in use might be inconsistent.
    pub(crate) fn check_unused(&self) -> Result<()> {
        // Some file systems do not support locks, so an error counts as "not locked".
        if !fd::is_locked(&self.file).unwrap_or(false) {
            return Ok(());
        }
        let message = format!("the file {} is in use", self.path.display());
        Err(Error::new(ErrorKind::Conflict, message).hint("first stop the VM that is using it"))
    }

    /// Writes a sparse copy to the new file `to`, and syncs it.
    pub(crate) fn copy(&self, to: &Path, cancel: &Cancel) -> Result<()> {
        let write_failed = |e| Error::io("write", to, e);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        let target = nofollow::open_file(to, flags).map_err(write_failed)?;
        if self.is_qcow2 {
            qcow2::convert_open(&self.file, self.path, &target, cancel)?;
        } else {
            sparse::copy_into(&self.file, self.path, &target, |_, _| cancel.check())?;
        }
        target.sync_all().map_err(write_failed)
    }
}

#[cfg(test)]
mod tests {
    use crate::api::vm::builder::VmBuilder;

    #[test]
    fn no_path_leaves_a_writable_mount_by_a_link() {
        let [work, secret] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let at = |name: &str| work.path().join(name);
        std::fs::create_dir(at("build")).unwrap();
        std::os::unix::fs::symlink(secret.path(), at("out")).unwrap();
        std::os::unix::fs::symlink("build", at("latest")).unwrap();
        std::os::unix::fs::symlink(at("out/key"), secret.path().join("own")).unwrap();
        let new = || VmBuilder::new("web".into());
        let vm = || new().mount(work.path(), "/src");
        for vm in [
            vm().mount(at("out"), "/out"),
            vm().fixture(at("out/"), "/out"),
            vm().initrd(at("out/key")),
            vm().initrd(secret.path().join("own")),
        ] {
            let error = vm.request().unwrap_err();
            assert!(error.message().contains("/out points outside"), "{error}");
        }
        let read_only = new().mount_read_only(work.path(), "/src").initrd(at("out/key"));
        for vm in [read_only, vm().mount(at("latest"), "/out"), vm().kernel(at("../kernel"))] {
            vm.request().unwrap();
        }
    }
}
