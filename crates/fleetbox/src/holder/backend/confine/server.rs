//! Owns the confinement of a program that serves a device: it is that of a VMM, with one directory in place of the
//! VM's files. It must not start the program.

use std::io;
use std::path::Path;

use rustix::thread::CapabilitySet;

use super::{
    BootPlan, PathUse, VisiblePath, build_confinement, c_path, configured_files, open_vm_files,
    visible_paths, vmm_user,
};
use crate::holder::backend::server::{ServedDevice, caller_ids};
use crate::model::mount::LiveMount;
use crate::sys::linux::confine::{self, ChildUser, Confinement, Files, OLD_ROOT, RootStep};
use crate::sys::user;

/// virtiofsd keeps each file open that the guest has in its cache.
const MOUNT_DESCRIPTORS_MAX: u64 = 1_000_000;
/// The directories and files of `/proc/self` that virtiofsd reads. It must not see other processes.
const OWN_DIRECTORIES: [&str; 2] = ["fd", "ns"];
const OWN_FILES: [&str; 3] = ["uid_map", "gid_map", "setgroups"];

pub(in crate::holder::backend) fn for_server(
    plan: &BootPlan,
    program: &Path,
    served: ServedDevice<'_>,
) -> io::Result<Confinement> {
    match served {
        ServedDevice::Tpm(state) => {
            let user = confine::can_make_root().ok().and_then(|()| vmm_user(plan));
            let own = open_vm_files(plan, vec![(state.to_owned(), PathUse::Write)], user.as_ref())?;
            build_confinement(
                plan,
                &visible_paths(plan, program, configured_files(), own),
                user,
                state,
            )
        }
        ServedDevice::Mount(mount) => for_mount(plan, program, mount),
    }
}

/// The program runs as the caller, so that the guest's files are the caller's.
fn for_mount(plan: &BootPlan, program: &Path, mount: &LiveMount) -> io::Result<Confinement> {
    let (uid, gid) = caller_ids();
    let user = user::is_privileged().then(|| ChildUser { uid, gid, groups: Vec::new() });
    let access = if mount.read_only { PathUse::Read } else { PathUse::Write };
    // The dot makes sure that this is a directory.
    let file = user::open_as_invoking(&mount.host.join("."))?;
    let own = vec![VisiblePath { path: mount.host.clone(), access, file }];
    let mut more = configured_files();
    // A path inside the mount is visible already, and must not become read-only.
    more.retain(|(path, _)| !path.starts_with(&mount.host));
    more.push(("/proc/sys/fs/nr_open".into(), PathUse::Read));
    let mut confinement =
        build_confinement(plan, &visible_paths(plan, program, more, own), user, Path::new("/"))?;
    // A guest can ask virtiofsd for `..`, and landlock does not keep it from changing modes there.
    let Files::Root { steps, .. } = &mut confinement.files else {
        let why = "a live mount needs user namespaces or root to confine the guest to the mounted directory";
        return Err(io::Error::new(io::ErrorKind::Unsupported, why));
    };
    steps.extend([c"/proc", c"/proc/self"].map(|dir| RootStep::Dir(dir.into())));
    for name in OWN_DIRECTORIES.into_iter().chain(OWN_FILES) {
        let below = |root: &str| c_path(&Path::new(root).join("proc/self").join(name));
        let (source, target) = (below(OLD_ROOT)?, below("/")?);
        let make = if OWN_FILES.contains(&name) { RootStep::File } else { RootStep::Dir };
        steps.extend([make(target.clone()), RootStep::BindOwn { source, target }]);
    }
    // As user 0 virtiofsd empties its bounding set before it serves, and fails if it may not.
    let kept = if uid == 0 { CapabilitySet::SETPCAP } else { CapabilitySet::empty() };
    Ok(Confinement { kept, descriptors_max: MOUNT_DESCRIPTORS_MAX, ..confinement })
}
