//! Reads the host's files for the file server, and never anything outside its [`Scope`].
//!
//! The guest names a file by the number of a *node*, which it gets by looking up one name in a directory's node. The
//! guest is not trusted, so each path is opened one component at a time, without following symbolic links. That way,
//! neither a link nor a rename can lead out of the scope. The guest resolves links itself.

use std::collections::{HashMap, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Dir, FileType, Mode, OFlags, openat, readlinkat};
use rustix::io::Errno;

use super::places::is_system;
use super::scope::{Access, Scope, UnsharedLinks};

/// FUSE gives this number to the root directory.
const ROOT: u64 = 1;
/// Nodes are never freed. At about 300 bytes each, this bounds the memory that a guest can make the server use.
const NODES_MAX: usize = 2_000_000;
/// How many files are kept open. If the host deletes or replaces one of them, the guest can still read it.
const OPEN_FILES_MAX: usize = 256;
const LISTINGS_MAX: usize = 64;
const UNSHARED_LINKS_MAX: usize = 10;
const OTHERS_MAY_READ: u32 = 0o004;
const OTHERS_MAY_LIST: u32 = 0o005;

#[derive(Clone, PartialEq, Eq, Hash)]
struct NodeKey {
    path: PathBuf,
    /// A file that replaces another gets a new node, so that the guest never mixes pages of the two.
    device: u64,
    inode: u64,
}

struct Node {
    key: NodeKey,
    access: Access,
}

/// A node and its current attributes.
pub(super) struct NodeInfo {
    pub number: u64,
    pub access: Access,
    pub metadata: Metadata,
}

/// One entry of a directory.
pub(super) struct ListingEntry {
    pub name: OsString,
    pub number: u64,
    pub kind: std::fs::FileType,
}

/// Caches a value for each of the most recently used nodes, by node number. The most recent one comes first.
struct LruCache<T> {
    entries: VecDeque<(u64, Arc<T>)>,
    capacity: usize,
}

impl<T> LruCache<T> {
    fn new(capacity: usize) -> Self {
        Self { entries: VecDeque::new(), capacity }
    }

    fn get(&mut self, number: u64) -> Option<Arc<T>> {
        let position = self.entries.iter().position(|(known, _)| *known == number)?;
        let entry = self.entries.remove(position)?;
        self.entries.push_front(entry.clone());
        Some(entry.1)
    }

    fn insert(&mut self, number: u64, value: T) -> Arc<T> {
        let value = Arc::new(value);
        self.entries.push_front((number, value.clone()));
        self.entries.truncate(self.capacity);
        value
    }
}

/// The nodes that the guest has looked up so far.
pub(super) struct Tree {
    scope: Scope,
    /// The node with the number `ROOT + i` is at index `i`.
    nodes: Vec<Node>,
    numbers: HashMap<NodeKey, u64>,
    open_files: LruCache<File>,
    listings: LruCache<Vec<ListingEntry>>,
    unshared_links: UnsharedLinks,
}

impl Tree {
    pub(super) fn new(scope: Scope, unshared_links: UnsharedLinks) -> io::Result<Self> {
        let mut tree = Self {
            scope,
            nodes: Vec::new(),
            numbers: HashMap::new(),
            open_files: LruCache::new(OPEN_FILES_MAX),
            listings: LruCache::new(LISTINGS_MAX),
            unshared_links,
        };
        tree.add("/".into(), tree.scope.access_to_root(), std::fs::metadata("/")?)?;
        Ok(tree)
    }

    pub(super) fn look_up(&mut self, parent: u64, name: &OsStr) -> io::Result<NodeInfo> {
        let dir = open_without_links(&self.node(parent)?.key.path, OFlags::PATH)?;
        self.look_up_in(&dir, parent, name)
    }

    pub(super) fn attributes(&mut self, number: u64) -> io::Result<NodeInfo> {
        // An open file still has attributes after the host has deleted or replaced it.
        let metadata = match self.open_files.get(number) {
            Some(file) => file.metadata()?,
            None => self.open(number, OFlags::PATH)?.metadata()?,
        };
        Ok(NodeInfo { number, access: self.node(number)?.access, metadata })
    }

    pub(super) fn read(&mut self, number: u64, offset: u64, size: usize) -> io::Result<Vec<u8>> {
        let file = match self.open_files.get(number) {
            Some(file) => file,
            None => self.open_for_reading(number)?,
        };
        let mut data = vec![0; size];
        let mut filled = 0;
        // The guest would take a short reply for the end of the file, so keep reading until the buffer is full.
        while filled < size {
            match file.read_at(&mut data[filled..], offset.saturating_add(filled as u64))? {
                0 => break,
                count => filled += count,
            }
        }
        data.truncate(filled);
        Ok(data)
    }

    pub(super) fn read_link(&self, number: u64) -> io::Result<Vec<u8>> {
        let target = readlinkat(self.open(number, OFlags::PATH)?, "", Vec::new())?;
        // Remember a link whose target the guest cannot see, to warn about it later. A link into a system directory is
        // fine, because it leads to the guest's own file.
        let link = &self.node(number)?.key.path;
        if let Ok(resolved) = link.canonicalize()
            && !self.scope.is_visible(&resolved)
            && !is_system(&resolved)
            && let Ok(mut links) = self.unshared_links.lock()
            && links.len() < UNSHARED_LINKS_MAX
        {
            links.insert(link.clone());
        }
        Ok(target.into_bytes())
    }

    /// Lists a directory. The guest reads a long listing in several requests, so the listing is cached, and only a
    /// `fresh` call reads the directory again.
    pub(super) fn list(&mut self, number: u64, fresh: bool) -> io::Result<Arc<Vec<ListingEntry>>> {
        if !fresh && let Some(listing) = self.listings.get(number) {
            return Ok(listing);
        }
        let dir = self.open(number, OFlags::PATH | OFlags::DIRECTORY)?;
        let kind = dir.metadata()?.file_type();
        let mut listing: Vec<_> =
            [".", ".."].map(|name| ListingEntry { name: name.into(), number, kind }).into();
        for name in self.names_in(number)? {
            match self.look_up_in(&dir, number, &name) {
                Ok(NodeInfo { number, metadata, .. }) => {
                    listing.push(ListingEntry { name, number, kind: metadata.file_type() });
                }
                // It is hidden, or has just been removed.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        Ok(self.listings.insert(number, listing))
    }

    fn names_in(&self, number: u64) -> io::Result<Vec<OsString>> {
        let node = self.node(number)?;
        // A *passage* is a directory that is not shared itself, so it lists only the entries that lead to shared paths.
        if node.access == Access::Passage {
            return Ok(self.scope.names_towards_shared(&node.key.path));
        }
        let mut names = Vec::new();
        for entry in Dir::new(self.open(number, OFlags::RDONLY | OFlags::DIRECTORY)?)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.sort();
        Ok(names)
    }

    fn look_up_in(&mut self, dir: &File, parent: u64, name: &OsStr) -> io::Result<NodeInfo> {
        // A kernel never sends these, but a hostile guest might.
        if matches!(name.as_bytes(), b"" | b"." | b"..") || name.as_bytes().contains(&b'/') {
            return Err(Errno::NOENT.into());
        }
        let parent = self.node(parent)?;
        let path = parent.key.path.join(name);
        let access = self.scope.access(parent.access, &path).ok_or(Errno::NOENT)?;
        let metadata = open_in(dir, name, OFlags::PATH)?.metadata()?;
        let kind = metadata.file_type();
        // The host's device numbers mean something else in the guest.
        if kind.is_block_device() || kind.is_char_device() {
            return Err(Errno::NOENT.into());
        }
        // With `--host-root`, the guest may only list what every user may. Any other directory becomes a passage, which
        // shows nothing but the way to shared paths.
        let is_private_dir = kind.is_dir() && metadata.mode() & OTHERS_MAY_LIST != OTHERS_MAY_LIST;
        let access =
            if access == Access::Public && is_private_dir { Access::Passage } else { access };
        self.add(path, access, metadata)
    }

    /// Returns the file's node, and creates it if the guest has not seen the file before.
    fn add(&mut self, path: PathBuf, access: Access, metadata: Metadata) -> io::Result<NodeInfo> {
        let key = NodeKey { path, device: metadata.dev(), inode: metadata.ino() };
        if let Some(&number) = self.numbers.get(&key) {
            return Ok(NodeInfo { number, access, metadata });
        }
        if self.nodes.len() == NODES_MAX {
            return Err(Errno::NFILE.into());
        }
        let number = ROOT + self.nodes.len() as u64;
        self.numbers.insert(key.clone(), number);
        self.nodes.push(Node { key, access });
        Ok(NodeInfo { number, access, metadata })
    }

    fn node(&self, number: u64) -> io::Result<&Node> {
        let index = number.checked_sub(ROOT).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| self.nodes.get(index)).ok_or(Errno::STALE.into())
    }

    /// Fails with `ESTALE` if another file has taken the node's place, which makes the guest look the path up again.
    fn open(&self, number: u64, flags: OFlags) -> io::Result<File> {
        let key = &self.node(number)?.key;
        let file = open_without_links(&key.path, flags)?;
        let metadata = file.metadata()?;
        if metadata.dev() != key.device || metadata.ino() != key.inode {
            return Err(Errno::STALE.into());
        }
        Ok(file)
    }

    fn open_for_reading(&mut self, number: u64) -> io::Result<Arc<File>> {
        // Even opening a FIFO affects the host's programs, so check the type first.
        let metadata = self.open(number, OFlags::PATH)?.metadata()?;
        if FileType::from_raw_mode(metadata.mode()) != FileType::RegularFile {
            return Err(Errno::INVAL.into());
        }
        // `Public` files are the rest of the host, with `--host-root`. The server can read more of them than the guest
        // should, such as its user's private files, so it checks their mode itself.
        let is_allowed = match self.node(number)?.access {
            Access::Shared => true,
            Access::Public => metadata.mode() & OTHERS_MAY_READ != 0,
            Access::Passage => false,
        };
        if !is_allowed {
            return Err(Errno::ACCESS.into());
        }
        // If a FIFO has replaced the file since the check, `NONBLOCK` keeps the open from hanging.
        let file = self.open(number, OFlags::RDONLY | OFlags::NONBLOCK)?;
        Ok(self.open_files.insert(number, file))
    }
}

fn open_in(dir: &File, name: &OsStr, flags: OFlags) -> io::Result<File> {
    Ok(openat(dir, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Opens an absolute path one component at a time, because `O_NOFOLLOW` only applies to the last component.
fn open_without_links(path: &Path, flags: OFlags) -> io::Result<File> {
    let root = OFlags::PATH | OFlags::CLOEXEC;
    let mut dir = File::from(rustix::fs::open("/", root, Mode::empty())?);
    for name in path.parent().unwrap_or(path).iter().skip(1) {
        dir = open_in(&dir, name, OFlags::PATH | OFlags::DIRECTORY)?;
    }
    open_in(&dir, path.file_name().unwrap_or(".".as_ref()), flags)
}
