//! Installs a container's files in its VM, after the image has been unpacked there.
//!
//! The scripts, systemd unit, settings and secrets are sent as one tar archive. The mounts are then filled: host files
//! are copied in, and volumes get the image's files at their paths.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::load::{read_stamp, root_command, root_shell};
use super::settings::{GuestSettings, PlacedMount, secret_path};
use super::spec::{ContainerSpec, FileAccess, MountSource};
use crate::api::inputs::copy_digest;
use crate::api::vm::Vm;
use crate::api::vm::container::{CONTAINER_DIR, CONTROL_SCRIPT, EXEC_PROGRAM};
use crate::base::error::{Error, Result};
use crate::base::progress::ProgressSink;
use crate::guest::container;
use crate::ssh::copy::{self, CopyPlacement, GuestUser};

pub(super) struct GuestScript {
    /// A relative path starts in `CONTAINER_DIR`, where the guest keeps the container's files.
    path: &'static str,
    pub text: &'static str,
}

pub(super) const GUEST_SCRIPTS: [GuestScript; 4] = [
    GuestScript { path: CONTROL_SCRIPT, text: container::CONTROL.text },
    GuestScript { path: EXEC_PROGRAM, text: container::IN_CONTAINER.text },
    GuestScript { path: "resolver.py", text: container::RESOLVER.text },
    GuestScript { path: "hide_daemons.py", text: container::HIDE_DAEMONS.text },
];
pub(super) const UNIT: &str = container::UNIT.text;
const UNIT_PATH: &str = "/etc/systemd/system/fleetbox-container.service";
/// The name of a stamp, a small file in `CONTAINER_DIR`. It has the digest of each copied path.
const COPIES_STAMP: &str = "copies";

pub(super) async fn install(vm: &Vm, settings: &GuestSettings<'_>) -> Result<()> {
    // The files travel on standard input, because a secret in an argument would appear in the guest's journal.
    // `mount_root` then combines the layers into the container's root directory, from which `fill_mounts` copies the
    // volumes' first contents.
    let unpack = format!(
        "mkdir -p -m 700 {CONTAINER_DIR}/secrets && tar -xpC / --numeric-owner --no-overwrite-dir && sh {CONTROL_SCRIPT} mount_root"
    );
    root_shell(vm, "configure the container", &unpack)
        .stdin_bytes(guest_files(settings)?)
        .run()
        .await?;
    fill_mounts(vm, settings).await
}

/// Tells the user if a host file has changed since it was copied into an existing VM. The copy is not updated, because
/// the container may have written to it.
pub(super) async fn note_changed_copies(
    vm: &Vm,
    spec: &ContainerSpec,
    progress: &ProgressSink,
) -> Result<()> {
    if spec.copied_paths().next().is_none() {
        return Ok(());
    }
    let stamp = read_stamp(vm, COPIES_STAMP).await?;
    // The stamp has one line for each path, in the same order.
    let mut digests = stamp.lines();
    for path in spec.copied_paths() {
        let state = match digests.next() {
            Some(old) if old == copy_digest(path)? => continue,
            Some(_) => "has changed",
            // An earlier release installed the container, and wrote no such stamp.
            None => "may have changed",
        };
        progress.note(format!(
            "{} {state}, but {} still has its old copy; to update it, delete the VM first: fleetbox rm {}",
            path.display(),
            spec.title(),
            vm.name()
        ));
    }
    Ok(())
}

/// Returns a tar archive with the container's scripts, unit, settings and secrets, to be unpacked at the guest's `/`.
fn guest_files(settings: &GuestSettings<'_>) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, content: &[u8], access: FileAccess| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(access.mode);
        header.set_uid(access.uid.into());
        header.set_gid(access.gid.into());
        header.set_mtime(1);
        // `join` keeps an absolute path unchanged. Paths in a tar archive must be relative, so skip the leading `/`.
        let relative_path: PathBuf = Path::new(CONTAINER_DIR).join(path).iter().skip(1).collect();
        archive.append_data(&mut header, relative_path, content)
    };
    let root_owned = |mode| FileAccess { uid: 0, gid: 0, mode };

    for script in GUEST_SCRIPTS {
        add(script.path, script.text.as_bytes(), root_owned(0o755))?;
    }
    let unit = UNIT.to_owned() + &settings.unit_options();
    add(UNIT_PATH, unit.as_bytes(), root_owned(0o644))?;
    add("settings", settings.variables().as_bytes(), root_owned(0o600))?;
    add("containers.conf", settings.podman_configuration().as_bytes(), root_owned(0o644))?;

    let mut digests = Vec::new();
    for path in settings.spec.copied_paths() {
        digests.push(copy_digest(path)?);
    }
    add(COPIES_STAMP, digests.join("\n").as_bytes(), root_owned(0o644))?;

    for (index, secret) in settings.spec.service.secrets.iter().enumerate() {
        let configured = FileAccess { uid: secret.uid, gid: secret.gid, mode: secret.mode };
        add(&secret_path(index), &secret.content, secret.file_access.unwrap_or(configured))?;
    }
    Ok(archive.into_inner()?)
}

/// Creates the guest file or directory behind each mount, with the contents that it would have in Docker.
async fn fill_mounts(vm: &Vm, settings: &GuestSettings<'_>) -> Result<()> {
    // Two arguments for each volume: its guest directory, and its path in the container.
    let mut volumes = Vec::new();
    for PlacedMount { mount, path } in settings.mounts() {
        match &mount.source {
            MountSource::Volume(_) | MountSource::Anonymous => volumes.extend([path, mount.target]),
            MountSource::Copy(host) => {
                copy::copy_to(vm.session(), host, &path, GuestUser::Root, CopyPlacement::Exact)
                    .await?;
                // The copy belongs to root, but a real bind mount shows the host's owners, and those decide what the
                // container's user may read. Restore them with one `chown` for each owner.
                for (owner, paths) in paths_by_owner(host, path.as_ref())? {
                    let mut chown =
                        root_shell(vm, "set a copy's owners", r#"xargs -0 chown -h "$0""#);
                    chown.arg(owner).stdin_bytes(paths).run().await?;
                }
            }
            MountSource::Empty(_) => {
                root_shell(vm, "create a directory", r#"mkdir -p "$0""#).arg(path).run().await?;
            }
            MountSource::Tmpfs => {}
        }
    }

    // As in Docker, a new volume starts with the image's files at its path, and a missing working directory is created.
    let mut command = root_command("create the volumes", vm.python(&container::SEED_VOLUMES));
    command.arg(format!("{CONTAINER_DIR}/root"));
    command.arg(settings.working_dir().map_or("/", String::as_str));
    command.args(volumes).run().await.map(drop)
}

/// Walks a copied host tree, and groups the guest paths of its files by host owner. Each key is a `UID:GID` other than
/// root's, and each value is a list of NUL-terminated paths for `xargs -0`.
fn paths_by_owner(host: &Path, guest: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut owners: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let host_root = host.canonicalize().map_err(|e| Error::io("read", host, e))?;
    let mut pending = vec![(host_root, guest.to_owned())];
    while let Some((host, guest)) = pending.pop() {
        let unreadable = |e| Error::io("read", &host, e);
        let file = host.symlink_metadata().map_err(unreadable)?;
        let paths = owners.entry(format!("{}:{}", file.uid(), file.gid())).or_default();
        paths.extend_from_slice(guest.as_os_str().as_bytes());
        paths.push(0);
        if file.is_dir() {
            for entry in host.read_dir().map_err(unreadable)? {
                let name = entry.map_err(unreadable)?.file_name();
                pending.push((host.join(&name), guest.join(&name)));
            }
        }
    }
    // The copy already belongs to root.
    owners.remove("0:0");
    Ok(owners)
}
