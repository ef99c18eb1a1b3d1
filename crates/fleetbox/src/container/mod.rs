//! Runs a container in a VM. Each container gets its own VM, in which a systemd unit runs it with podman on the VM's
//! network. This file defines [`Container`], the public builder.
//!
//! Docker's engine is not used in the guest, because it loads images slowly and a power cut can corrupt its store. Nor
//! does the container get a bridge network: clustered services advertise their own address, and other VMs could not
//! reach that one.
//!
//! A start passes through these files:
//!
//! 1. `builder` attaches a container to a `VmBuilder`, and is the only entry point from `api`. `spec` holds the
//!    container's settings, and `compose` derives them from a Compose file.
//! 2. `launch` takes over the start. It calls `resolve` to find each `image`, with a host `tool` such as docker or in
//!    an `archive`, and then forks cached snapshots if it can.
//! 3. Otherwise `deploy` sets up each running VM: `load` unpacks the image's layers in the guest, and `install` copies
//!    in the files that `settings` generates.
//! 4. `deploy` starts the containers in dependency order, and `health` waits until they are ready.
//!
//! The scripts in `guest/container/` do the work inside the VM. `doctor` reports which host tools are available.

mod archive;
mod compose;
mod deploy;
mod builder;
pub(crate) mod doctor;
mod health;
mod image;
mod install;
pub(crate) mod launch;
mod load;
mod resolve;
mod settings;
mod spec;
mod tool;

use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::archive::fuzz;
pub use self::compose::{Compose, PublishedPort};
use self::spec::{ContainerMount, ContainerSpec, MountSource};
use crate::model::spec::absolute;

/// A container for a VM to run, passed to [`VmBuilder::container`](crate::VmBuilder::container).
///
/// The container uses the VM's network, so its ports are the VM's ports. It starts again after a reboot or a power cut.
/// If it exits, the VM's [health check](crate::Vm::health) reports that, and a test fails.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::{Container, Vm};
///
/// let postgres = Container::new("postgres:17")
///     .env("POSTGRES_PASSWORD", "test")
///     .health_check("pg_isready -h 127.0.0.1");
/// let vm = Vm::builder("db").container(postgres).ephemeral(true).start().await?;
/// assert_eq!(vm.container().exec("psql -U postgres -Atc 'select 1'").await?, "1");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until a VM starts with this container"]
pub struct Container(ContainerSpec);

impl Container {
    /// Describes a container of this image: a reference such as `redis:8`, or the path of an OCI or Docker archive.
    ///
    /// A path must start with `/` or `.`, or end with `.tar`, `.tar.gz`, `.tgz` or `.tar.zst`. A reference requires
    /// docker, podman or skopeo on the host, which fetches the image with your registry logins.
    pub fn new(image: impl Into<String>) -> Self {
        Self(ContainerSpec { image: image.into(), ..ContainerSpec::default() })
    }

    /// Sets an environment variable, in addition to the image's variables.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.env.insert(name.into(), Some(value.into()));
        self
    }

    /// Replaces the image's command. The words are passed unchanged, without a shell.
    pub fn command<I: IntoIterator<Item: Into<String>>>(mut self, words: I) -> Self {
        self.0.command = Some(words.into_iter().map(Into::into).collect());
        self
    }

    /// Replaces the image's entrypoint. As in Docker, this also discards the image's command.
    pub fn entrypoint<I: IntoIterator<Item: Into<String>>>(mut self, words: I) -> Self {
        self.0.entrypoint = Some(words.into_iter().map(Into::into).collect());
        self
    }

    /// Sets the user, as `NAME`, `UID` or `UID:GID`. Default: the image's user.
    pub fn user(mut self, user: impl Into<String>) -> Self {
        self.0.user = Some(user.into());
        self
    }

    /// Mounts a volume at `path` in the container. It starts with the image's files at that path, and is stored in the
    /// guest at `/var/lib/fleetbox/volumes/NAME`. Volumes that the image declares are created automatically.
    pub fn volume(self, name: impl Into<String>, path: impl Into<String>) -> Self {
        self.mount(MountSource::Volume(name.into()), path.into(), false)
    }

    /// Mounts a *copy* of a host file or directory at `path` in the container. Later changes on either side are not
    /// shared.
    pub fn copy(self, host: impl Into<PathBuf>, path: impl Into<String>) -> Self {
        self.mount(MountSource::Copy(absolute(host.into())), path.into(), false)
    }

    /// Like [`Container::copy`], but the container cannot change the copy.
    pub fn copy_read_only(self, host: impl Into<PathBuf>, path: impl Into<String>) -> Self {
        self.mount(MountSource::Copy(absolute(host.into())), path.into(), true)
    }

    fn mount(mut self, source: MountSource, target: String, is_read_only: bool) -> Self {
        self.0.mounts.push(ContainerMount { source, target, is_read_only, options: Vec::new() });
        self
    }

    /// Sets a shell command that succeeds inside the container once it is ready. Default: the image's health check.
    ///
    /// The check only runs during the VM's start and during a [wait](crate::wait::healthy). Without one, the container
    /// counts as healthy as soon as its process runs.
    pub fn health_check(mut self, line: impl Into<String>) -> Self {
        self.0.health_test = Some(vec!["CMD-SHELL".to_owned(), line.into()]);
        self
    }

    /// Sets how long the container may take to become healthy. Default: 5 minutes.
    pub fn start_timeout(mut self, timeout: Duration) -> Self {
        self.0.start_timeout = Some(timeout);
        self
    }

    /// Expects the container to run once and exit with code 0, like a migration. The VM's start waits for that.
    /// Default: `false`, so any exit is a failure.
    pub fn job(mut self, is_job: bool) -> Self {
        self.0.is_job = is_job;
        self
    }
}

impl From<&str> for Container {
    fn from(image: &str) -> Self {
        Self::new(image)
    }
}

impl From<String> for Container {
    fn from(image: String) -> Self {
        Self::new(image)
    }
}
