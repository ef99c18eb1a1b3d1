//! [`Engine`], the handle to exactly one host. Its operations are listed in `calls`; `pool` chooses among several
//! hosts.
//!
//! The methods in this file are the ones that cannot simply be forwarded to a remote host, because they involve the
//! caller's own files, ports or connections.
//!
//! A cluster's *holder* is the process that runs its VMs, and a *hold* is an open connection to it that keeps a VM
//! running.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::answer::{FileRecording, Launched};
use super::held::UnheldVmWatch;
use super::local::LocalEngine;
use super::remote::link::HostLink;
use super::remote::ports::ForwardTarget;
use super::remote::{RemoteEngine, login, only_local, relay, send};
use super::session;
use crate::base::codec::garbled;
use crate::base::env;
use crate::base::error::Result;
use crate::base::progress::{Listeners, ProgressSink};
use crate::control::client::{Client, Hold};
use crate::model::caller::{EngineImage, FromCaller};
use crate::model::disk::Disk;
use crate::model::file_name::SafeFileName;
use crate::model::image::ImageInfo;
use crate::model::record::{VmId, VmRecord};
use crate::model::request::{SentFiles, StartRequest};
use crate::model::spec::{Arch, Name};
use crate::ssh::keys::KeyKind;
use crate::ssh::{Session, shell_word};
use crate::store::paths::Paths;

/// Manages one state directory, in this process or on a remote host. It is cheap to clone.
#[derive(Clone)]
pub(crate) enum Engine {
    Local(LocalEngine),
    Remote(RemoteEngine),
}

impl Engine {
    pub(super) fn local(paths: Paths) -> Self {
        Self::Local(LocalEngine { paths, listeners: Listeners::default() })
    }

    /// A local engine for the state directory at `root`.
    pub(crate) fn at(root: &Path) -> Result<Self> {
        Paths::at(root).map(Self::local)
    }

    /// A copy of this engine whose operations report their progress to `sinks`, one sink for each VM.
    pub(crate) fn with_progress(&self, sinks: impl IntoIterator<Item = ProgressSink>) -> Self {
        let listeners = Listeners(sinks.into_iter().collect());
        let mut engine = self.clone();
        match &mut engine {
            Self::Local(local) => local.listeners = listeners,
            Self::Remote(remote) => remote.listeners = listeners,
        }
        engine
    }

    pub(crate) fn is_pod(&self) -> bool {
        self.link().is_some_and(|link| link.route.pod().is_some())
    }

    /// The connection to the host, if it is remote.
    pub(super) fn link(&self) -> Option<&Arc<HostLink>> {
        match self {
            Self::Local(_) => None,
            Self::Remote(remote) => Some(&remote.link),
        }
    }

    /// The name of a remote host in listings.
    pub(crate) fn host_name(&self) -> Option<String> {
        self.link().map(|link| link.name())
    }

    /// A string that uniquely identifies this engine.
    pub(super) fn identity(&self) -> String {
        match self {
            Self::Local(local) => local.paths.root().display().to_string(),
            Self::Remote(remote) => remote.link.name(),
        }
    }

    /// Returns the state directory, or refuses `action` if the engine is remote.
    pub(crate) fn require_local(&self, action: &str) -> Result<&Paths> {
        match self {
            Self::Local(local) => Ok(&local.paths),
            Self::Remote(remote) => Err(only_local(action, &remote.link)),
        }
    }

    /// The variable assignment that makes a shell command use this engine, such as `FLEETBOX_HOST=ssh://lab `. It is
    /// empty for the default engine.
    pub(crate) fn shell_prefix(&self) -> String {
        let root = match self {
            Self::Local(local) => local.paths.root(),
            Self::Remote(remote) => {
                return format!("{}={} ", env::HOST, shell_word(&remote.link.address));
            }
        };
        let is_default = env::path(env::HOME).is_none()
            && env::os(env::HOST).is_none()
            && Paths::from_env().is_ok_and(|default| default.root() == root);
        if is_default {
            return String::new();
        }
        format!("{}={} ", env::HOME, shell_word(&root.to_string_lossy()))
    }

    /// A client for the cluster's holder.
    pub(crate) fn client(&self, cluster: &Name) -> Client {
        match self {
            Self::Local(local) => local.client(cluster),
            Self::Remote(remote) => relay::client(&remote.link, cluster),
        }
    }

    /// Creates an SSH session for a VM, without connecting yet. A caller that has no hold on the VM passes `watch`,
    /// which cuts off the session's connections when the VM stops.
    pub(crate) fn session(
        &self,
        record: &VmRecord,
        watch: Option<Arc<UnheldVmWatch>>,
    ) -> Result<Session> {
        match self {
            Self::Local(local) => {
                let client = local.client(&record.cluster);
                session::session_with(&local.paths.open()?, record, &client, None, watch)
            }
            Self::Remote(remote) => Ok(login::session(&remote.link, record, watch)),
        }
    }

    /// Gives the caller a session and a hold for a VM that was just started. The lease that the start returned must
    /// still be alive, because it owns the start's own hold, which keeps the VM running until the new one is taken.
    pub(crate) async fn take_over(&self, vm: &mut Launched) -> Result<(Session, Hold)> {
        if let Some(live) = vm.live.take() {
            return Ok(live);
        }

        // The start's own session and hold are in the engine's process. Continue its login, and take a new hold.
        let session = match self {
            Self::Local(_) => self.session(&vm.record, None)?,
            Self::Remote(remote) => login::take_over(&remote.link, vm).await?,
        };
        let hold = self.client(&vm.record.cluster).hold(Some(&vm.record.name)).await?;
        Ok((session, hold))
    }

    /// Uploads the files that a request names, if the host is remote. Every start goes through here.
    pub(crate) async fn send_files(&self, request: StartRequest) -> Result<StartRequest> {
        match self {
            Self::Local(_) => Ok(request),
            Self::Remote(remote) => remote.send_files(request).await,
        }
    }

    /// Uploads the source of an extra disk, if the host is remote.
    ///
    /// `FromCaller`, here and below, marks a value that came from the caller's own input. No response can produce one,
    /// so a hostile host cannot choose which files are uploaded.
    pub(crate) async fn send_disk(
        &self,
        disk: FromCaller<&Disk>,
        arch: Arch,
    ) -> Result<(Disk, Option<SentFiles>)> {
        let mut disk = Disk::clone(&disk);
        let Self::Remote(remote) = self else { return Ok((disk, None)) };
        let mut sent = SentFiles::default();
        remote.upload_disk(&mut disk, arch, &mut sent).await?;
        Ok((disk, Some(sent)))
    }

    /// Uploads a file, if the host is remote, and returns its digest.
    pub(crate) async fn send_file(&self, path: FromCaller<&Path>) -> Result<Option<SafeFileName>> {
        match self {
            Self::Local(_) => Ok(None),
            Self::Remote(remote) => remote.upload(&path).await.map(Some),
        }
    }

    /// Uploads an image file, if the host is remote, and returns the reference by which the engine knows it. Names and
    /// URLs are passed on unchanged, for the engine to resolve.
    pub(crate) async fn send_image(
        &self,
        reference: FromCaller<&str>,
        arch: Arch,
    ) -> Result<EngineImage> {
        Ok(EngineImage::new(match self {
            Self::Local(_) => (*reference).to_owned(),
            Self::Remote(remote) => remote.upload_image(&reference, arch).await?,
        }))
    }

    /// Rejects an image from a remote host if its reference looks like a local path, unless the caller `asked` for that
    /// path.
    ///
    /// Programs pass the reference on to `VmBuilder::image`, which would upload the file. The host could then choose
    /// which of the caller's files it receives.
    pub(crate) fn checked_image(&self, image: ImageInfo, asked: &str) -> Result<ImageInfo> {
        if self.link().is_some() && image.reference != asked && send::is_path(&image.reference) {
            let message =
                format!("the host {self} returned the path {} as an image name", image.reference);
            return Err(garbled(message));
        }
        Ok(image)
    }

    /// Forwards `listen` on the caller's host to a guest port, until the VM stops. The holder listens for a local VM,
    /// and this process listens for a remote one. Only a `published` port may listen on an address other than loopback.
    pub(crate) async fn forward(
        &self,
        vm: VmId,
        port: u16,
        listen: SocketAddr,
        published: bool,
    ) -> Result<SocketAddr> {
        match self {
            Self::Local(local) => {
                local.client(&vm.cluster).forward(&vm.name, port, listen, published).await
            }
            Self::Remote(remote) => {
                remote.forward(vm, ForwardTarget::Port { port, published }, listen).await
            }
        }
    }

    /// The address at which the caller can reach a gdb stub that listens at `stub_address` on the engine's host.
    pub(crate) async fn gdb(&self, vm: VmId, stub_address: SocketAddr) -> Result<SocketAddr> {
        match self {
            Self::Local(_) => Ok(stub_address),
            Self::Remote(remote) => {
                remote.forward(vm, ForwardTarget::Gdb, (Ipv4Addr::LOCALHOST, 0).into()).await
            }
        }
    }

    /// Starts recording the writes to a disk, into a file on the caller's host.
    pub(crate) async fn record_to_local_file(
        &self,
        vm: &VmId,
        disk: &str,
        path: &Path,
        limit_mib: u32,
    ) -> Result<FileRecording> {
        FileRecording::begin(self.client(&vm.cluster), (&vm.name, disk), path, limit_mib).await
    }

    pub(crate) fn console_path(&self, vm: &VmId) -> Result<PathBuf> {
        Ok(self.require_local("get the path of a console log")?.member(vm).console())
    }

    /// The VM's entry for the OpenSSH client. `fleetbox` is the executable to use as its proxy command.
    pub(crate) fn ssh_config(&self, record: &VmRecord, fleetbox: &Path) -> Result<String> {
        // A local engine creates the key file if it is missing.
        let key = now(self.client_key(KeyKind::of(&record.host_key)))?;
        match self {
            Self::Local(local) => Ok(local.ssh_config(record, fleetbox)),
            Self::Remote(remote) => remote.ssh_config(record, &key, fleetbox),
        }
    }

    /// The caller's own directory for the bundles of failed tests.
    pub(crate) fn bundle_dir() -> Result<PathBuf> {
        Ok(Paths::from_env()?.open()?.bundles())
    }
}

// The public handles contain an engine and must implement these traits. All of an engine's mutable state is behind
// locks.
impl std::panic::UnwindSafe for Engine {}
impl std::panic::RefUnwindSafe for Engine {}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.identity())
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl PartialEq for Engine {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Local(one), Self::Local(other)) => one.paths.root() == other.paths.root(),
            (Self::Remote(one), Self::Remote(other)) => Arc::ptr_eq(&one.link, &other.link),
            _ => false,
        }
    }
}

/// Blocks on an operation that only reads or writes files. This works both inside and outside a tokio runtime, because
/// a local operation completes on its first poll, and a remote one is driven by the link thread.
pub(crate) fn now<T>(operation: impl Future<Output = T>) -> T {
    // Once a task has used up its cooperative budget, tokio makes it yield to the runtime. This thread is blocking that
    // runtime, so the task would never continue. `unconstrained` turns the budget off.
    pollster::block_on(tokio::task::unconstrained(operation))
}
