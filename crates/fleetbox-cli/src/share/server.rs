//! Answers a guest kernel's FUSE requests from a [`Tree`].
//!
//! The `fuser` crate parses the requests. Only the operations below are implemented, and none of them writes.
//!
//! An existing FUSE passthrough library would serve one directory tree, but a guest needs several, with hidden paths
//! inside them.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory,
    ReplyEntry, ReplyOpen, Request, Session, SessionACL,
};

use super::scope::Access;
use super::tree::{NodeInfo, Tree};

/// The largest read that is answered. The guest mounts with the same limit.
pub(super) const READ_BYTES_MAX: u32 = 128 * 1024;
/// The kernel requires the guest's buffer for requests to hold a write of this size, although none is ever sent.
const WRITE_BYTES_MAX: u32 = 4096;
/// `fuser` overflows a 16-bit count of pages if the guest offers far more than this.
const READ_AHEAD_BYTES_MAX: u32 = 16 << 20;
/// How long the guest may cache names and attributes, and so how long it may miss a change on the host.
const CACHE_TIME: Duration = Duration::from_secs(2);

/// The guest user who owns the shared files.
#[derive(Clone, Copy)]
pub(super) struct GuestOwner {
    pub uid: u32,
    pub gid: u32,
}

struct FileServer {
    tree: Mutex<Tree>,
    owner: GuestOwner,
    /// The FUSE features that the guest's kernel supports.
    capabilities: InitFlags,
}

/// Refuses the request on which `fuser` would panic: a write whose data has another length than it declares.
pub(super) fn check_request(request: &[u8]) -> io::Result<()> {
    // From `fuse_in_header` and `fuse_write_in` in linux/fuse.h.
    const OPCODE_OFFSET: usize = 4;
    const FUSE_WRITE: usize = 16;
    const SIZE_OFFSET: usize = 56;
    const DATA_OFFSET: usize = 80;

    let field = |offset: usize| {
        let bytes = request.get(offset..)?.first_chunk()?;
        Some(u32::from_le_bytes(*bytes) as usize)
    };
    let data_bytes = request.len().checked_sub(DATA_OFFSET);
    if field(OPCODE_OFFSET) == Some(FUSE_WRITE) && field(SIZE_OFFSET) != data_bytes {
        let message = "the guest has sent a write of the wrong size";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

/// Serves the requests that arrive on `socket`, one in each datagram, until one is invalid. Each must have passed
/// [`check_request`].
pub(super) fn serve(socket: OwnedFd, tree: Tree, owner: GuestOwner) -> io::Result<()> {
    let server = FileServer { tree: Mutex::new(tree), owner, capabilities: InitFlags::empty() };
    // Requests carry the guest's user IDs, so `fuser` must not compare them with this process's. `Tree` limits access.
    Session::from_fd(server, socket, SessionACL::All, Config::default())?.run()
}

impl FileServer {
    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.tree.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Converts the host's metadata to FUSE attributes. The owner that the guest sees depends on its access.
    fn attributes(&self, NodeInfo { number, access, metadata }: NodeInfo) -> FileAttr {
        let permissions = (metadata.mode() & 0o7777) as u16;
        let modified = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
        let on_host = FileAttr {
            ino: INodeNo(number),
            size: metadata.size(),
            blocks: metadata.blocks(),
            atime: metadata.accessed().unwrap_or(modified),
            mtime: modified,
            ctime: modified,
            crtime: modified,
            kind: kind_of(metadata.file_type()),
            perm: permissions,
            nlink: u32::try_from(metadata.nlink()).unwrap_or(u32::MAX),
            uid: metadata.uid(),
            gid: metadata.gid(),
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        // Shared files must be usable by the login user. A `Public` file, which the guest sees with `--host-root`,
        // keeps its owner. A `Passage` only leads to shared paths, so any user may enter it, whatever its mode is on
        // the host. Its real link count would include subdirectories that the guest cannot see.
        match access {
            Access::Shared => FileAttr { uid: self.owner.uid, gid: self.owner.gid, ..on_host },
            Access::Public => on_host,
            Access::Passage => FileAttr { uid: 0, gid: 0, perm: 0o755, nlink: 1, ..on_host },
        }
    }

    /// The tree needs no file handles. A kernel with this capability takes `ENOSYS` to mean that it can stop sending
    /// such open requests, which saves a round trip for each file.
    fn reply_to_open(&self, capability: InitFlags, reply: ReplyOpen) {
        if self.capabilities.contains(capability) {
            reply.error(Errno::ENOSYS);
        } else {
            reply.opened(FileHandle(0), FopenFlags::empty());
        }
    }
}

fn kind_of(kind: std::fs::FileType) -> FileType {
    FileType::from_std(kind).unwrap_or(FileType::RegularFile)
}

impl Filesystem for FileServer {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.capabilities = config.capabilities();
        // This only fails if the guest has offered less, which then stays in effect.
        let _ = config.set_max_readahead(READ_AHEAD_BYTES_MAX);
        // `FUSE_AUTO_INVAL_DATA` makes the guest drop the cached pages of a file whose modification time has changed.
        let wanted = InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_CACHE_SYMLINKS;
        let is_accepted = config.add_capabilities(wanted & self.capabilities).is_ok()
            && config.set_max_write(WRITE_BYTES_MAX).is_ok();
        if is_accepted { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.tree().look_up(parent.0, name) {
            Ok(found) => reply.entry(&CACHE_TIME, &self.attributes(found), Generation(0)),
            Err(e) => reply.error(e.into()),
        }
    }

    fn getattr(&self, _: &Request, node: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.tree().attributes(node.0) {
            Ok(found) => reply.attr(&CACHE_TIME, &self.attributes(found)),
            Err(e) => reply.error(e.into()),
        }
    }

    fn readlink(&self, _: &Request, node: INodeNo, reply: ReplyData) {
        match self.tree().read_link(node.0) {
            Ok(target) => reply.data(&target),
            Err(e) => reply.error(e.into()),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        self.reply_to_open(InitFlags::FUSE_NO_OPEN_SUPPORT, reply);
    }

    fn read(
        &self,
        _: &Request,
        node: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if size > READ_BYTES_MAX {
            return reply.error(Errno::EINVAL);
        }
        match self.tree().read(node.0, offset, size as usize) {
            Ok(data) => reply.data(&data),
            Err(e) => reply.error(e.into()),
        }
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.reply_to_open(InitFlags::FUSE_NO_OPENDIR_SUPPORT, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        node: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let is_first_request = offset == 0;
        let listing = match self.tree().list(node.0, is_first_request) {
            Ok(listing) => listing,
            Err(e) => return reply.error(e.into()),
        };
        // Each entry carries the offset at which the next request continues.
        let numbered = (1..).zip(listing.iter());
        for (next, entry) in numbered.skip(usize::try_from(offset).unwrap_or(usize::MAX)) {
            let is_full = reply.add(INodeNo(entry.number), next, kind_of(entry.kind), &entry.name);
            if is_full {
                break;
            }
        }
        reply.ok();
    }
}
