//! Creates the files of a failure bundle. The caller chooses their content.
//!
//! Much of that content comes from guests, so there are three safeguards. A [`FileName`] cannot be made from a guest's
//! text. Files are created relative to the bundle's open directory, and never overwrite anything or follow a link. And
//! a bundle has a budget of files and bytes; whatever does not fit is listed in `cut.txt`.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::base::error::{Error, Result};
use crate::base::untrusted::guest_text::GuestText;
use crate::model::spec::Name;
use crate::sys::nofollow::{self, open_child_dir};

/// The maximum size of all files of a bundle together, in bytes. A member's evidence has up to about 300 MiB, mostly
/// core dumps.
const BYTES_MAX: usize = 2 << 30;
const FILES_MAX: usize = 2000;
/// Lists the files that are incomplete or missing.
const CUT_LIST: FileName = FileName::fixed("cut.txt");

/// The name of a file or directory in a bundle. It can only be built from literals, numbers and validated VM names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileName(std::borrow::Cow<'static, str>);

impl FileName {
    pub(super) const fn fixed(name: &'static str) -> Self {
        Self(std::borrow::Cow::Borrowed(name))
    }

    /// A name such as `capture-1.pcap`, for one of several files of the same kind.
    pub(super) fn numbered(prefix: &'static str, number: usize, suffix: &'static str) -> Self {
        Self(format!("{prefix}{number}{suffix}").into())
    }

    /// The name of a VM's directory.
    pub(super) fn for_member(vm: &Name) -> Self {
        Self(vm.as_str().to_owned().into())
    }

    /// The name of the file that says why this one is missing.
    pub(super) fn missing(&self) -> Self {
        Self(format!("{}.missing", self.0).into())
    }

    pub(super) fn is_missing(&self) -> bool {
        self.0.ends_with(".missing")
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

/// The open directory of a bundle that is being written.
#[derive(Debug)]
pub(super) struct BundleTree {
    dir: OwnedFd,
    /// The path, only for errors: it is not opened again.
    path: PathBuf,
    budget: BundleBudget,
}

/// How much may still be written to a bundle.
#[derive(Debug)]
struct BundleBudget {
    bytes_left: usize,
    files_left: usize,
    /// The lines of [`CUT_LIST`].
    cut: Vec<String>,
}

impl BundleTree {
    pub(super) fn new(dir: OwnedFd, path: PathBuf) -> Self {
        let budget = BundleBudget { bytes_left: BYTES_MAX, files_left: FILES_MAX, cut: Vec::new() };
        Self { dir, path, budget }
    }

    /// Creates a directory with these files.
    pub(super) fn write_dir(
        &mut self,
        name: &FileName,
        files: &[(FileName, GuestText)],
    ) -> Result<()> {
        let path = self.path.join(name.as_str());
        let subdir = rustix::fs::mkdirat(&self.dir, name.as_str(), Mode::RWXU)
            .and_then(|()| open_child_dir(&self.dir, name.as_str()))
            .map_err(|e| Error::io("create", &path, e.into()))?;
        for (file, content) in files {
            let write = |target, bytes| content.write_to(target, bytes);
            self.budget.write_file(&subdir, &path, file, content.len(), write)?;
        }
        Ok(())
    }

    pub(super) fn write_file(&mut self, name: &FileName, content: &GuestText) -> Result<()> {
        let write = |target, bytes| content.write_to(target, bytes);
        self.budget.write_file(&self.dir, &self.path, name, content.len(), write)
    }

    /// Copies a host file into the bundle. A file that no longer exists is skipped silently. One that cannot be opened,
    /// or is not a regular file, is listed in [`CUT_LIST`]. Neither is an error, which would discard the whole bundle.
    pub(super) fn copy_file(&mut self, name: &FileName, from: &Path) -> Result<()> {
        let reason = match open_with_metadata(from) {
            Ok((source, metadata)) if metadata.is_file() => {
                let length = usize::try_from(metadata.len()).unwrap_or(usize::MAX);
                let copy = |mut target: File, bytes: usize| {
                    io::copy(&mut source.take(bytes as u64), &mut target).map(drop)
                };
                return self.budget.write_file(&self.dir, &self.path, name, length, copy);
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Ok(_) => "it is not a regular file".to_owned(),
            Err(e) => e.to_string(),
        };

        let from = from.display();
        self.budget.cut.push(format!("{}: {from} was not copied: {reason}", name.as_str()));
        Ok(())
    }

    /// Writes the list of incomplete files, if there are any.
    pub(super) fn finish(&mut self) -> Result<()> {
        if self.budget.cut.is_empty() {
            return Ok(());
        }

        // The list is needed most when the budget is used up, so it gets a budget of its own.
        let text = GuestText::from(self.budget.cut.join("\n") + "\n");
        self.budget.bytes_left = text.len();
        self.budget.files_left = 1;
        self.write_file(&CUT_LIST, &text)
    }
}

impl BundleBudget {
    /// Creates a file for `length` bytes in `dir`, and charges it to the budget. `write` receives the file and the
    /// number of bytes to write, which is less than `length` if the budget is running out.
    fn write_file(
        &mut self,
        dir: &OwnedFd,
        path: &Path,
        name: &FileName,
        length: usize,
        write: impl FnOnce(File, usize) -> io::Result<()>,
    ) -> Result<()> {
        if self.files_left == 0 {
            self.cut.push(format!("{}: omitted because there are too many files", name.as_str()));
            return Ok(());
        }

        let bytes = length.min(self.bytes_left);
        if bytes < length {
            self.cut.push(format!("{}: truncated after {bytes} of {length} bytes", name.as_str()));
        }
        self.files_left -= 1;
        self.bytes_left -= bytes;

        let path = path.join(name.as_str());
        let file = create_new_file(dir, &path, name)?;
        write(file, bytes).map_err(|e| Error::io("write", &path, e))
    }
}

fn open_with_metadata(path: &Path) -> io::Result<(File, Metadata)> {
    // Without `NONBLOCK`, opening a FIFO would wait for a writer.
    let file = nofollow::open_file(path, OFlags::RDONLY | OFlags::NONBLOCK)?;
    let metadata = file.metadata()?;
    Ok((file, metadata))
}

/// Creates a file, and fails if the name exists, even as a symbolic link.
fn create_new_file(dir: &OwnedFd, path: &Path, name: &FileName) -> Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(dir, name.as_str(), flags, Mode::RUSR | Mode::WUSR)
        .map(File::from)
        .map_err(|e| Error::io("write", path, e.into()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn tree(path: &Path) -> BundleTree {
        BundleTree::new(nofollow::open_dir(path).unwrap(), path.to_owned())
    }

    #[test]
    fn a_file_is_made_anew_and_through_no_link() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("dir");
        let outside = base.path().join("outside");
        std::fs::create_dir(&dir).unwrap();
        std::fs::create_dir(&outside).unwrap();
        symlink(outside.join("new"), dir.join("console.log")).unwrap();
        symlink(&outside, dir.join("web")).unwrap();
        let mut tree = tree(&dir);
        let name = FileName::fixed("console.log");
        assert!(tree.write_file(&name, &"x".into()).is_err());
        assert!(tree.copy_file(&name, Path::new("/etc/hostname")).is_err());
        let member = FileName::for_member(&Name::new("web").unwrap());
        assert!(tree.write_dir(&member, &[(name.clone(), "x".into())]).is_err());
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0);
        tree.write_file(&name.missing(), &"why".into()).unwrap();
        assert!(tree.write_file(&name.missing(), &"again".into()).is_err());
    }

    #[test]
    fn what_does_not_fit_is_cut_and_said() {
        let dir = tempfile::tempdir().unwrap();
        let mut tree = tree(dir.path());
        tree.budget = BundleBudget { bytes_left: 5, files_left: 3, cut: Vec::new() };
        tree.write_file(&FileName::fixed("a"), &"123".into()).unwrap();
        tree.copy_file(&FileName::fixed("b"), &dir.path().join("a")).unwrap();
        tree.write_file(&FileName::fixed("c"), &"789".into()).unwrap();
        tree.write_file(&FileName::fixed("d"), &"x".into()).unwrap();
        tree.copy_file(&FileName::fixed("e"), &dir.path().join("a")).unwrap();
        tree.copy_file(&FileName::fixed("f"), &dir.path().join("none")).unwrap();
        tree.copy_file(&FileName::fixed("g"), Path::new("/dev/zero")).unwrap();
        tree.finish().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!((read("a"), read("b"), read("c")), ("123".into(), "12".into(), String::new()));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 4);
        let cut = read("cut.txt");
        assert_eq!(cut.lines().map(|line| &line[..1]).collect::<String>(), "bcdeg", "{cut}");
    }
}
