//! Owns what a child process gives up between `fork` and `exec`: its view of the file system, its network, its
//! privileges, its limits. It must not know which program is run, and which files that program needs.
//!
//! Everything is prepared before the fork. The child of a process with threads may only make calls that are safe in a
//! signal handler (signal-safety(7)), so [`Confinement::enter`] makes system calls on prepared values and neither
//! allocates nor locks.
//!
//! ```text
//! limits ─► new namespaces ─► a root of its own ─► (or landlock) ─► another user ─► no capabilities ─► seccomp
//! ```

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

use rustix::fs::{CWD, FileType, Mode, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind_recursive, mount_change,
    mount_remount, unmount,
};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, chdir, getppid, getrlimit, pivot_root,
    set_parent_process_death_signal, setrlimit, umask,
};
use rustix::thread::{self, CapabilitySet, Gid, Uid, UnshareFlags, unshare_unsafe};

use super::capability;
use super::seccomp::Filter;
use crate::base::env;
use crate::base::error::Result;

/// A limit of one byte keeps the kernel from writing a core file, and also from starting the program of a `|` pattern:
/// `do_coredump` takes exactly this value for a crash of that program. 0 would only mean that the file may have no
/// bytes, which such programs need not obey (core(5)).
const CORE_LIMIT_BYTES: u64 = 1;

/// The user a child becomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChildUser {
    pub uid: u32,
    pub gid: u32,
    /// Further groups.
    pub groups: Vec<Gid>,
}

/// A step of making the child's own root directory. Sources are below [`OLD_ROOT`], targets below `/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RootStep {
    /// Makes a directory, unless it exists.
    Dir(CString),
    /// Makes an empty file, unless it exists.
    File(CString),
    /// Makes a symbolic link with that text.
    Link { text: CString, at: CString },
    /// Mounts the source at the target, read-only unless `writable`. It must be the file `id`.
    Bind { source: CString, target: CString, id: FileId, writable: bool },
    /// Mounts a part of the child's own directory in `/proc`, which does not exist before the fork.
    BindOwn { source: CString, target: CString },
    /// Mounts a new device node over a file.
    Device(DeviceNode),
}

/// A character device that only one user may open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceNode {
    pub at: CString,
    pub number: u64,
    pub uid: u32,
}

/// The identity of a file or directory. Its name may lead to another one by the time it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileId {
    pub device: u64,
    pub inode: u64,
}

/// The path of the host's root while a child's own root is made.
pub(crate) const OLD_ROOT: &str = "/.host";
const OLD_ROOT_C: &CStr = c"/.host";

/// How a child is kept from the host's files.
#[derive(Debug)]
pub(crate) enum Files {
    /// The child gets a root directory of its own. `stage` is any directory of the host: the new root is mounted there
    /// for a moment.
    Root { stage: CString, steps: Vec<RootStep> },
    /// The child has the host's root, but landlock refuses all files that the rules do not allow (landlock(7)).
    Landlock(landlock::RulesetCreated),
    /// The child sees the host's files, as far as its user may.
    Host,
}

/// Everything a child gives up.
#[derive(Debug)]
pub(crate) struct Confinement {
    pub files: Files,
    /// Whether the child gets an empty network, and IPC and host names of its own.
    pub namespaces: bool,
    /// `None` keeps the user of this process.
    pub user: Option<ChildUser>,
    /// Whether core files may be written, which have all of the memory in them.
    pub core_files: bool,
    /// The most file descriptors the child may have open.
    pub descriptors_max: u64,
    /// The child's working directory, in its own root.
    pub directory: CString,
    /// The capabilities that the child has if its user is 0.
    pub kept: CapabilitySet,
    pub filter: Filter,
}

impl Confinement {
    /// Makes the child of `command` give all of that up before it runs its program. The caller must clear the
    /// environment.
    pub(crate) fn apply(self, command: &mut Command) {
        let parent = rustix::process::getpid();
        let enter = move || self.enter(parent);
        // SAFETY: `enter` runs between fork and exec; it makes system calls on values that were
        // prepared before the fork, and allocates nothing.
        unsafe { command.pre_exec(enter) };
    }

    fn enter(&self, parent: Pid) -> io::Result<()> {
        if !self.core_files {
            set_limit(Resource::Core, CORE_LIMIT_BYTES)?;
        }
        set_limit(Resource::Nofile, self.descriptors_max)?;
        if self.namespaces {
            enter_namespaces()?;
        }
        if let Files::Root { stage, steps } = &self.files {
            // The user that the child becomes must be able to pass these directories.
            let mask = umask(Mode::WGRP | Mode::WOTH);
            make_root(stage, steps)?;
            umask(mask);
        }
        chdir(&*self.directory)?;
        // This needs capabilities, so it comes before the change of user.
        capability::drop_bounding(self.kept)?;
        if let Some(ChildUser { uid, gid, groups }) = &self.user {
            let (uid, gid) = (Uid::from_raw(*uid), Gid::from_raw(*gid));
            thread::set_thread_groups(groups)?;
            thread::set_thread_res_gid(gid, gid, gid)?;
            thread::set_thread_res_uid(uid, uid, uid)?;
        }
        capability::keep_only(self.kept)?;
        // Where its parent has no pid namespace, nothing else ends the child when the parent is killed. A change of user
        // would undo this.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() != Some(parent) {
            return Err(io::ErrorKind::NotFound.into());
        }
        no_new_privileges()?;
        super::landlock::scope_signals()?;
        if let Files::Landlock(rules) = &self.files {
            super::landlock::restrict(rules)?;
        }
        self.filter.install()
    }
}

/// Gives the calling thread mounts, an empty network, IPC and host names of its own.
fn enter_namespaces() -> io::Result<()> {
    let own =
        UnshareFlags::NEWNS | UnshareFlags::NEWNET | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    // SAFETY: neither descriptors nor memory are unshared.
    Ok(unsafe { unshare_unsafe(own) }?)
}

/// Makes sure that neither this process nor its programs ever get privileges from a set-user-id file or a file's
/// capabilities.
pub(crate) fn no_new_privileges() -> io::Result<()> {
    Ok(thread::set_no_new_privs(true)?)
}

fn set_limit(resource: Resource, most: u64) -> io::Result<()> {
    let most = Some(getrlimit(resource).maximum.map_or(most, |now| now.min(most)));
    Ok(setrlimit(resource, Rlimit { current: most, maximum: most })?)
}

/// Makes the child's own root directory, with nothing but the results of the steps (`pivot_root(2)`).
fn make_root(stage: &CStr, steps: &[RootStep]) -> io::Result<()> {
    // Mounts that are made here are not visible outside.
    mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount(c"tmpfs", stage, c"tmpfs", flags, c"mode=0755,size=1m")?;
    chdir(stage)?;
    rustix::fs::mkdir(c".host", Mode::RWXU)?;
    pivot_root(c".", c".host")?;
    chdir(c"/")?;
    for step in steps {
        apply_root_step(step)?;
    }
    unmount(OLD_ROOT_C, UnmountFlags::DETACH)?;
    rustix::fs::rmdir(OLD_ROOT_C)?;
    Ok(mount_remount(c"/", flags | MountFlags::BIND | MountFlags::RDONLY, c"")?)
}

fn apply_root_step(step: &RootStep) -> io::Result<()> {
    let made = match step {
        RootStep::Dir(at) => rustix::fs::mkdir(&**at, Mode::from_raw_mode(0o755)),
        RootStep::File(at) => {
            let mode = Mode::from_raw_mode(0o644);
            rustix::fs::mknodat(CWD, &**at, FileType::RegularFile, mode, 0)
        }
        RootStep::Link { text, at } => rustix::fs::symlink(&**text, &**at),
        RootStep::BindOwn { source, target } => bind(source, target, true),
        RootStep::Device(node) => make_device(node),
        RootStep::Bind { source, target, id, writable } => {
            bind(source, target, *writable)?;
            let stat = rustix::fs::stat(&**target)?;
            let is_same = FileId { device: stat.st_dev, inode: stat.st_ino } == *id;
            // Somebody may have exchanged the file since it was checked.
            if is_same { Ok(()) } else { Err(Errno::STALE) }
        }
    };
    match made {
        Err(Errno::EXIST) => Ok(()),
        made => Ok(made?),
    }
}

/// The root directory's file system allows no devices, so the node is on one of its own, of which nothing else stays.
fn make_device(DeviceNode { at, number, uid }: &DeviceNode) -> rustix::io::Result<()> {
    let (dir, node) = (c"/.device", c"/.device/node");
    rustix::fs::mkdir(dir, Mode::RWXU)?;
    mount(c"tmpfs", dir, c"tmpfs", MountFlags::NOSUID | MountFlags::NOEXEC, c"size=4k")?;
    rustix::fs::mknodat(CWD, node, FileType::CharacterDevice, Mode::RUSR | Mode::WUSR, *number)?;
    rustix::fs::chown(node, Some(Uid::from_raw(*uid)), None)?;
    bind(node, at, false)?;
    unmount(dir, UnmountFlags::DETACH)?;
    rustix::fs::rmdir(dir)
}

fn bind(source: &CStr, target: &CStr, writable: bool) -> rustix::io::Result<()> {
    mount_bind_recursive(source, target)?;
    if writable || make_all_read_only(target) {
        return Ok(());
    }
    // In a user namespace the mount must keep the flags that it has (mount_namespaces(7)).
    let has = rustix::fs::statvfs(target)?.f_flag;
    let kept = [
        (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
        (StatVfsMountFlags::NODEV, MountFlags::NODEV),
        (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
        (StatVfsMountFlags::NOATIME, MountFlags::NOATIME),
        (StatVfsMountFlags::NODIRATIME, MountFlags::NODIRATIME),
        (StatVfsMountFlags::RELATIME, MountFlags::RELATIME),
    ];
    let kept = kept.into_iter().filter(|(seen, _)| has.contains(*seen)).map(|(_, flag)| flag);
    let flags = kept.fold(MountFlags::BIND | MountFlags::RDONLY, |all, flag| all | flag);
    mount_remount(target, flags, c"")
}

/// Makes a mount and all mounts below it read-only (`mount_setattr(2)`). Returns false before Linux 5.12, where only a
/// remount is left, which changes a single mount.
fn make_all_read_only(target: &CStr) -> bool {
    let change = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    let (call, size) = (libc::SYS_mount_setattr, size_of_val(&change));
    // SAFETY: the path is a live C string, and `size` is that of the live structure.
    unsafe {
        let (path, change) = (target.as_ptr(), &raw const change);
        libc::syscall(call, libc::AT_FDCWD, path, libc::AT_RECURSIVE, change, size) == 0
    }
}

/// Whether a child of this process can have namespaces and a root directory of its own; if not, the error says why.
/// The first call tries it on a thread of its own, and later calls return the same answer.
pub(crate) fn can_make_root() -> Result<(), String> {
    static PROBE_RESULT: OnceLock<Result<(), String>> = OnceLock::new();
    if env::without_namespaces() {
        return Err(format!("{}=off", env::NAMESPACES));
    }
    PROBE_RESULT.get_or_init(|| try_root(Vec::new()).map_err(|e| e.to_string())).clone()
}

/// Whether a child's root directory can have that node. It cannot without `CAP_MKNOD` in the host's user namespace.
pub(crate) fn can_make_device(node: DeviceNode) -> bool {
    try_root(vec![RootStep::File(node.at.clone()), RootStep::Device(node)]).is_ok()
}

/// Tries it on a thread: an unshared mount namespace belongs to the thread alone, so no process is needed.
fn try_root(steps: Vec<RootStep>) -> io::Result<()> {
    let attempt = move || -> io::Result<()> {
        enter_namespaces()?;
        make_root(c"/proc", &steps)
    };
    std::thread::Builder::new()
        .name("confine".into())
        .spawn(attempt)?
        .join()
        .unwrap_or_else(|_| Err(io::Error::other("the thread died")))
}

/// Whether that user id is mapped in this process's user namespace (`/proc/self/uid_map`: first id inside, first id
/// outside, count).
pub(crate) fn is_mapped(uid: u32) -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|n| n.parse().ok()).collect();
        matches!(numbers[..], [first, _, count] if (first..first + count).contains(&u64::from(uid)))
    })
}
