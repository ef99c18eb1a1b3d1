//! Defines and validates a container's settings. They are plain data, filled in by the `Container` builder or from a
//! Compose file.
//!
//! An existing VM stores a digest of these settings as JSON, and a start rejects a VM whose digest differs. So the JSON
//! of an unchanged container must stay the same across releases, which is why many fields are skipped when serializing.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use crate::base::error::{Error, ErrorKind, Result};
use crate::model::spec::{Name, is_default};

/// One container's settings. Their JSON identifies the container in cache keys and in existing VMs, so a new field must
/// not be serialized while it has its default value. Fields with `serde(skip)` are never part of that identity, so an
/// existing VM still starts after they change.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct ContainerSpec {
    pub image: String,
    /// `None` removes a variable of the image.
    pub env: BTreeMap<String, Option<String>>,
    pub entrypoint: Option<Vec<String>>,
    pub command: Option<Vec<String>>,
    pub user: Option<String>,
    pub mounts: Vec<ContainerMount>,
    /// In Docker's form, which starts with `CMD`, `CMD-SHELL` or `NONE`.
    pub health_test: Option<Vec<String>>,
    /// How long the container may take to become healthy. `None` derives the limit from its health check's schedule.
    #[serde(skip)]
    pub start_timeout: Option<Duration>,
    /// Whether the container is expected to exit with code 0. For any other container, an exit is a failure.
    pub is_job: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub service: ServiceSettings,
}

/// The settings that only a Compose file provides.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct ServiceSettings {
    /// The service's name, or `None` if the container is not from a Compose file.
    pub name: Option<String>,
    /// The Compose file that builds the image.
    #[serde(skip)]
    pub built_by: Option<PathBuf>,
    pub hostname: Option<String>,
    pub stop_signal: Option<String>,
    /// How long the container may take to exit after its stop signal, before it is killed.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_timeout_s: Option<u64>,
    pub restart: RestartPolicy,
    /// How long one run of the health check may take.
    pub health_timeout: Option<Duration>,
    /// Passed to `podman run` as they are.
    pub podman_options: Vec<String>,
    /// `NAME=VALUE` pairs. They are set in the VM, because the container has no network namespace of its own.
    pub network_sysctls: Vec<String>,
    pub secrets: Vec<ContainerSecret>,
    /// All the selected services of the Compose file, including this one.
    pub peers: Vec<ServicePeer>,
    pub depends_on: Vec<ServiceDependency>,
    #[serde(skip_serializing_if = "is_default")]
    pub working_dir: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub has_init: bool,
    #[serde(skip)]
    pub pull_policy: PullPolicy,
    #[serde(skip)]
    pub health_schedule: HealthSchedule,
}

/// When to pull an image from its registry. `Missing` pulls it only if the host does not have it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum PullPolicy {
    #[default]
    Missing,
    Always,
    Never,
}

/// When Docker would run a health check. A zero duration or count stands for the default.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct HealthSchedule {
    pub interval: Duration,
    pub start_period: Duration,
    pub start_interval: Duration,
    pub retries: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(super) enum RestartPolicy {
    #[default]
    Never,
    Always,
    OnFailure {
        retries: Option<u32>,
    },
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct ContainerMount {
    pub source: MountSource,
    pub target: String,
    pub is_read_only: bool,
    /// The mount options of a tmpfs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

#[derive(Debug, Clone, Serialize)]
pub(super) enum MountSource {
    /// A named volume.
    Volume(String),
    /// A volume without a name, such as one that the image declares.
    Anonymous,
    /// A host file or directory, which is copied into the guest in place of a bind mount.
    Copy(PathBuf),
    /// A bind mount whose host path does not exist, for which Docker would create a directory.
    Empty(#[serde(skip)] PathBuf),
    Tmpfs,
}

/// A Compose secret, which the container sees as a read-only file at `target`.
#[derive(Clone, PartialEq, Serialize)]
pub(super) struct ContainerSecret {
    pub target: String,
    #[serde(with = "crate::base::base64")]
    pub content: Vec<u8>,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// The owner and mode of the secret's host file. They override the three fields above, because Compose bind-mounts
    /// such a file unchanged.
    #[serde(skip)]
    pub file_access: Option<FileAccess>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct FileAccess {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// Leaves out the content, so that it cannot leak into logs.
impl fmt::Debug for ContainerSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContainerSecret")
            .field("target", &self.target)
            .field("file_access", &self.file_access)
            .finish_non_exhaustive()
    }
}

/// A service of the same file, as one container sees it. Each service runs in its own VM, and `label` is that VM's
/// short name, such as `web`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct ServicePeer {
    pub label: Name,
    /// The names that resolve to it. Empty if the two share no network, which also blocks their traffic.
    pub names: Vec<String>,
    /// The container name that Compose generates. `None` if the file sets `container_name`.
    #[serde(skip)]
    pub default_name: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct ServiceDependency {
    pub label: Name,
    pub condition: DependsCondition,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) enum DependsCondition {
    Started,
    Healthy,
    Completed,
}

impl ContainerSpec {
    /// How messages refer to the container.
    pub(super) fn title(&self) -> String {
        match &self.service.name {
            Some(name) => format!("the service {name}"),
            None => format!("the container {}", self.image.escape_debug()),
        }
    }

    pub(super) fn copied_paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Copy(path) => Some(path),
            _ => None,
        })
    }

    /// Refuses settings that could not be passed on as they are, in the arguments or environment of a container tool.
    pub(super) fn check(&self) -> Result<()> {
        // A tool would take a leading `-` for an option.
        if self.image.is_empty() || self.image.starts_with('-') {
            let hint = "use a reference such as redis:8, or the path of an archive";
            return Err(Error::refused(format!("{:?} is not an image", self.image), hint));
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            let message = format!("{name:?} is not the name of an environment variable");
            return Err(Error::refused(message, "use a name without `=`"));
        }
        let variables = self.env.keys().chain(self.env.values().flatten());
        let commands = [&self.entrypoint, &self.command, &self.health_test];
        let command_words = commands.into_iter().flatten().flatten();
        if variables.chain(command_words).chain(&self.user).any(|text| text.contains('\0')) {
            let hint = "remove it; programs cannot receive that byte";
            return Err(Error::refused("a command or variable contains NUL", hint));
        }
        self.mounts.iter().try_for_each(ContainerMount::check)?;
        self.service.secrets.iter().try_for_each(|secret| check_target(&secret.target))
    }
}

impl ContainerMount {
    fn check(&self) -> Result<()> {
        check_target(&self.target)?;
        match &self.source {
            MountSource::Volume(name) if !is_volume_name(name) => Err(Error::refused(
                format!("{name:?} is not a volume name"),
                "start with a letter or digit, and use only those, `_`, `.` and `-`",
            )),
            MountSource::Copy(path) if !path.is_file() && !path.is_dir() => {
                let message = format!("{} is not a file or directory", path.display());
                Err(Error::new(ErrorKind::InvalidPath, message).hint("check the host path"))
            }
            _ => Ok(()),
        }
    }
}

fn is_volume_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

fn check_target(path: &str) -> Result<()> {
    let is_below_root = path.starts_with('/') && !path.trim_matches('/').is_empty();
    // podman separates the parts of a `--volume` argument with colons.
    if is_below_root && !path.contains([':', '\0']) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InvalidPath, format!("cannot mount anything at {path:?}"))
        .hint("use an absolute path below /, without a colon"))
}
