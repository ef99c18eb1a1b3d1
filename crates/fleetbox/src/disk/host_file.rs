//! Owns opening and copying the files of the host that a caller names for a VM. Under sudo they are read with the
//! rights of the invoking user.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::{content, qcow2, sparse};
use crate::sys::{fd, nofollow, user};

/// A regular file that is not empty.
pub(crate) struct HostFile<'a> {
    pub file: File,
    path: &'a Path,
    /// The size of its copy.
    pub size_bytes: u64,
    is_qcow2: bool,
    /// A text that differs once the file was changed or replaced.
    pub stamp: String,
}

impl<'a> HostFile<'a> {
    pub(crate) fn open(path: &'a Path) -> Result<Self> {
        let refused =
            |kind, problem| Error::new(kind, format!("the file {} {problem}", path.display()));
        let invalid = |problem| refused(ErrorKind::InvalidPath, problem).hint("check the path");
        let open = || -> io::Result<_> {
            // A pipe in the file's place would make open(2) wait.
            let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
            let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
            Ok((file.metadata()?, file))
        };
        let opened = user::as_invoking(open).flatten();
        let (metadata, file) = opened.map_err(|e| invalid("cannot be opened").source(e))?;
        if path.to_str().is_none() {
            return Err(invalid("has a path that is not valid UTF-8"));
        } else if !metadata.is_file() {
            return Err(invalid("is not a regular file"));
        } else if metadata.len() == 0 {
            return Err(invalid("is empty"));
        }
        let size_bytes = metadata.len();
        let stamp = format!(
            "{} {size_bytes} {}.{}",
            metadata.ino(),
            metadata.mtime(),
            metadata.mtime_nsec()
        );
        Ok(Self { file, path, size_bytes, is_qcow2: false, stamp })
    }

    /// Opens a raw or qcow2 disk, whose copy is raw.
    pub(crate) fn open_disk(path: &'a Path) -> Result<Self> {
        let opened = Self::open(path)?;
        let mut head = vec![0; opened.size_bytes.min(512) as usize];
        opened.file.read_exact_at(&mut head, 0).map_err(|e| Error::io("read", path, e))?;
        if let Some(what) = content::foreign_container(&head) {
            let message = format!("the file {} is {what}, not a raw or qcow2 disk", path.display());
            return Err(Error::refused(
                message,
                "unpack it, or convert it if you trust its source: `qemu-img convert -O raw`",
            ));
        } else if head.starts_with(&qcow2::MAGIC) {
            return Ok(Self {
                size_bytes: qcow2::disk_bytes(&opened.file, path)?,
                is_qcow2: true,
                ..opened
            });
        }
        Ok(opened)
    }

    /// A digest of the content. Holes are not read, and count the same as zeros.
    pub(crate) fn digest(&self, cancel: &Cancel) -> Result<String> {
        const CHUNK_BYTES: u64 = 1 << 20;
        let io = |e| Error::io("read", self.path, e);
        let size_bytes = self.file.metadata().map_err(io)?.len();
        let zeros = vec![0; CHUNK_BYTES as usize];
        let mut buffer = zeros.clone();
        let mut hash = Sha256::new();
        hash.update(size_bytes.to_le_bytes());
        let mut offset = 0;
        while offset < size_bytes
            && let Some(data) = crate::sys::holes::next_part(&self.file, offset).map_err(io)?
        {
            cancel.check()?;
            offset = data.start - data.start % CHUNK_BYTES;
            let chunk = &mut buffer[..size_bytes.saturating_sub(offset).min(CHUNK_BYTES) as usize];
            self.file.read_exact_at(chunk, offset).map_err(io)?;
            if *chunk != zeros[..chunk.len()] {
                hash.update(offset.to_le_bytes());
                hash.update(&*chunk);
            }
            offset += CHUNK_BYTES;
        }
        Ok(crate::base::text::hex(&hash.finalize()))
    }

    /// Refuses a file that a VMM has locked: its copy might be inconsistent.
    pub(crate) fn check_unused(&self) -> Result<()> {
        // A file system may have no locks at all.
        if !fd::is_locked(&self.file).unwrap_or(false) {
            return Ok(());
        }
        let message = format!("the file {} is in use", self.path.display());
        Err(Error::new(ErrorKind::Conflict, message).hint("first stop the VM that is using it"))
    }

    /// Copies the file with its holes, and syncs the copy.
    pub(crate) fn copy(&self, to: &Path, cancel: &Cancel) -> Result<()> {
        let io = |e| Error::io("write", to, e);
        let copy =
            nofollow::open_file(to, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL).map_err(io)?;
        if self.is_qcow2 {
            qcow2::convert_open(&self.file, self.path, &copy, cancel)?;
        } else {
            sparse::copy_into(&self.file, self.path, &copy, |_, _| cancel.check())?;
        }
        copy.sync_all().map_err(io)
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
