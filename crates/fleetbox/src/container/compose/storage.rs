//! Translates a Compose service's volumes, bind mounts, tmpfs mounts and secrets.
//!
//! The container runs in a VM, so a bind mount becomes a copy of the host path, and sockets and devices cannot be
//! bound. Each named volume and bind mount is also recorded as a [`StorageUse`], so that `links` can reject storage
//! that several services would have to share. Reading a key consumes it, and any key that is left is reported as
//! unsupported. `accept` consumes keys that make no difference here, and `refuse` records a problem without stopping.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::keys::ComposeKeys;
use super::service::{ComposeProject, ComposeService};
use crate::base::untrusted::secrets;
use crate::container::spec::{ContainerMount, ContainerSecret, FileAccess, MountSource};
use crate::sys::user;

/// Docker's limit.
const SECRET_BYTES_MAX: u64 = 500 << 10;
/// The kernel generates the contents of these directories, so a copy would be empty or endless.
const LIVE_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Storage that another service might use too.
#[derive(Debug, Clone)]
pub(super) enum StorageUse {
    Volume(String),
    Bind { host: PathBuf, is_read_only: bool },
}

/// Translates the `volumes` key. The model, as `docker compose config` prints it, always uses the long syntax, with a
/// `type`, `source` and `target` for each.
pub(super) fn read_volumes(
    service: &mut ComposeService,
    keys: &mut ComposeKeys<'_>,
    project: &ComposeProject<'_>,
) {
    for mut volume in keys.listed_sections("volumes") {
        // This only tunes how Docker Desktop keeps a bind mount in sync.
        volume.accept(&["consistency"]);
        let is_read_only = volume.take("read_only").unwrap_or(false);
        let target = volume.text("target").unwrap_or_default();
        let kind = volume.text("type").unwrap_or_default();
        // Options of a volume mount, such as `nocopy` and `subpath`, are not supported.
        volume.accept_empty("volume");
        if kind != "bind" {
            // Compose stores the `:Z` flag under `bind` for every type of mount. It has no effect, because containers
            // run without SELinux labels.
            volume.section("bind").accept(&["selinux", "create_host_path"]);
        }

        let mut options = Vec::new();
        let source = match (kind.as_str(), volume.text("source")) {
            ("volume", Some(name)) => {
                let mut definition =
                    keys.child(&format!("volumes.{name}"), project.volumes[&name].clone());
                definition.accept(&["labels"]);
                definition.accept_only("driver", "local");
                // Two definitions with the same `name` are the same volume, so sharing is detected by that name.
                let real_name = definition.text("name").unwrap_or_else(|| name.clone());
                service.storage.push(StorageUse::Volume(real_name));
                if definition.has("driver_opts") {
                    options = tmpfs_volume_options(definition.section("driver_opts"));
                    MountSource::Tmpfs
                } else {
                    MountSource::Volume(name)
                }
            }
            ("volume", None) => MountSource::Anonymous,
            ("tmpfs", _) => {
                let mut tmpfs = volume.section("tmpfs");
                if let Some(size) = tmpfs.text("size") {
                    options.push(format!("size={size}"));
                }
                if let Some(mode) = tmpfs.take::<u32>("mode") {
                    options.push(format!("mode={mode:o}"));
                }
                MountSource::Tmpfs
            }
            ("bind", Some(host)) => {
                // A single file is nearly always a schema, key or configuration that merely lacks `:ro`, so services
                // may share it. Only the check for shared storage treats it as read-only; the mount stays writable.
                let counts_as_read_only = is_read_only || Path::new(&host).is_file();
                service.storage.push(StorageUse::Bind {
                    host: host.clone().into(),
                    is_read_only: counts_as_read_only,
                });
                bind_source(&mut volume, host.into())
            }
            _ => {
                volume.refuse("type", &format!("cannot be {kind:?}"));
                continue;
            }
        };
        service.container.mounts.push(ContainerMount { source, target, is_read_only, options });
    }
}

/// Returns the mount options for a named volume whose `driver_opts` make it a tmpfs. Unlike a plain tmpfs, such a
/// volume allows programs to run by default.
fn tmpfs_volume_options(mut driver: ComposeKeys<'_>) -> Vec<String> {
    driver.accept_only("type", "tmpfs");
    driver.accept(&["device"]);
    let mut options = tmpfs_options(&driver.text("o").unwrap_or_default(), &driver, "o");
    if !options.iter().any(|option| option.ends_with("exec")) {
        options.push("exec".to_owned());
    }
    // Without a mode, the guest would use the mode of the image's directory, as it does for a plain tmpfs.
    if !options.iter().any(|option| option.starts_with("mode=")) {
        options.push("mode=1777".to_owned());
    }
    options
}

/// Translates the `tmpfs` key, whose entries are `PATH` or `PATH:OPTIONS`.
pub(super) fn read_tmpfs(service: &mut ComposeService, keys: &mut ComposeKeys<'_>) {
    for entry in keys.take::<Vec<String>>("tmpfs").unwrap_or_default() {
        let (target, options) = entry.split_once(':').unwrap_or((&entry, ""));
        service.container.mounts.push(ContainerMount {
            source: MountSource::Tmpfs,
            target: target.to_owned(),
            is_read_only: false,
            options: tmpfs_options(options, keys, "tmpfs"),
        });
    }
}

/// Splits a comma-separated list of mount options. An option that podman does not support is a problem of `key`.
fn tmpfs_options(list: &str, keys: &ComposeKeys<'_>, key: &str) -> Vec<String> {
    const PODMAN_OPTIONS: [&str; 7] = ["size", "mode", "ro", "rw", "exec", "suid", "dev"];
    let options: Vec<_> = list.split_terminator(',').map(str::to_owned).collect();
    for name in options.iter().filter_map(|option| option.split('=').next()) {
        if !PODMAN_OPTIONS.contains(&name.trim_start_matches("no")) {
            keys.refuse(key, &format!("cannot have the mount option {name:?}"));
        }
    }
    options
}

/// Decides what a bind mount becomes: a copy of the host path, or an empty directory if Docker would create the path.
/// After a problem, the result is never used, because the whole file is rejected.
fn bind_source(volume: &mut ComposeKeys<'_>, host: PathBuf) -> MountSource {
    // With the short syntax, Docker creates a missing host directory. Compose always prints a `bind` mapping for that
    // syntax, so its presence is the default for `create_host_path`.
    let has_options = volume.has("bind");
    let mut options = volume.section("bind");
    options.accept(&["selinux"]);
    let may_create = options.take("create_host_path").unwrap_or(has_options);

    let shown = host.display();
    let is_special_file = host.exists() && !host.is_file() && !host.is_dir();
    if is_special_file || is_uncopyable(&host) {
        let problem = format!(
            "cannot bind {shown}: a bind mount is a copy, so sockets and devices do not work"
        );
        volume.refuse("", &problem);
    } else if host.exists() {
        return MountSource::Copy(host);
    } else if !may_create {
        volume.refuse("", &format!("binds {shown}, which does not exist"));
    }
    MountSource::Empty(host)
}

/// Whether the path alone shows that a copy cannot work, even if nothing exists there on this host.
fn is_uncopyable(host: &Path) -> bool {
    let is_socket = host.extension().is_some_and(|extension| extension == "sock");
    let is_root = host.parent().is_none();
    is_socket || is_root || LIVE_DIRECTORIES.iter().any(|dir| host.starts_with(dir))
}

/// Translates the `secrets` key, and reads each secret's content on the host.
pub(super) fn read_secrets(
    service: &mut ComposeService,
    keys: &mut ComposeKeys<'_>,
    project: &ComposeProject<'_>,
) {
    for mut secret in keys.listed_sections("secrets") {
        let name = secret.text("source").unwrap_or_default();
        let target = secret.text("target").unwrap_or_else(|| name.clone());
        let definition = keys.child(&format!("secrets.{name}"), project.secrets[&name].clone());
        let file_access = project.secrets[&name]["file"].as_str().and_then(file_access);
        let content = secret_content(definition).unwrap_or_default();
        // This masks the secret in failure pages.
        secrets::remember(&content);

        // For a secret from a file, `file_access` overrides this mode and the owner below, as in Docker.
        let mode = match secret.take("mode") {
            Some(Value::String(octal)) => u32::from_str_radix(&octal, 8).ok(),
            Some(number) => number.as_u64().and_then(|mode| mode.try_into().ok()),
            None => None,
        };
        service.container.service.secrets.push(ContainerSecret {
            target: Path::new("/run/secrets").join(target).display().to_string(),
            content,
            uid: secret.parsed("uid", str::parse).unwrap_or(0),
            gid: secret.parsed("gid", str::parse).unwrap_or(0),
            mode: mode.unwrap_or(0o444),
            file_access,
        });
    }
}

/// Returns the owner and mode of a secret's host file, which Docker's bind mount would show in the container.
fn file_access(path: &str) -> Option<FileAccess> {
    // On a Mac, Docker lets every user of a container read a bound file, so the host's permissions do not apply.
    if std::env::consts::OS != "linux" {
        return None;
    }
    let file = std::fs::metadata(path).ok()?;
    Some(FileAccess { uid: file.uid(), gid: file.gid(), mode: file.mode() & 0o777 })
}

/// Reads a secret from its environment variable or file. Any failure is recorded as a problem.
fn secret_content(mut definition: ComposeKeys<'_>) -> Option<Vec<u8>> {
    definition.accept(&["name", "labels"]);
    if let Some(variable) = definition.text("environment") {
        // `add_secret_variables` has stored the variable's value under this key.
        let value = definition.text("content");
        if value.is_none() {
            definition.refuse(
                "environment",
                &format!("names {variable}, which is set neither here nor in .env"),
            );
        }
        return value.map(String::into_bytes);
    }
    let path: PathBuf = definition.take("file")?;
    let mut content = Vec::new();
    let read = user::open_as_invoking(&path)
        .and_then(|file| file.take(SECRET_BYTES_MAX + 1).read_to_end(&mut content));
    match read {
        Ok(bytes) if bytes as u64 > SECRET_BYTES_MAX => {
            definition.refuse("file", "is larger than 500 KiB");
        }
        Ok(_) => return Some(content),
        Err(e) => definition.refuse("file", &format!("cannot be read: {}: {e}", path.display())),
    }
    None
}
