//! Computes the digests by which a setup's inputs are compared, and finds the file that differs between two versions of
//! an input.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::base::digest::Sha256;
use crate::base::text::hex;

const DIGEST_BYTES: usize = 12;
/// The size of the buffer for [`hash_file`].
pub(super) const BLOCK_BYTES: usize = 64 << 10;

/// A shortened SHA-256 hash, in hexadecimal.
pub(in crate::api) fn digest(bytes: impl AsRef<[u8]>) -> String {
    hex(&Sha256::digest(bytes)[..DIGEST_BYTES])
}

/// The digests of one input, such as a directory, a project or the environment.
#[derive(Clone)]
pub(in crate::api) struct InputContent {
    /// The digest of the whole input, which shows whether it has changed.
    pub digest: String,
    /// The digest of each file or variable, by its name in messages. These show what has changed.
    pub files: BTreeMap<String, String>,
}

impl InputContent {
    /// Computes the overall digest from the names and digests of the files.
    pub(super) fn from_files(files: BTreeMap<String, String>) -> Self {
        let mut text = String::new();
        for (name, digest) in &files {
            text.extend([name, "\0", digest, "\0"]);
        }
        Self { digest: digest(text), files }
    }
}

/// Compares two maps from names to digests, and returns the first name that is changed, new or gone.
pub(in crate::api) fn first_difference(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Option<String> {
    new.keys().chain(old.keys()).find(|name| old.get(*name) != new.get(*name)).cloned()
}

/// Opens a file for reading. A plain `open` would block if a FIFO has replaced the file since it was listed.
pub(super) fn open_nonblocking(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Hashes the first `length` bytes of a file, with `block` as the buffer. Without that limit, a file that keeps growing
/// would be read forever.
pub(super) fn hash_file(path: &Path, length: u64, block: &mut [u8]) -> io::Result<Vec<u8>> {
    let mut file = open_nonblocking(path)?.take(length);
    let mut hash = Sha256::new();
    loop {
        match file.read(block)? {
            0 => return Ok(hash.finalize()),
            count => hash.update(&block[..count]),
        }
    }
}
