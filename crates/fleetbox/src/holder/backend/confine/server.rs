//! Describes the sandbox of a device server: swtpm for a TPM, or virtiofsd for a *live mount*, a host directory that is
//! shared with the running guest.
//!
//! It is the same sandbox as a VMM's, except that it exposes one directory in place of the VM's files. Nothing here
//! starts the server.

use std::io;
use std::path::Path;

use rustix::thread::CapabilitySet;

use super::{
    BootPlan, PathUse, VisiblePath, build_confinement, c_path, configured_files, open_vm_files,
    visible_paths, vmm_user,
};
use crate::holder::backend::server::{ServedDevice, caller_ids};
use crate::model::mount::LiveMount;
use crate::sys::linux::confine::{ChildUser, Confinement, Files, OLD_ROOT, RootStep};
use crate::sys::user;

/// virtiofsd keeps a descriptor open for each file in the guest's cache.
const MOUNT_DESCRIPTORS_MAX: u64 = 1_000_000;
/// The entries of `/proc/self` that virtiofsd reads.
const PROC_SELF_DIRS: [&str; 2] = ["fd", "ns"];
const PROC_SELF_FILES: [&str; 3] = ["uid_map", "gid_map", "setgroups"];

/// Returns the sandbox for the program that serves `device`.
pub(in crate::holder::backend) fn for_server(
    plan: &BootPlan,
    program: &Path,
    device: ServedDevice<'_>,
) -> io::Result<Confinement> {
    match device {
        ServedDevice::Tpm(state) => for_tpm(plan, program, state),
        ServedDevice::Mount(mount) => for_mount(plan, program, mount),
    }
}

/// swtpm runs as the VMM's user, in the directory that contains the TPM's state.
fn for_tpm(plan: &BootPlan, program: &Path, state: &Path) -> io::Result<Confinement> {
    let user = vmm_user(plan);
    let opened = open_vm_files(plan, vec![(state.to_owned(), PathUse::Write)], user.as_ref())?;
    let visible = visible_paths(plan, program, configured_files(), opened);
    build_confinement(plan, &visible, user, state)
}

/// virtiofsd runs as the *caller*, the user who started fleetbox, so that this user owns the files that the guest
/// creates.
fn for_mount(plan: &BootPlan, program: &Path, mount: &LiveMount) -> io::Result<Confinement> {
    let (uid, gid) = caller_ids();
    // Without privileges, this process already runs as the caller.
    let user = user::is_privileged().then(|| ChildUser { uid, gid, groups: Vec::new() });

    let access = if mount.read_only { PathUse::Read } else { PathUse::Write };
    // With the dot, the open fails unless the path is a directory. Under sudo, it uses the rights of the user who ran
    // sudo, so that nobody can mount a directory that they cannot read.
    let file = user::open_as_invoking(&mount.host.join("."))?;
    let mounted_dir = VisiblePath { path: mount.host.clone(), access, file };

    let mut extra_paths = configured_files();
    // A path inside the mount is already visible, and listing it again would make it read-only.
    extra_paths.retain(|(path, _)| !path.starts_with(&mount.host));
    // virtiofsd reads the system's maximum number of descriptors from this file.
    extra_paths.push(("/proc/sys/fs/nr_open".into(), PathUse::Read));
    let visible = visible_paths(plan, program, extra_paths, vec![mounted_dir]);
    let mut confinement = build_confinement(plan, &visible, user, Path::new("/"))?;

    // The Landlock fallback is not enough here. A guest can ask virtiofsd for the mount's `..`, and Landlock would not
    // stop it from changing file modes there.
    let Files::Root { steps, .. } = &mut confinement.files else {
        let message = "a live mount needs user namespaces or root to confine the guest to the mounted directory";
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    };
    expose_proc_self(steps)?;

    // As user 0, virtiofsd empties its capability bounding set before it serves, and fails if it may not do so.
    let kept = if uid == 0 { CapabilitySet::SETPCAP } else { CapabilitySet::empty() };
    Ok(Confinement { kept, descriptors_max: MOUNT_DESCRIPTORS_MAX, ..confinement })
}

/// Mounts the entries of `/proc/self` that virtiofsd needs, one by one. All of `/proc` would reveal other processes.
fn expose_proc_self(steps: &mut Vec<RootStep>) -> io::Result<()> {
    steps.extend([c"/proc", c"/proc/self"].map(|dir| RootStep::Dir(dir.into())));
    for name in PROC_SELF_DIRS.into_iter().chain(PROC_SELF_FILES) {
        let source = c_path(&Path::new(OLD_ROOT).join("proc/self").join(name))?;
        let target = c_path(&Path::new("/proc/self").join(name))?;
        let mount_point = if PROC_SELF_FILES.contains(&name) {
            RootStep::File(target.clone())
        } else {
            RootStep::Dir(target.clone())
        };
        steps.push(mount_point);
        steps.push(RootStep::BindOwn { source, target });
    }
    Ok(())
}
