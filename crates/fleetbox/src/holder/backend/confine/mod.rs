//! Describes the sandbox of a VMM on Linux: which files it sees, and which user it runs as.
//!
//! A guest that breaks out of its VM controls the VMM, so the VMM gets a private root directory that contains only what
//! it needs. Where mounts are forbidden, Landlock restricts it to the same files instead. `for_vmm` takes these steps:
//!
//! 1. Choose the user. If the holder (the process that runs a cluster's VMs) is root, the VMM runs as someone else, and
//!    `kvm` finds a way to `/dev/kvm` for it.
//! 2. List the VM's files, open them, and give that user access to them.
//! 3. Add the system's directories, and the VMM's own `installation`.
//! 4. Turn the list into mounts or Landlock rules.
//!
//! `server` does the same for device servers, such as swtpm and virtiofsd. Nothing here starts a process:
//! `sys::linux::confine` applies the result between `fork` and `exec`. `SECURITY.md` has a table of a VMM's rights,
//! which a test compares with running VMMs.
//!
//! A private root is preferred to Landlock, because it also works on kernels without Landlock, and the VMM does not
//! even see the host's other files.

mod installation;
mod kvm;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Gid, Mode, OFlags};
use rustix::thread::CapabilitySet;

use self::kvm::KvmAccess;
pub(super) use self::server::for_server;
use super::contract::RESTORE_FILES;
use super::{Backend, BootPlan, NO_CONSOLE};
use crate::base::absent::absent_is_none;
use crate::base::env;
use crate::model::machine::Accel;
use crate::model::plan::Boot;
use crate::sys::linux::confine::{
    self, ChildUser, Confinement, DeviceNode, FileId, Files, OLD_ROOT, RootStep,
};
use crate::sys::linux::{landlock, seccomp};
use crate::sys::{nofollow, user};

/// A VMM's limit on open descriptors. QEMU uses a few for each drive, and one for each pending request.
const DESCRIPTORS_MAX: u64 = 4096;
/// The start of the range of user IDs for VMMs that root starts. systemd, distributions and container engines allocate
/// no IDs in this range (systemd's "Users, Groups, UIDs and GIDs on systemd Systems").
const FIRST_UID: u32 = 1_900_000_000;
const UID_COUNT: u32 = 1 << 24;
/// The common group of those VMMs, through which they read shared files such as images.
const GID: u32 = FIRST_UID - 1;
/// The ID of `nobody`, which is used if root's user namespace does not map that range.
const NOBODY: u32 = 65_534;

/// Permission bits, in the position that they have for "others" in a file mode.
const MODE_READ: u32 = 0o4;
const MODE_READ_WRITE: u32 = 0o6;
/// How far these bits are shifted for a file's group and for its owner.
const GROUP_SHIFT: u32 = 3;
const OWNER_SHIFT: u32 = 6;

/// The arguments that enable QEMU's own seccomp filter, so that a guest that takes over QEMU cannot run other programs
/// or gain privileges.
pub(super) const QEMU_CONFINEMENT: [&str; 2] =
    ["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"];

/// Directories that every VMM may read, for its libraries and firmware.
const SYSTEM_DIRS: [&str; 6] = ["/usr", "/lib", "/lib64", "/lib32", "/bin", "/sbin"];
const LIBRARY_CACHE: [&str; 2] = ["/etc/ld.so.cache", "/etc/alternatives"];
const DEVICES: [&str; 4] = ["/dev/null", "/dev/zero", "/dev/random", "/dev/urandom"];
/// cloud-hypervisor's own Landlock rules refer to these paths, and it fails if they do not exist (`apply_landlock` in
/// its `vm_config.rs`). It still cannot create a tap, because it lacks both a network and the capability.
const CLOUD_HYPERVISOR_PATHS: [&str; 2] = ["/dev/net/tun", "/sys/devices/system/cpu"];

/// A VMM's access to a file or directory. If a path is listed twice, the later variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PathUse {
    Read,
    /// Only this VMM writes the file, so the VMM's user becomes its owner.
    Write,
    /// Several VMMs open the file for writing, so they get access through its group.
    Share,
}

/// A file or directory that the VMM sees.
#[derive(Debug)]
struct VisiblePath {
    path: PathBuf,
    access: PathUse,
    /// The file that the path led to when it was checked. If the path is swapped later, the VMM does not get the new
    /// file.
    file: File,
}

/// Returns the sandbox for the plan's VMM, with `directory` as its working directory. `memory_file` is the file that
/// contains the guest's memory, if any.
///
/// This also creates the console file, and gives the VMM's user access to the VM's files.
pub(super) fn for_vmm(
    plan: &BootPlan,
    program: &Path,
    directory: &Path,
    memory_file: Option<&Path>,
) -> io::Result<Confinement> {
    if plan.console != Path::new(NO_CONSOLE) {
        // Only a file that exists can be mounted into the VMM's root directory.
        nofollow::open_file(&plan.console, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)?;
    }

    let user = vmm_user(plan);
    let uses_kvm = plan.accel == Accel::Kvm;
    // `user` is `None` if the VMM keeps this process's user, whose access to the device needs no arranging.
    let kvm_access = if user.is_some() && uses_kvm { KvmAccess::detect() } else { KvmAccess::Open };
    let user = match kvm_access {
        KvmAccess::Open | KvmAccess::OwnNode(_) => user,
        KvmAccess::Group(gid) => {
            user.map(|user| ChildUser { groups: vec![Gid::from_raw(gid)], ..user })
        }
        KvmAccess::AsRoot => None,
    };

    // Extra arguments come from the VM's stored record, which the user who invoked sudo can edit, so root must not run
    // them.
    let has_extra_arguments =
        !plan.hardware.qemu_args.is_empty() || !plan.hardware.cloud_hypervisor_args.is_empty();
    if has_extra_arguments && user.is_none() && user::invoking_uid().is_some() {
        let message = "under sudo, extra VMM arguments require a VMM that does not run as root";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }

    // The files are opened now, so that the sandbox gets exactly the files that were checked, even if a path is
    // swapped.
    let opened = open_vm_files(plan, vm_files(plan, memory_file), user.as_ref())?;
    let mut extra_paths = configured_files();
    if uses_kvm {
        extra_paths.push((kvm::PATH.into(), PathUse::Write));
    }
    let visible = visible_paths(plan, program, extra_paths, opened);
    let mut confinement = build_confinement(plan, &visible, user, directory)?;

    if plan.backend == Backend::Qemu && memory_file.is_some() {
        // For each page that a guest gives to its balloon, QEMU punches a hole into the memory file, even if it maps
        // the file privately (`ram_block_discard_range`). That would zero the page in the snapshot and in all VMs
        // restored from it, so the seccomp filter refuses it.
        confinement.filter = confinement.filter.deny_page_holes();
    }
    if let Files::Root { steps, .. } = &mut confinement.files {
        if installation::is_relocatable(program, &env::vmm_files()) {
            // The dynamic loader resolves `$ORIGIN` through `/proc/self/exe`. The sandbox has no `/proc`, so a plain
            // symlink takes its place.
            steps.extend([c"/proc", c"/proc/self"].map(|dir| RootStep::Dir(dir.into())));
            steps.push(RootStep::Link { text: c_path(program)?, at: c"/proc/self/exe".into() });
        }
        if let KvmAccess::OwnNode(number) = kvm_access
            && let Some(user) = &confinement.user
        {
            let path = c_path(Path::new(kvm::PATH))?;
            steps.push(RootStep::Device(DeviceNode { at: path, number, uid: user.uid }));
        }
    }
    Ok(confinement)
}

/// The paths in `FLEETBOX_MONITOR_FILES`, which all VMMs and device servers may read.
fn configured_files() -> Vec<(PathBuf, PathUse)> {
    env::vmm_files().into_iter().map(|path| (path, PathUse::Read)).collect()
}

/// Calls [`open_vm_file`] for each of the files that exist.
fn open_vm_files(
    plan: &BootPlan,
    files: Vec<(PathBuf, PathUse)>,
    user: Option<&ChildUser>,
) -> io::Result<Vec<VisiblePath>> {
    let mut visible = Vec::new();
    for (path, access) in files {
        let opened = open_vm_file(&plan.state_dir, &path, access, user);
        // A missing file is not an error, because it is created later.
        if let Some(file) = absent_is_none(opened)? {
            visible.push(VisiblePath { path, access, file });
        }
    }
    Ok(visible)
}

/// Builds a sandbox that exposes only the `visible` paths, with the strongest mechanism that this host allows.
fn build_confinement(
    plan: &BootPlan,
    visible: &[VisiblePath],
    user: Option<ChildUser>,
    directory: &Path,
) -> io::Result<Confinement> {
    let private_root = confine::can_make_root();
    if let Err(reason) = &private_root {
        log::warn!(
            "cannot give the VMM a private root directory and network on this host: {reason}"
        );
    }

    let namespaces = private_root.is_ok();
    let files = if namespaces {
        Files::Root { stage: staging_dir(plan)?, steps: root_steps(visible)? }
    } else if landlock::version() > 0 {
        let rules = visible.iter().map(|entry| (&entry.file, entry.access != PathUse::Read));
        Files::Landlock(landlock::rules(rules)?)
    } else {
        // This host has neither mechanism, so only ordinary file permissions limit which files the VMM opens.
        Files::Host
    };

    // Without namespaces, a VMM could connect to the host's sockets. On Linux, `vz` only runs the tests' stand-in for
    // Apple's framework, which must connect to the socket of its disk.
    let may_connect = namespaces || plan.backend == Backend::Vz;
    Ok(Confinement {
        namespaces,
        files,
        user,
        core_files: env::vmm_core_files(),
        descriptors_max: DESCRIPTORS_MAX,
        directory: c_path(directory)?,
        kept: CapabilitySet::empty(),
        filter: seccomp::Filter::for_vmms(may_connect),
    })
}

/// Returns the reason if a VMM cannot have a private root directory on this host, and whether Landlock is available.
pub(super) fn host_support() -> (Option<String>, bool) {
    (confine::can_make_root().err(), landlock::version() > 0)
}

/// Lists the files of this VM that its VMM opens. An option that passes another file to a VMM must add it here.
fn vm_files(plan: &BootPlan, memory_file: Option<&Path>) -> Vec<(PathBuf, PathUse)> {
    let read = |path: &Path| (path.to_owned(), PathUse::Read);
    let write = |path: &Path| (path.to_owned(), PathUse::Write);
    let share = |path: &Path| (path.to_owned(), PathUse::Share);

    let mut files = vec![write(&plan.console), read(&plan.seed)];
    // A durable disk loses unflushed writes in a power cut. The holder serves it over NBD, so the VMM never opens its
    // file.
    if !plan.durable {
        files.push(write(&plan.disk));
    }
    match &plan.boot {
        Boot::Kernel { kernel, initrd, .. } => {
            files.push(read(kernel));
            files.extend(initrd.as_deref().map(read));
        }
        Boot::Firmware(firmware) => {
            files.push(read(&firmware.code));
            files.extend(firmware.variables.as_deref().map(write));
        }
        Boot::Bios | Boot::Nothing => {}
    }
    files.push(read(&plan.image));
    files.extend(plan.layers.iter().map(|path| read(path)));
    files.extend(plan.fixtures.iter().map(|drive| read(&drive.image)));

    for extra in &plan.disks {
        files.extend(extra.layers.iter().chain(&extra.base).map(|path| read(path)));
        let disk = &extra.placed.disk;
        if disk.durable {
            continue;
        }
        if disk.read_only {
            files.push(read(&extra.file));
        } else if disk.shared {
            files.push(share(&extra.file));
        } else {
            files.push(write(&extra.file));
        }
    }

    // QEMU before 8.2 opens a memory file for writing even if it maps the file privately (`file_ram_open`).
    files.extend(memory_file.map(share));
    if plan.backend == Backend::CloudHypervisor {
        files.push(write(&plan.scratch));
        // These two are listed by name because the holder has just written them. Any other entry of the directory may
        // be a symlink that an earlier VMM left there.
        files.extend(RESTORE_FILES.map(|name| write(&plan.scratch.join(name))));
    }
    if plan.backend == Backend::Vz {
        files.push(write(&plan.scratch));
    }

    // Drop the placeholders for files that this VM does not have, such as an empty path.
    files.retain(|(path, _)| path.is_absolute() && path != Path::new(NO_CONSOLE));
    files
}

/// Lists everything in the sandbox: the program's installation, the system's directories and devices, `extra_paths`,
/// and the VM's files, which are already `opened`. A directory comes before its contents.
fn visible_paths(
    plan: &BootPlan,
    program: &Path,
    extra_paths: Vec<(PathBuf, PathUse)>,
    opened: Vec<VisiblePath>,
) -> Vec<VisiblePath> {
    let mut system = installation::files(program, &plan.program);
    system.extend(SYSTEM_DIRS.into_iter().chain(LIBRARY_CACHE).map(PathBuf::from));
    if plan.backend == Backend::CloudHypervisor {
        system.extend(CLOUD_HYPERVISOR_PATHS.map(PathBuf::from));
    }
    let system = system.into_iter().map(|path| (path, PathUse::Read));
    let devices = DEVICES.into_iter().map(|path| (PathBuf::from(path), PathUse::Write));

    let mut entries = Vec::new();
    for (path, access) in system.chain(devices).chain(extra_paths) {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        // Hosts differ in which of these paths exist.
        if let Ok(file) = rustix::fs::openat(CWD, &path, flags, Mode::empty()) {
            entries.push(VisiblePath { path, access, file: file.into() });
        }
    }
    entries.extend(opened);

    // The map sorts parents first, and merges a path that is listed twice.
    let mut by_path: BTreeMap<PathBuf, VisiblePath> = BTreeMap::new();
    for mut entry in entries {
        if let Some(earlier) = by_path.get(&entry.path) {
            entry.access = entry.access.max(earlier.access);
        }
        by_path.insert(entry.path.clone(), entry);
    }
    by_path.into_values().collect()
}

/// The directory on which the new root is briefly mounted while it is set up. Any host directory would do, and the
/// disk's directory is certain to exist.
fn staging_dir(plan: &BootPlan) -> io::Result<CString> {
    c_path(&plan.disk.parent().unwrap_or(Path::new("/")).canonicalize()?)
}

/// Plans the directories, symlinks and bind mounts that make each visible path appear in an empty root directory.
/// `visible` must list parents first.
fn root_steps(visible: &[VisiblePath]) -> io::Result<Vec<RootStep>> {
    let mut steps = Vec::new();
    let mut known_parents = BTreeSet::new();
    let mut mounted_dirs: Vec<&Path> = Vec::new();
    for VisiblePath { path, access, file } in visible {
        // On most distributions, `/lib` is a symlink to `usr/lib`. Recreate such a link instead of mounting its target.
        let is_system_dir = SYSTEM_DIRS.iter().any(|dir| path == Path::new(dir));
        if is_system_dir && let Ok(link) = path.read_link() {
            steps.push(RootStep::Link { text: c_path(&link)?, at: c_path(path)? });
            continue;
        }

        // Whatever is inside a mounted directory is already readable.
        let is_mounted = |path: &Path| mounted_dirs.iter().any(|dir| path.starts_with(dir));
        if *access == PathUse::Read && is_mounted(path) {
            continue;
        }
        // The source of a mount is opened after the root has changed, when an absolute symlink would lead into the new
        // root. So its links are resolved now.
        let real_path = path.canonicalize()?;
        let metadata = file.metadata()?;

        // Create the missing parents from the top down, and then the mount point.
        let parents: Vec<&Path> =
            path.ancestors().skip(1).filter(|dir| dir.parent().is_some()).collect();
        for parent in parents.into_iter().rev() {
            if known_parents.insert(parent.to_owned()) && !is_mounted(parent) {
                steps.push(RootStep::Dir(c_path(parent)?));
            }
        }
        let target = c_path(path)?;
        if metadata.is_dir() {
            steps.push(RootStep::Dir(target.clone()));
            mounted_dirs.push(path);
        } else {
            steps.push(RootStep::File(target.clone()));
        }

        let source =
            CString::new([OLD_ROOT.as_bytes(), real_path.as_os_str().as_bytes()].concat())?;
        let id = FileId { device: metadata.dev(), inode: metadata.ino() };
        // A device can be written even on a read-only mount. Mounting it read-only just protects its mode and owner.
        let writable = *access != PathUse::Read && !metadata.file_type().is_char_device();
        steps.push(RootStep::Bind { source, target, id, writable });
    }
    Ok(steps)
}

/// Chooses the user that the VMM runs as. `None` keeps the holder's user, which is the only choice without root.
fn vmm_user(plan: &BootPlan) -> Option<ChildUser> {
    // Without a private root directory, another user could not reach the VM's files.
    if confine::can_make_root().is_err() {
        return None;
    }
    if !rustix::process::geteuid().is_root() || !confine::is_mapped(NOBODY) {
        return None;
    }

    let groups = Vec::new();
    // Under sudo, the files belong to the invoking user, or will later.
    if let Some((uid, gid)) = user::invoking_ids() {
        return Some(ChildUser { uid, gid, groups });
    }
    // A user namespace, such as a container's, may not map the range for VMMs. They then all share `nobody`.
    if !confine::is_mapped(FIRST_UID + UID_COUNT - 1) {
        return Some(ChildUser { uid: NOBODY, gid: NOBODY, groups });
    }
    // An ID derived from the disk's path is the same at each start, and very likely differs between VMs. Separate IDs
    // keep one VMM from signalling another or opening its files.
    let hash = crate::base::digest::crc32(plan.disk.as_os_str().as_bytes());
    Some(ChildUser { uid: FIRST_UID + hash % UID_COUNT, gid: GID, groups })
}

/// Opens one of the VM's files, and gives `user` access to it. Only files in the state directory are changed. Their
/// directories are private, so the change exposes them to nobody else.
///
/// This may run as root in another user's state directory, and that user can plant links there and put any path into a
/// record. So `nofollow` refuses files that do not belong there, and all changes go through the open descriptor,
/// wherever the path leads by then.
fn open_vm_file(
    state_dir: &Path,
    path: &Path,
    access: PathUse,
    user: Option<&ChildUser>,
) -> io::Result<File> {
    let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
    let is_in_state_dir = nofollow::is_below(state_dir, path);
    let opened = if is_in_state_dir && path.is_dir() {
        nofollow::open_file(path, OFlags::RDONLY | OFlags::DIRECTORY)
    } else {
        nofollow::open_recorded(state_dir, path)
    };
    let file = opened.map_err(with_path)?;

    if let Some(user) = user {
        grant_access(&file, access, user, is_in_state_dir).map_err(with_path)?;
    }
    Ok(file)
}

/// Makes sure that `user` can use the file. The user becomes the owner of a file that only this VMM writes, and gets
/// access to any other file through its group. Unless `may_change` is set, the file must be accessible already.
fn grant_access(
    file: &File,
    access: PathUse,
    user: &ChildUser,
    may_change: bool,
) -> io::Result<()> {
    let metadata = file.metadata()?;
    let needed_bits = if access == PathUse::Read { MODE_READ } else { MODE_READ_WRITE };
    let has_right_owner = access != PathUse::Write || metadata.uid() == user.uid;
    if has_right_owner && mode_allows(&metadata, user, needed_bits) {
        return Ok(());
    }

    // Under sudo, only a file that belongs to root or to the invoking user is changed. The VMM opens any other with
    // that user's own rights, which may be more than the mode shows.
    let is_invoking_user = user::invoking_uid() == Some(user.uid);
    let may_take_over = may_change && [0, user.uid].contains(&metadata.uid());
    if is_invoking_user && !may_take_over {
        return Ok(());
    }
    if !may_change {
        let message = format!(
            "the VMM runs as user {}, who cannot read it: make it world-readable, or import it with `fleetbox image \
             import`",
            user.uid
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }

    if access == PathUse::Write {
        return fchown(file, Some(user.uid), Some(user.gid));
    }
    fchown(file, None, Some(user.gid))?;
    let mode = (metadata.mode() & 0o777) | (needed_bits << GROUP_SHIFT);
    file.set_permissions(Permissions::from_mode(mode))
}

/// Whether the file's mode grants the user all of `needed_bits`, which is [`MODE_READ`] or [`MODE_READ_WRITE`].
fn mode_allows(metadata: &Metadata, user: &ChildUser, needed_bits: u32) -> bool {
    let mode = metadata.mode();
    let granted_bits = if metadata.uid() == user.uid {
        mode >> OWNER_SHIFT
    } else if metadata.gid() == user.gid {
        mode >> GROUP_SHIFT
    } else {
        mode
    };
    granted_bits & needed_bits == needed_bits
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

#[cfg(test)]
mod tests;
