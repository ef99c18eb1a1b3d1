//! Puts a container's scripts, settings, secrets and mounts into its VM.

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
    /// A relative path starts in the container's directory.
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
/// The stamp with the digest of each copied path.
const COPIES_STAMP: &str = "copies";

pub(super) async fn install(vm: &Vm, settings: &GuestSettings<'_>) -> Result<()> {
    // The files travel on standard input, because a secret in an argument would appear in the guest's journal.
    let unpack = format!(
        "mkdir -p -m 700 {CONTAINER_DIR}/secrets && tar -xpC / --numeric-owner --no-overwrite-dir && sh {CONTROL_SCRIPT} mount_root"
    );
    root_shell(vm, "configure the container", &unpack)
        .stdin_bytes(guest_files(settings)?)
        .run()
        .await?;
    fill_mounts(vm, settings).await
}

/// An existing VM keeps its copies, because the container may have written to them.
pub(super) async fn note_changed_copies(
    vm: &Vm,
    spec: &ContainerSpec,
    progress: &ProgressSink,
) -> Result<()> {
    if spec.copied_paths().next().is_none() {
        return Ok(());
    }
    let stamp = read_stamp(vm, COPIES_STAMP).await?;
    let mut digests = stamp.lines();
    for path in spec.copied_paths() {
        let state = match digests.next() {
            Some(old) if old == copy_digest(path)? => continue,
            Some(_) => "has changed",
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

fn guest_files(settings: &GuestSettings<'_>) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, content: &[u8], access: FileAccess| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(access.mode);
        header.set_uid(access.uid.into());
        header.set_gid(access.gid.into());
        header.set_mtime(1);
        let below_root: PathBuf = Path::new(CONTAINER_DIR).join(path).iter().skip(1).collect();
        archive.append_data(&mut header, below_root, content)
    };
    let of_root = |mode| FileAccess { uid: 0, gid: 0, mode };
    for script in GUEST_SCRIPTS {
        add(script.path, script.text.as_bytes(), of_root(0o755))?;
    }
    add(UNIT_PATH, (UNIT.to_owned() + &settings.unit_options()).as_bytes(), of_root(0o644))?;
    add("settings", settings.variables().as_bytes(), of_root(0o600))?;
    add("containers.conf", settings.podman_configuration().as_bytes(), of_root(0o644))?;
    let digests = settings.spec.copied_paths().map(|path| copy_digest(path));
    add(COPIES_STAMP, digests.collect::<Result<Vec<_>>>()?.join("\n").as_bytes(), of_root(0o644))?;
    for (index, secret) in settings.spec.service.secrets.iter().enumerate() {
        let asked = FileAccess { uid: secret.uid, gid: secret.gid, mode: secret.mode };
        add(&secret_path(index), &secret.content, secret.file_access.unwrap_or(asked))?;
    }
    Ok(archive.into_inner()?)
}

async fn fill_mounts(vm: &Vm, settings: &GuestSettings<'_>) -> Result<()> {
    let mut volumes = Vec::new();
    for PlacedMount { mount, path } in settings.mounts() {
        match &mount.source {
            MountSource::Volume(_) | MountSource::Anonymous => volumes.extend([path, mount.target]),
            MountSource::Copy(host) => {
                copy::copy_to(vm.session(), host, &path, GuestUser::Root, CopyPlacement::Exact)
                    .await?;
                // A real bind mount shows the host's owners, which decide what the container's user may read.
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
    let mut command = root_command("create the volumes", vm.python(&container::SEED_VOLUMES));
    command.arg(format!("{CONTAINER_DIR}/root"));
    command.arg(settings.working_dir().map_or("/", String::as_str));
    command.args(volumes).run().await.map(drop)
}

/// The guest paths of a copy, each followed by NUL, for each `UID:GID` other than root's.
fn paths_by_owner(host: &Path, guest: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut owners: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut pending =
        vec![(host.canonicalize().map_err(|e| Error::io("read", host, e))?, guest.to_owned())];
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
    owners.remove("0:0");
    Ok(owners)
}
