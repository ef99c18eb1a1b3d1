//! Reads the current state of one input of a setup from the host's file system.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::digests::digest;
use super::display_names::display_name;
use super::exclusions::{EXCLUDE_HINT, InputExclusions};
use crate::base::digest::Sha256;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};

const ENTRIES_MAX: usize = 1_000_000;
pub(super) const BLOCK_BYTES: usize = 64 << 10;
const FILE_TYPE_BITS: u32 = 0o170_000;
/// The coarsest resolution of file times. A file that is younger than this can change again without getting a new time.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// How much of a path a setup depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputExtent {
    /// Whether it exists, and its file type.
    Existence,
    /// A file's content, or the names in a directory.
    Content,
    /// Everything that a copy transfers. Links below the path count as links.
    Copy,
    /// Everything that can be reached through it, including the targets of links, but not `.git`.
    Reachable,
}

/// A host file or directory that a setup depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InputPath {
    /// Links in it are not resolved, so that a link that gets a new target is noticed.
    #[serde(serialize_with = "serialize_path", deserialize_with = "deserialize_path")]
    pub path: PathBuf,
    /// How much of it counts.
    pub extent: InputExtent,
}

/// A path that is not UTF-8 becomes an array of bytes.
pub(super) fn serialize_path<S: Serializer>(path: &Path, to: S) -> Result<S::Ok, S::Error> {
    match path.to_str() {
        Some(text) => to.serialize_str(text),
        None => to.serialize_bytes(path.as_os_str().as_bytes()),
    }
}

pub(super) fn deserialize_path<'a, D: Deserializer<'a>>(from: D) -> Result<PathBuf, D::Error> {
    match Value::deserialize(from)? {
        Value::String(text) => Ok(text.into()),
        bytes => {
            let bytes = Vec::deserialize(&bytes).map_err(serde::de::Error::custom)?;
            Ok(OsString::from_vec(bytes).into())
        }
    }
}

struct ScanEntry {
    path: PathBuf,
    /// A missing or unreadable file is a state like any other.
    metadata: io::Result<Metadata>,
    only_type_counts: bool,
}

/// The metadata of all files of an input.
pub(in crate::api) struct InputScan {
    began: SystemTime,
    /// The first one is the input itself.
    entries: Vec<ScanEntry>,
}

/// The digests of an input's content, modes and owners.
#[derive(Clone)]
pub(in crate::api) struct InputContent {
    pub digest: String,
    /// The digest of each file, by the name that messages use.
    pub files: BTreeMap<String, String>,
}

impl InputContent {
    pub(super) fn from_files(files: BTreeMap<String, String>) -> Self {
        let mut text = String::new();
        for (name, digest) in &files {
            text.extend([name, "\0", digest, "\0"]);
        }
        Self { digest: digest(text), files }
    }
}

impl InputScan {
    pub(in crate::api) fn new(input: &InputPath, exclusions: &InputExclusions) -> Result<Self> {
        let mut scan = Self { began: SystemTime::now(), entries: Vec::new() };
        scan.walk(&input.path, input.extent, exclusions)?;
        if input.extent == InputExtent::Reachable {
            scan.follow_links(&input.path, exclusions)?;
        }
        Ok(scan)
    }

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
        while let Some(entry) = self.entries.get(next) {
            if entry.is(Metadata::is_dir)
                && !entry.only_type_counts
                && !exclusions.is_volatile(&entry.path)
                && let Err(e) = self.list(&entry.path.clone(), extent, exclusions)
            {
                self.entries[next].metadata = Err(e);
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

    fn list(
        &mut self,
        directory: &Path,
        extent: InputExtent,
        exclusions: &InputExclusions,
    ) -> io::Result<()> {
        let only_type_counts = extent == InputExtent::Content;
        let skips_git = extent == InputExtent::Reachable;
        for entry in directory.read_dir()? {
            let entry = entry?;
            let path = entry.path();
            let name = entry.file_name();
            if !(exclusions.excludes_entry(&path, &name) || skips_git && name == ".git") {
                self.entries.push(ScanEntry { path, metadata: entry.metadata(), only_type_counts });
            }
        }
        Ok(())
    }

    /// Walks each target that is outside of all trees so far, so a cycle of links ends by itself.
    fn follow_links(&mut self, top: &Path, exclusions: &InputExclusions) -> Result<()> {
        let mut trees: Vec<_> = top.canonicalize().into_iter().collect();
        let mut followed = 0;
        while followed < self.entries.len() {
            let links = self.entries[followed..].iter().filter(|it| it.is(Metadata::is_symlink));
            let mut targets: Vec<_> = links.flat_map(|link| link.path.canonicalize()).collect();
            targets.order_by(Ord::cmp);
            followed = self.entries.len();
            for target in targets {
                if !trees.iter().any(|tree| target.starts_with(tree))
                    && !exclusions.excludes_path(&target)
                {
                    self.walk(&target, InputExtent::Reachable, exclusions)?;
                    trees.push(target);
                }
            }
        }
        Ok(())
    }

    pub(in crate::api) fn has_links(&self) -> bool {
        self.entries.iter().any(|entry| entry.is(Metadata::is_symlink))
    }

    /// When the input itself was created or last changed, or `None` if it does not exist.
    pub(in crate::api) fn changed_at(&self) -> Option<SystemTime> {
        self.entries[0].metadata.as_ref().ok().map(changed_at)
    }

    /// Fails if the content of some file cannot be compared.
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

    /// A digest that changes whenever a file is written, and that needs no file to be read. Returns `None` if a file is
    /// too young for its times to prove anything.
    pub(in crate::api) fn stamp(&self) -> Option<String> {
        let mut bytes = Vec::new();
        for entry in &self.entries {
            if let Some(file) = entry.append_attributes(&mut bytes) {
                if !is_stamp_reliable(file, self.began) {
                    return None;
                }
                append_stamp(file, &mut bytes);
            }
        }
        Some(digest(bytes))
    }

    /// Reads all files.
    pub(in crate::api) fn content(&self) -> InputContent {
        let mut files = BTreeMap::new();
        let mut digests = Vec::new();
        let mut block = vec![0; BLOCK_BYTES];
        for entry in &self.entries {
            let mut bytes = Vec::new();
            let data = match entry.append_attributes(&mut bytes) {
                Some(file) if file.is_file() => hash_file(&entry.path, file.len(), &mut block),
                Some(_) => entry.path.read_link().map(|target| target.into_os_string().into_vec()),
                None => Ok(Vec::new()),
            };
            bytes.extend(data.unwrap_or_else(|e| e.kind().to_string().into_bytes()));
            let of_file = digest(bytes);
            digests.push(of_file.clone());
            files.insert(display_name(&entry.path), of_file);
        }
        // A directory lists its entries in no particular order.
        digests.sort_unstable();
        InputContent { digest: digest(digests.concat()), files }
    }
}

impl ScanEntry {
    fn is(&self, test: fn(&Metadata) -> bool) -> bool {
        self.metadata.as_ref().is_ok_and(test)
    }

    /// Appends the name and the attributes that count. Returns the metadata if the entry's data counts too.
    fn append_attributes(&self, bytes: &mut Vec<u8>) -> Option<&Metadata> {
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
        let file = self.metadata.as_ref().ok()?;
        (!self.only_type_counts && (file.is_file() || file.is_symlink())).then_some(file)
    }
}

/// A digest of everything that a copy of the path transfers.
pub(crate) fn copy_digest(path: &Path) -> Result<String> {
    let input = InputPath { path: path.to_owned(), extent: InputExtent::Copy };
    Ok(InputScan::new(&input, &InputExclusions::new(&[])?)?.content().digest)
}

/// The first file that is different, new or gone.
pub(in crate::api) fn first_difference(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Option<String> {
    new.keys().chain(old.keys()).find(|name| old.get(*name) != new.get(*name)).cloned()
}

/// Whether any later write must change the metadata, which was read after `looked_at`.
pub(super) fn is_stamp_reliable(file: &Metadata, looked_at: SystemTime) -> bool {
    changed_at(file) <= looked_at - TIME_RESOLUTION
}

/// Appends the metadata that a write changes.
pub(super) fn append_stamp(file: &Metadata, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&file.ino().to_le_bytes());
    bytes.extend_from_slice(&file.len().to_le_bytes());
    for time in &[file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()] {
        bytes.extend_from_slice(&time.to_le_bytes());
    }
}

/// Unlike the modification time, no program can set this one back.
pub(super) fn changed_at(file: &Metadata) -> SystemTime {
    let seconds = file.ctime().try_into().unwrap_or_default();
    UNIX_EPOCH + Duration::new(seconds, file.ctime_nsec().try_into().unwrap_or_default())
}

/// Does not block if a FIFO has just replaced the file.
pub(super) fn open_nonblocking(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Stops after `length` bytes, because a file may grow for ever.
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
