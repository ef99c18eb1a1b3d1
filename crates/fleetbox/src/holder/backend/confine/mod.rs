//! Owns the confinement of a VMM: which files it sees, which user it runs as, and the ownership of the files that
//! this user needs. It must not start anything; `vmm` does.
//!
//! The table in `SECURITY.md` shows the result; a test compares it with running VMMs.

mod installation;
mod kvm;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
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

/// The most file descriptors of a VMM. QEMU has a few for each drive, and one for each pending request.
const DESCRIPTORS_MAX: u64 = 4096;
/// The first user id of root's VMMs: it is in no range of users that systemd, distributions or container engines
/// give out (systemd's "Users, Groups, UIDs and GIDs on systemd Systems").
const FIRST_UID: u32 = 1_900_000_000;
const UID_COUNT: u32 = 1 << 24;
/// The group of all VMMs of root, and of the files that several of them read.
const GID: u32 = FIRST_UID - 1;
/// `nobody`, used if root's user namespace maps few users.
const NOBODY: u32 = 65_534;

/// QEMU's own part of the confinement. A guest that breaks into QEMU stays in QEMU.
pub(super) const QEMU_CONFINEMENT: [&str; 2] =
    ["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"];

/// Directories that every VMM may read, for its libraries and firmware.
const SYSTEM_DIRS: [&str; 6] = ["/usr", "/lib", "/lib64", "/lib32", "/bin", "/sbin"];
const LIBRARY_CACHE: [&str; 2] = ["/etc/ld.so.cache", "/etc/alternatives"];
const DEVICES: [&str; 4] = ["/dev/null", "/dev/zero", "/dev/random", "/dev/urandom"];
/// cloud-hypervisor's own landlock rules name these, and it fails if they do not exist (`apply_landlock` in its
/// `vm_config.rs`). It cannot make a tap with them: it has no network and no capability for that.
const CLOUD_HYPERVISOR_PATHS: [&str; 2] = ["/dev/net/tun", "/sys/devices/system/cpu"];

/// A VMM's access to a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PathUse {
    Read,
    Write,
    /// The VMM opens the file for writing, as other VMMs do.
    Share,
}

/// A file or directory that the VMM sees.
#[derive(Debug)]
struct VisiblePath {
    path: PathBuf,
    access: PathUse,
    /// The file that was there when the path was checked. The VMM gets this one or none.
    file: File,
}

/// The confinement of the VMM of this plan. `memory` is the file of the guest's memory, if it is in a file. This
/// also creates the files that the VMM writes, and gives them to the user it runs as.
pub(super) fn for_vmm(
    plan: &BootPlan,
    program: &Path,
    directory: &Path,
    memory: Option<&Path>,
) -> io::Result<Confinement> {
    if plan.console != Path::new(NO_CONSOLE) {
        // A file that the VMM writes to must exist when the VMM's root is made.
        nofollow::open_file(&plan.console, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)?;
    }
    // Without a root directory of its own, a VMM of another user could not reach its files.
    let user = confine::can_make_root().ok().and_then(|()| vmm_user(plan));
    let needs_access = user.is_some() && plan.accel == Accel::Kvm;
    let access = if needs_access { KvmAccess::detect() } else { KvmAccess::Open };
    let user = user.and_then(|user| match access {
        KvmAccess::Open | KvmAccess::OwnNode(_) => Some(user),
        KvmAccess::Group(gid) => Some(ChildUser { groups: vec![Gid::from_raw(gid)], ..user }),
        KvmAccess::AsRoot => None,
    });
    let has_arguments =
        !(plan.hardware.qemu_args.is_empty() && plan.hardware.cloud_hypervisor_args.is_empty());
    if has_arguments && user.is_none() && user::invoking_uid().is_some() {
        // The arguments come from a record that the invoking user can change.
        let why = "under sudo, extra VMM arguments require a VMM that does not run as root";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    let own = open_vm_files(plan, vm_files(plan, memory), user.as_ref())?;
    let kvm = (plan.accel == Accel::Kvm).then_some((kvm::PATH.into(), PathUse::Write));
    let more = configured_files().into_iter().chain(kvm);
    let mut confinement = build_confinement(
        plan,
        &visible_paths(plan, program, more.collect(), own),
        user,
        directory,
    )?;
    if plan.backend == Backend::Qemu && memory.is_some() {
        // For each page that a guest gives to its balloon, QEMU punches a hole into the memory's file, also if it maps the
        // file privately (`ram_block_discard_range`). That would zero the page in the snapshot and in all its forks.
        confinement.filter = confinement.filter.keeping_pages();
    }
    if let Files::Root { steps, .. } = &mut confinement.files {
        if installation::is_relocatable(program) {
            // The loader finds `$ORIGIN` by this link.
            steps.extend([c"/proc", c"/proc/self"].map(|dir| RootStep::Dir(dir.into())));
            steps.push(RootStep::Link { text: c_path(program)?, at: c"/proc/self/exe".into() });
        }
        if let (KvmAccess::OwnNode(number), Some(user)) = (access, &confinement.user) {
            let at = c_path(Path::new(kvm::PATH))?;
            steps.push(RootStep::Device(DeviceNode { at, number, uid: user.uid }));
        }
    }
    Ok(confinement)
}

/// The paths in `FLEETBOX_MONITOR_FILES`, which VMMs and the servers of their devices may read.
fn configured_files() -> Vec<(PathBuf, PathUse)> {
    env::vmm_files().into_iter().map(|path| (path, PathUse::Read)).collect()
}

/// Opens files of the VM for a process of that user.
fn open_vm_files(
    plan: &BootPlan,
    files: Vec<(PathBuf, PathUse)>,
    user: Option<&ChildUser>,
) -> io::Result<Vec<VisiblePath>> {
    let mut own = Vec::new();
    for (path, access) in files {
        let opened = open_vm_file(&plan.state_dir, &path, access, user);
        // A file that is absent is made later.
        if let Some(file) = absent_is_none(opened)? {
            own.push(VisiblePath { path, access, file });
        }
    }
    Ok(own)
}

/// The confinement of a process that sees these files and no others.
fn build_confinement(
    plan: &BootPlan,
    seen: &[VisiblePath],
    user: Option<ChildUser>,
    directory: &Path,
) -> io::Result<Confinement> {
    let namespaces = confine::can_make_root();
    if let Err(why) = &namespaces {
        log::warn!("cannot give the VMM a private root directory and network on this host: {why}");
    }
    let files = match namespaces {
        Ok(()) => Files::Root { stage: staging_dir(plan)?, steps: root_steps(seen)? },
        Err(_) if landlock::version() > 0 => Files::Landlock(landlock::rules(
            seen.iter().map(|seen| (&seen.file, seen.access != PathUse::Read)),
        )?),
        Err(_) => Files::Host,
    };
    let namespaces = matches!(files, Files::Root { .. });
    Ok(Confinement {
        namespaces,
        files,
        user,
        core_files: env::vmm_core_files(),
        descriptors_max: DESCRIPTORS_MAX,
        directory: c_path(directory)?,
        kept: CapabilitySet::empty(),
        // On Linux vz has only the stand-in of the tests, which must connect to the socket of its disk.
        filter: seccomp::Filter::for_vmms(namespaces || plan.backend == Backend::Vz),
    })
}

/// Why a VMM cannot have a root directory of its own here, if so, and whether landlock can keep it to its files.
pub(super) fn host_support() -> (Option<String>, bool) {
    (confine::can_make_root().err(), landlock::version() > 0)
}

/// The files of this machine: its VMM may write some of them, and reads the others.
fn vm_files(plan: &BootPlan, memory: Option<&Path>) -> Vec<(PathBuf, PathUse)> {
    let read = |path: &Path| (path.to_owned(), PathUse::Read);
    let write = |path: &Path| (path.to_owned(), PathUse::Write);
    let mut files = vec![write(&plan.console), read(&plan.seed)];
    // The holder serves the disk of a durable VM, so the VMM never opens the file.
    if !plan.durable {
        files.push(write(&plan.disk));
    }
    match &plan.boot {
        Boot::Kernel { kernel, initrd, .. } => {
            files.extend(std::iter::once(kernel).chain(initrd).map(|path| read(path)));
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
    for further in &plan.disks {
        files.extend(further.layers.iter().chain(&further.base).map(|path| read(path)));
        files.extend(match &further.placed.disk {
            disk if disk.durable => None,
            disk if disk.read_only => Some(read(&further.file)),
            disk if disk.shared => Some((further.file.clone(), PathUse::Share)),
            _ => Some(write(&further.file)),
        });
    }
    // QEMU before 8.2 opens a memory file for writing even if it maps the file privately (`file_ram_open`).
    files.extend(memory.map(|memory| (memory.to_owned(), PathUse::Share)));
    if plan.backend == Backend::CloudHypervisor {
        files.push(write(&plan.scratch));
        // The holder has just made these. Any other name there may be a link that an earlier VMM has left.
        files.extend(RESTORE_FILES.map(|name| write(&plan.scratch.join(name))));
    }
    if plan.backend == Backend::Vz {
        files.push(write(&plan.scratch));
    }
    files.retain(|(path, _)| path.is_absolute() && path != Path::new(NO_CONSOLE));
    files
}

/// All files that the VMM sees. Directories come before what is in them.
fn visible_paths(
    plan: &BootPlan,
    program: &Path,
    more: Vec<(PathBuf, PathUse)>,
    own: Vec<VisiblePath>,
) -> Vec<VisiblePath> {
    let mut system = installation::files(program, &plan.program);
    system.extend(SYSTEM_DIRS.into_iter().chain(LIBRARY_CACHE).map(PathBuf::from));
    if plan.backend == Backend::CloudHypervisor {
        system.extend(CLOUD_HYPERVISOR_PATHS.map(PathBuf::from));
    }
    let system = system.into_iter().map(|path| (path, PathUse::Read));
    let devices = DEVICES.into_iter().map(|path| (path.into(), PathUse::Write));
    // A path that does not exist is left out.
    let others = system.chain(devices).chain(more).filter_map(|(path, access)| {
        let file = rustix::fs::openat(CWD, &path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Some(VisiblePath { path, access, file: file.ok()?.into() })
    });
    // Sorted by path, so that parents come first. A file that is named twice gets the stronger use.
    let mut all: BTreeMap<PathBuf, VisiblePath> = BTreeMap::new();
    for seen in others.chain(own) {
        let known = all.get(&seen.path).map_or(seen.access, |known| known.access);
        let access = seen.access.max(known);
        all.insert(seen.path.clone(), VisiblePath { access, ..seen });
    }
    all.into_values().collect()
}

/// The directory over which the new root is mounted for a moment. Any directory of the host would do; the directory of
/// the disk certainly exists.
fn staging_dir(plan: &BootPlan) -> io::Result<CString> {
    c_path(&plan.disk.parent().unwrap_or(Path::new("/")).canonicalize()?)
}

/// The steps that make a root of these paths. A source is named without links: an absolute one would lead into the
/// new root.
fn root_steps(seen: &[VisiblePath]) -> io::Result<Vec<RootStep>> {
    let mut steps = Vec::new();
    let mut made = BTreeSet::new();
    let mut shown: Vec<&Path> = Vec::new();
    for VisiblePath { path, access, file } in seen {
        let writable = *access != PathUse::Read;
        // A system's `/lib` is a link to `usr/lib` on most distributions.
        let is_system = SYSTEM_DIRS.iter().any(|dir| path == Path::new(dir));
        if is_system && let Ok(link) = path.read_link() {
            steps.push(RootStep::Link { text: c_path(&link)?, at: c_path(path)? });
            continue;
        }
        if !writable && shown.iter().any(|parent| path.starts_with(parent)) {
            continue;
        }
        let real = path.canonicalize()?;
        let metadata = file.metadata()?;
        let is_dir = metadata.is_dir();
        // A device can be written on a read-only mount, too. Only its mode and owner cannot be changed there.
        let writable = writable && !metadata.file_type().is_char_device();
        let parents: Vec<&Path> =
            path.ancestors().skip(1).filter(|p| p.parent().is_some()).collect();
        for parent in parents.into_iter().rev() {
            if made.insert(parent.to_owned()) && !shown.iter().any(|dir| parent.starts_with(dir)) {
                steps.push(RootStep::Dir(c_path(parent)?));
            }
        }
        let target = c_path(path)?;
        steps.push(if is_dir {
            RootStep::Dir(target.clone())
        } else {
            RootStep::File(target.clone())
        });
        let source = [OsStr::new(OLD_ROOT), real.as_os_str()].map(OsStr::as_bytes).concat();
        let source = CString::new(source)?;
        let id = FileId { device: metadata.dev(), inode: metadata.ino() };
        steps.push(RootStep::Bind { source, target, id, writable });
        if is_dir {
            shown.push(path);
        }
    }
    Ok(steps)
}

/// The user that the VMM runs as. Under sudo this is the invoking user, who owns the files or will own them; for
/// root itself it is a user id that nobody else has. Without root it is `None`: the VMM runs as the holder's user.
fn vmm_user(plan: &BootPlan) -> Option<ChildUser> {
    if !rustix::process::geteuid().is_root() || !confine::is_mapped(NOBODY) {
        return None;
    }
    let groups = Vec::new();
    if let Some((uid, gid)) = user::invoking_ids() {
        return Some(ChildUser { uid, gid, groups });
    }
    if !confine::is_mapped(FIRST_UID + UID_COUNT - 1) {
        return Some(ChildUser { uid: NOBODY, gid: NOBODY, groups });
    }
    // The id is the same at each start, and most likely differs between VMs.
    let number = crate::base::digest::crc32(plan.disk.as_os_str().as_bytes());
    Some(ChildUser { uid: FIRST_UID + number % UID_COUNT, gid: GID, groups })
}

/// Opens a file of the VM, and makes sure that `user` can use it: the user then owns a file that the VMM
/// writes, and the user's group may read the others. Only files below the state directory change. Nobody else can reach them,
/// because their directories are private.
///
/// Whoever owns the state directory may have put links there, and any path into a record. `nofollow` refuses what does not
/// belong there, and only the open file is changed, whatever its name leads to by now.
fn open_vm_file(
    state_dir: &Path,
    path: &Path,
    access: PathUse,
    user: Option<&ChildUser>,
) -> io::Result<File> {
    let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
    let is_ours = nofollow::is_below(state_dir, path);
    let opened = if is_ours && path.is_dir() {
        nofollow::open_file(path, OFlags::RDONLY | OFlags::DIRECTORY)
    } else {
        nofollow::open_recorded(state_dir, path)
    };
    let file = opened.map_err(named)?;
    if let Some(user) = user {
        grant_access(&file, access, user, is_ours).map_err(named)?;
    }
    Ok(file)
}

/// Lets the user use the file. `may_change` tells whether the owner or mode of the file may change for that.
fn grant_access(
    file: &File,
    access: PathUse,
    user: &ChildUser,
    may_change: bool,
) -> io::Result<()> {
    let metadata = file.metadata()?;
    let needed = if access == PathUse::Read { 0o4 } else { 0o6 };
    let is_theirs = access != PathUse::Write || metadata.uid() == user.uid;
    if is_theirs && mode_allows(&metadata, user, needed) {
        return Ok(());
    }
    let is_invoking = user::invoking_uid() == Some(user.uid);
    if is_invoking && !(may_change && [0, user.uid].contains(&metadata.uid())) {
        // The VMM uses the file with the invoking user's own rights, of which the mode does not tell all.
        return Ok(());
    }
    if !may_change {
        let why = format!(
            "the VMM runs as user {}, who cannot read it: make it world-readable, or import it with `fleetbox image \
             import`",
            user.uid
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    if access == PathUse::Write {
        return fchown(file, Some(user.uid), Some(user.gid));
    }
    fchown(file, None, Some(user.gid))?;
    file.set_permissions(Permissions::from_mode(metadata.mode() & 0o777 | needed << 3))
}

/// Whether the user may use the file in the way of `how`, which has the bits of a mode for others.
fn mode_allows(metadata: &Metadata, user: &ChildUser, how: u32) -> bool {
    let mode = metadata.mode();
    let bits = if metadata.uid() == user.uid {
        mode >> 6
    } else if metadata.gid() == user.gid {
        mode >> 3
    } else {
        mode
    };
    bits & how == how
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

#[cfg(test)]
mod tests;
