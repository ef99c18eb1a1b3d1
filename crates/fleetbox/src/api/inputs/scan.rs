//! Reads the current state of a host file or directory that a setup depends on.
//!
//! This takes two steps, because reading files is slow. [`InputScan::new`] only collects the metadata of every file
//! that counts. From that, [`InputScan::stamp`] computes a cheap digest that shows whether anything can have changed.
//! Only if it can does a caller need [`InputScan::content`], which reads the files.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::digests::{BLOCK_BYTES, InputContent, digest, hash_file, open_nonblocking};
use super::display_names::display_name;
use super::exclusions::{EXCLUDE_HINT, InputExclusions};
use super::stamp::{append_stamp, changed_at, is_stamp_reliable};
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};

const ENTRIES_MAX: usize = 1_000_000;
/// `S_IFMT`: the part of a file's mode that gives its type.
const FILE_TYPE_BITS: u32 = 0o170_000;

/// How much of a path a setup depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputExtent {
    /// Whether it exists, and its file type.
    Existence,
    /// A file's content, or the names in a directory.
    Content,
    /// Everything that a copy to a guest transfers. Symlinks below the path are not followed.
    Copy,
    /// Everything that can be reached through it, including the targets of symlinks, but not `.git`.
    Reachable,
}

/// A host file or directory that a setup depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InputPath {
    /// Symlinks in the path are not resolved, so that pointing one at a new target counts as a change.
    #[serde(serialize_with = "serialize_path", deserialize_with = "deserialize_path")]
    pub path: PathBuf,
    /// How much of it counts.
    pub extent: InputExtent,
}

/// Serializes a path as a string or, if it is not valid UTF-8, as an array of bytes.
pub(super) fn serialize_path<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    match path.to_str() {
        Some(text) => serializer.serialize_str(text),
        None => serializer.serialize_bytes(path.as_os_str().as_bytes()),
    }
}

/// Accepts both forms that [`serialize_path`] writes.
pub(super) fn deserialize_path<'a, D: Deserializer<'a>>(
    deserializer: D,
) -> Result<PathBuf, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text.into()),
        bytes => {
            let bytes = Vec::deserialize(&bytes).map_err(serde::de::Error::custom)?;
            Ok(OsString::from_vec(bytes).into())
        }
    }
}

/// A digest of everything that copying this path to a guest transfers.
pub(crate) fn copy_digest(path: &Path) -> Result<String> {
    let input = InputPath { path: path.to_owned(), extent: InputExtent::Copy };
    let scan = InputScan::new(&input, &InputExclusions::new(&[])?)?;
    Ok(scan.content().digest)
}

/// The metadata of all files of one input.
pub(in crate::api) struct InputScan {
    began: SystemTime,
    /// The first entry is the input's own path.
    entries: Vec<ScanEntry>,
}

struct ScanEntry {
    path: PathBuf,
    /// An error does not fail the scan. A setup can depend on a file being missing or unreadable, so the error is
    /// hashed in place of the metadata.
    metadata: io::Result<Metadata>,
    /// The setup depends on the entry's name and file type, but not on its permissions, owner or content.
    only_type_counts: bool,
}

impl InputScan {
    /// Collects the metadata of the input's files. Fails only if there are too many of them.
    pub(in crate::api) fn new(input: &InputPath, exclusions: &InputExclusions) -> Result<Self> {
        let mut scan = Self { began: SystemTime::now(), entries: Vec::new() };
        scan.walk(&input.path, input.extent, exclusions)?;
        if input.extent == InputExtent::Reachable {
            scan.follow_links(&input.path, exclusions)?;
        }
        Ok(scan)
    }

    /// Adds `top` and the entries below it, breadth first. Follows `top` if it is a symlink, but no symlink below it.
    fn walk(
        &mut self,
        top: &Path,
        extent: InputExtent,
        exclusions: &InputExclusions,
    ) -> Result<()> {
        let mut next = self.entries.len();
        self.entries.push(ScanEntry {
            path: top.to_owned(),
            metadata: top.metadata(),
            only_type_counts: extent == InputExtent::Existence,
        });

        // `entries` doubles as the queue: listing a directory appends its children, which this loop reaches later.
        while let Some(entry) = self.entries.get(next) {
            let needs_listing = entry.is(Metadata::is_dir)
                && !entry.only_type_counts
                && !exclusions.is_volatile(&entry.path);
            if needs_listing {
                let directory = entry.path.clone();
                if let Err(error) = self.list(&directory, extent, exclusions) {
                    self.entries[next].metadata = Err(error);
                }
            }

            if self.entries.len() > ENTRIES_MAX {
                let input = display_name(&self.entries[0].path);
                return Err(Error::refused(
                    format!("the setup input {input} contains more than {ENTRIES_MAX} files"),
                    EXCLUDE_HINT,
                ));
            }
            next += 1;
        }
        Ok(())
    }

    /// Adds the direct children of a directory.
    fn list(
        &mut self,
        directory: &Path,
        extent: InputExtent,
        exclusions: &InputExclusions,
    ) -> io::Result<()> {
        // A directory's own content is just its listing. This also keeps `walk` out of its subdirectories.
        let only_type_counts = extent == InputExtent::Content;
        for entry in directory.read_dir()? {
            let entry = entry?;
            let path = entry.path();
            let name = entry.file_name();
            let is_skipped_git = extent == InputExtent::Reachable && name == ".git";
            if is_skipped_git || exclusions.excludes_entry(&path, &name) {
                continue;
            }
            self.entries.push(ScanEntry { path, metadata: entry.metadata(), only_type_counts });
        }
        Ok(())
    }

    /// Walks the targets of all symlinks among the entries, then the targets of the symlinks found there, and so on.
    fn follow_links(&mut self, top: &Path, exclusions: &InputExclusions) -> Result<()> {
        let mut walked_trees = Vec::new();
        if let Ok(real_top) = top.canonicalize() {
            walked_trees.push(real_top);
        }

        let mut checked_count = 0;
        while checked_count < self.entries.len() {
            let unchecked = &self.entries[checked_count..];
            let links = unchecked.iter().filter(|entry| entry.is(Metadata::is_symlink));
            let mut targets: Vec<_> = links.flat_map(|link| link.path.canonicalize()).collect();
            // Sorting puts a directory before the targets inside it, whatever order the links were listed in.
            targets.order_by(Ord::cmp);
            checked_count = self.entries.len();

            for target in targets {
                // Skipping what has been walked already also ends any cycle of symlinks.
                let was_walked = walked_trees.iter().any(|tree| target.starts_with(tree));
                if was_walked || exclusions.excludes_path(&target) {
                    continue;
                }
                self.walk(&target, InputExtent::Reachable, exclusions)?;
                walked_trees.push(target);
            }
        }
        Ok(())
    }

    pub(in crate::api) fn has_links(&self) -> bool {
        self.entries.iter().any(|entry| entry.is(Metadata::is_symlink))
    }

    /// When the input's own path was created or last changed, or `None` if it does not exist.
    pub(in crate::api) fn changed_at(&self) -> Option<SystemTime> {
        self.entries[0].metadata.as_ref().ok().map(changed_at)
    }

    /// Fails if a file is missing, unreadable or special, so that its content cannot be compared.
    pub(in crate::api) fn check_readable(&self) -> Result<()> {
        for ScanEntry { path, metadata, .. } in &self.entries {
            let problem = match metadata {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {
                    format!("cannot find {}", display_name(path))
                }
                Err(e) => format!("cannot read {}: {e}", display_name(path)),
                Ok(file) if file.is_dir() || file.is_symlink() => continue,
                Ok(file) if file.is_file() => match open_nonblocking(path) {
                    Ok(_) => continue,
                    Err(e) => format!("cannot read {}: {e}", display_name(path)),
                },
                Ok(_) => format!("{} is a socket, FIFO or device", display_name(path)),
            };
            return Err(Error::new(ErrorKind::InvalidPath, problem).hint(
                "setup inputs must be readable files or directories; relative paths start at the working directory",
            ));
        }
        Ok(())
    }

    /// A digest of the metadata, which changes whenever a file is written. No file is read for it.
    ///
    /// Returns `None` if a file has changed so recently that another write might not update its timestamps.
    pub(in crate::api) fn stamp(&self) -> Option<String> {
        let mut bytes = Vec::new();
        for entry in &self.entries {
            entry.append_attributes(&mut bytes);
            // A directory's timestamps are left out. The paths of its entries already show what it contains.
            if let Some(file) = entry.metadata_if_data_counts() {
                if !is_stamp_reliable(file, self.began) {
                    return None;
                }
                append_stamp(file, &mut bytes);
            }
        }
        Some(digest(bytes))
    }

    /// Reads all files, and returns the digests of their paths, modes, owners and data.
    pub(in crate::api) fn content(&self) -> InputContent {
        let mut files = BTreeMap::new();
        let mut digests = Vec::new();
        let mut block = vec![0; BLOCK_BYTES];
        for entry in &self.entries {
            let mut bytes = Vec::new();
            entry.append_attributes(&mut bytes);
            match entry.read_data(&mut block) {
                Ok(data) => bytes.extend(data),
                Err(error) => bytes.extend(error.kind().to_string().into_bytes()),
            }

            let file_digest = digest(bytes);
            digests.push(file_digest.clone());
            files.insert(display_name(&entry.path), file_digest);
        }

        // A directory lists its entries in no particular order, which must not affect the result. `files` is sorted,
        // but cannot be used instead, because two long paths can be cut off to the same name.
        digests.sort_unstable();
        InputContent { digest: digest(digests.concat()), files }
    }
}

impl ScanEntry {
    /// Whether the entry exists and has the file type that `is_type` tests for.
    fn is(&self, is_type: fn(&Metadata) -> bool) -> bool {
        self.metadata.as_ref().is_ok_and(is_type)
    }

    /// Appends the entry's path, followed by its mode and owner, by only its file type, or by its error number.
    fn append_attributes(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self.path.as_os_str().as_bytes());
        bytes.push(0);
        let attributes = match &self.metadata {
            Ok(file) if self.only_type_counts => [file.mode() & FILE_TYPE_BITS, 0, 0],
            Ok(file) => [file.mode(), file.uid(), file.gid()],
            Err(e) => [0, 0, e.raw_os_error().unwrap_or_default().cast_unsigned()],
        };
        for attribute in &attributes {
            bytes.extend_from_slice(&attribute.to_le_bytes());
        }
    }

    /// Returns the metadata if this is a file or symlink, and the setup depends on its content or target.
    fn metadata_if_data_counts(&self) -> Option<&Metadata> {
        let file = self.metadata.as_ref().ok()?;
        let has_data = file.is_file() || file.is_symlink();
        (has_data && !self.only_type_counts).then_some(file)
    }

    /// Returns a file's hash or a symlink's target, or nothing if the entry's data does not count.
    fn read_data(&self, block: &mut [u8]) -> io::Result<Vec<u8>> {
        match self.metadata_if_data_counts() {
            Some(file) if file.is_file() => hash_file(&self.path, file.len(), block),
            Some(_) => Ok(self.path.read_link()?.into_os_string().into_vec()),
            None => Ok(Vec::new()),
        }
    }
}
