//! Sandboxes a child process between `fork` and `exec`, by restricting its view of the file system, its network, its
//! privileges and its resource limits. The caller, `holder/backend/confine/`, decides which files a VMM needs and
//! describes them in a [`Confinement`].
//!
//! A private root directory is preferred to landlock's file rules: it works on kernels without landlock, and the child
//! does not even see the host's other files. Those rules are the fallback where a container forbids mounts.
//!
//! Everything is prepared before the fork. The child of a multithreaded process may only make async-signal-safe calls
//! (signal-safety(7)), so [`Confinement::enter`] only makes system calls on prepared values, and neither allocates nor
//! takes a lock. The steps that need capabilities come first, and seccomp comes last because it forbids some of them:
//!
//! ```text
//! limits ─► namespaces ─► private root ─► change of user ─► no capabilities ─► landlock ─► seccomp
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

/// The core size limit that disables core dumps completely.
///
/// The obvious value, 0, does not work if `core_pattern` pipes dumps to a program: the kernel still starts that
/// program, which need not obey the limit (core(5)). The kernel's `do_coredump` treats exactly 1 as a sign that the
/// dump program itself has crashed, and then neither starts it nor writes a file.
const CORE_LIMIT_BYTES: u64 = 1;

/// The user a child becomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChildUser {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<Gid>,
}

/// One step in populating the child's private root directory. Source paths are below [`OLD_ROOT`], and target paths are
/// below `/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RootStep {
    /// Makes a directory, unless it exists.
    Dir(CString),
    /// Makes an empty file, unless it exists.
    File(CString),
    /// Creates a symbolic link at the path `at`, with `text` as its target.
    Link { text: CString, at: CString },
    /// Bind-mounts `source` at `target`, read-only unless `writable`. Fails unless the mounted file is `id`.
    Bind { source: CString, target: CString, id: FileId, writable: bool },
    /// Bind-mounts an entry of the child's own `/proc` directory. That directory does not exist before the fork, so
    /// there is no `FileId` to check.
    BindOwn { source: CString, target: CString },
    /// Mounts a new device node over a file.
    Device(DeviceNode),
}

/// A character device that only one user may open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceNode {
    /// The node's path in the private root.
    pub at: CString,
    /// The major and minor device number, as in `st_rdev`.
    pub number: u64,
    pub uid: u32,
}

/// Identifies a file or directory independently of its path, which may refer to a different file by the time it is
/// used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileId {
    pub device: u64,
    pub inode: u64,
}

/// Where the host's root is mounted while the child's private root is being populated.
pub(crate) const OLD_ROOT: &str = "/.host";
const OLD_ROOT_C: &CStr = c"/.host";

/// How the child's access to host files is restricted.
#[derive(Debug)]
pub(crate) enum Files {
    /// The child gets a private root directory. `stage` can be any host directory: it briefly serves as the mount point
    /// of the new root.
    Root { stage: CString, steps: Vec<RootStep> },
    /// The child keeps the host's root, but landlock denies access to all files that the rules do not allow
    /// (landlock(7)).
    Landlock(landlock::RulesetCreated),
    /// Only ordinary file permissions restrict the child.
    Host,
}

/// All the restrictions to apply to a child.
#[derive(Debug)]
pub(crate) struct Confinement {
    pub files: Files,
    /// Whether the child gets its own mount, network, IPC and UTS namespaces. The network namespace is empty.
    pub namespaces: bool,
    /// `None` keeps the user of this process.
    pub user: Option<ChildUser>,
    /// Whether the child may dump core. A dump contains all of its memory.
    pub core_files: bool,
    /// The most file descriptors the child may have open.
    pub descriptors_max: u64,
    /// The child's working directory, in its own root.
    pub directory: CString,
    /// The capabilities that the child keeps if it runs as uid 0.
    pub kept: CapabilitySet,
    pub filter: Filter,
}

impl Confinement {
    /// Makes the child of `command` apply these restrictions before it runs its program. The caller must clear the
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
            // The parent's umask makes new directories private, but the child's future user must be able to traverse
            // these.
            let previous_umask = umask(Mode::WGRP | Mode::WOTH);
            make_root(stage, steps)?;
            umask(previous_umask);
        }
        chdir(&*self.directory)?;

        // Changing the bounding set requires a capability, so it must precede the change of user.
        capability::drop_bounding(self.kept)?;
        if let Some(user) = &self.user {
            let uid = Uid::from_raw(user.uid);
            let gid = Gid::from_raw(user.gid);
            thread::set_thread_groups(&user.groups)?;
            thread::set_thread_res_gid(gid, gid, gid)?;
            thread::set_thread_res_uid(uid, uid, uid)?;
        }
        // The change of user needs capabilities too, so the thread only gives up its own now.
        capability::keep_only(self.kept)?;

        // If the parent has no PID namespace, only this signal ends the child when the parent is killed. A change of
        // user clears the setting, so it comes afterwards.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // If the parent died before that call, the signal will never come.
        if getppid() != Some(parent) {
            return Err(io::ErrorKind::NotFound.into());
        }

        // Without capabilities, landlock and seccomp both require `no_new_privs`.
        no_new_privileges()?;
        // The child gets no PID namespace of its own, so even with a private root it could signal other processes of
        // its user.
        super::landlock::scope_signals()?;
        if let Files::Landlock(rules) = &self.files {
            super::landlock::restrict(rules)?;
        }
        self.filter.install()
    }
}

/// Moves the calling thread into new mount, network, IPC and UTS namespaces.
fn enter_namespaces() -> io::Result<()> {
    let flags =
        UnshareFlags::NEWNS | UnshareFlags::NEWNET | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    // SAFETY: neither descriptors nor memory are unshared.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

/// Sets `no_new_privs`, so that neither the calling thread nor its descendants can gain privileges from a set-user-ID
/// file or from file capabilities.
pub(crate) fn no_new_privileges() -> io::Result<()> {
    Ok(thread::set_no_new_privs(true)?)
}

/// Sets both the soft and the hard limit to `wanted`, or to the current hard limit if that is lower.
fn set_limit(resource: Resource, wanted: u64) -> io::Result<()> {
    let hard_limit = getrlimit(resource).maximum.unwrap_or(u64::MAX);
    let limit = Some(wanted.min(hard_limit));
    Ok(setrlimit(resource, Rlimit { current: limit, maximum: limit })?)
}

/// Replaces the root directory with a read-only tmpfs that contains only what `steps` put there (`pivot_root(2)`).
fn make_root(stage: &CStr, steps: &[RootStep]) -> io::Result<()> {
    // Keep the following mounts from propagating to the host.
    mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;

    // Switch to an empty tmpfs. The host's root moves to `OLD_ROOT`, where the steps find their sources.
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount(c"tmpfs", stage, c"tmpfs", flags, c"mode=0755,size=1m")?;
    chdir(stage)?;
    rustix::fs::mkdir(c".host", Mode::RWXU)?;
    pivot_root(c".", c".host")?;
    chdir(c"/")?;

    for step in steps {
        apply_root_step(step)?;
    }

    // Detach the host's root, so that only the bind mounts remain reachable.
    unmount(OLD_ROOT_C, UnmountFlags::DETACH)?;
    rustix::fs::rmdir(OLD_ROOT_C)?;
    Ok(mount_remount(c"/", flags | MountFlags::BIND | MountFlags::RDONLY, c"")?)
}

fn apply_root_step(step: &RootStep) -> io::Result<()> {
    let result = match step {
        RootStep::Dir(path) => rustix::fs::mkdir(&**path, Mode::from_raw_mode(0o755)),
        RootStep::File(path) => {
            let mode = Mode::from_raw_mode(0o644);
            rustix::fs::mknodat(CWD, &**path, FileType::RegularFile, mode, 0)
        }
        RootStep::Link { text, at: path } => rustix::fs::symlink(&**text, &**path),
        RootStep::BindOwn { source, target } => bind(source, target, true),
        RootStep::Device(node) => make_device(node),
        RootStep::Bind { source, target, id, writable } => {
            bind(source, target, *writable)?;
            // The mount went by path, and someone may have swapped the file since the parent checked it.
            let stat = rustix::fs::stat(&**target)?;
            let mounted = FileId { device: stat.st_dev, inode: stat.st_ino };
            if mounted == *id { Ok(()) } else { Err(Errno::STALE) }
        }
    };
    match result {
        // An earlier step may have created the entry, or mounted a host directory that contains it.
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Creates a device node and mounts it over the existing file `device.at`.
fn make_device(device: &DeviceNode) -> rustix::io::Result<()> {
    // The private root is mounted `nodev`, so a node created there would not work. Create it on a separate tmpfs,
    // bind-mount it into place, and detach the rest of that tmpfs.
    let dir = c"/.device";
    let node = c"/.device/node";
    rustix::fs::mkdir(dir, Mode::RWXU)?;
    mount(c"tmpfs", dir, c"tmpfs", MountFlags::NOSUID | MountFlags::NOEXEC, c"size=4k")?;
    rustix::fs::mknodat(
        CWD,
        node,
        FileType::CharacterDevice,
        Mode::RUSR | Mode::WUSR,
        device.number,
    )?;
    rustix::fs::chown(node, Some(Uid::from_raw(device.uid)), None)?;
    bind(node, &device.at, false)?;
    unmount(dir, UnmountFlags::DETACH)?;
    rustix::fs::rmdir(dir)
}

fn bind(source: &CStr, target: &CStr, writable: bool) -> rustix::io::Result<()> {
    mount_bind_recursive(source, target)?;
    if writable || make_all_read_only(target) {
        return Ok(());
    }

    // Older kernels need a remount. In a user namespace, that fails unless it repeats the flags that the mount already
    // has (mount_namespaces(7)).
    let current_flags = rustix::fs::statvfs(target)?.f_flag;
    let flags_to_preserve = [
        (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
        (StatVfsMountFlags::NODEV, MountFlags::NODEV),
        (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
        (StatVfsMountFlags::NOATIME, MountFlags::NOATIME),
        (StatVfsMountFlags::NODIRATIME, MountFlags::NODIRATIME),
        (StatVfsMountFlags::RELATIME, MountFlags::RELATIME),
    ];
    let mut flags = MountFlags::BIND | MountFlags::RDONLY;
    for (statvfs_flag, mount_flag) in flags_to_preserve {
        if current_flags.contains(statvfs_flag) {
            flags |= mount_flag;
        }
    }
    mount_remount(target, flags, c"")
}

/// Makes a mount and all mounts below it read-only (`mount_setattr(2)`). Returns false if that fails, as it does before
/// Linux 5.12. The only alternative is a remount, which affects a single mount.
fn make_all_read_only(target: &CStr) -> bool {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the path is a live C string, and the structure is live and passed with its size.
    let status = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            target.as_ptr(),
            libc::AT_RECURSIVE,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    status == 0
}

/// Checks whether a child of this process can get namespaces and a private root. If not, the error gives the reason.
/// The first call probes the host, and later calls reuse the answer.
pub(crate) fn can_make_root() -> Result<(), String> {
    static PROBE_RESULT: OnceLock<Result<(), String>> = OnceLock::new();
    if env::without_namespaces() {
        return Err(format!("{}=off", env::NAMESPACES));
    }
    PROBE_RESULT.get_or_init(|| try_root(Vec::new()).map_err(|e| e.to_string())).clone()
}

/// Whether a private root can contain this device node. That requires `CAP_MKNOD` in the host's user namespace.
pub(crate) fn can_make_device(node: DeviceNode) -> bool {
    try_root(vec![RootStep::File(node.at.clone()), RootStep::Device(node)]).is_ok()
}

/// Builds a private root on a throwaway thread. A new mount namespace only affects the thread that creates it, so no
/// child process is needed.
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

/// Whether `uid` is mapped in this process's user namespace. Each line of `/proc/self/uid_map` describes a range by its
/// first id inside the namespace, its first id outside, and its size.
pub(crate) fn is_mapped(uid: u32) -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|n| n.parse().ok()).collect();
        matches!(numbers[..], [first, _, count] if (first..first + count).contains(&u64::from(uid)))
    })
}
