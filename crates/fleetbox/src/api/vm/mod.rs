//! Owns [`Vm`], the handle to one VM. Its methods are spread over the files in `vm/`. It must not do the work
//! itself: every method calls the module that does.

pub(crate) mod boot_units;
pub(crate) mod builder;
mod boot_report;
mod clock;
mod collect;
mod console;
pub(crate) mod container;
pub(crate) mod damage;
pub(crate) mod disk;
mod disk_change;
pub(crate) mod copy;
mod dump;
mod evidence;
mod fork;
pub(crate) mod info;
pub(crate) mod keeper;
mod login;
mod network;
mod power;
pub(crate) mod programs;
pub(crate) mod recording;
pub(crate) mod snapshot;
pub(crate) mod watcher;
mod inputs;

use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use tokio::net::TcpStream;

use self::builder::VmBuilder;
use self::builder::fallback::BackendChoice;
pub(crate) use self::clock::JUMP_MS_MAX;
pub use self::console::{Console, console_from};
pub use self::disk::VmDisk;
use self::info::{State, VmInfo};
use self::watcher::LogWatcher;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::base::timings::Timings;
use crate::control::client::Client;
use crate::engine::answer::Launched;
use crate::engine::held::{FoundWatch, WatchedHold};
use crate::engine::{Engine, HostPool, now};
use crate::model::agent::Via;
use crate::model::record::{VmId, VmRecord};
use crate::model::request::LogKind;
use crate::model::spec::Name;
use crate::ssh::{self, Command, Session};

/// The most that [`Vm::console_log`] returns, in bytes. The holder frees the beginning of a larger console.
const CONSOLE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// A Linux VM with a real kernel, systemd and sshd. Use it to run commands, copy files, open connections and inject
/// faults.
///
/// Handles are cheap to clone. A VM started through the library is *bound* to its handles: it stops when the last
/// handle in any process is dropped or its process dies, even from `kill -9`. The disk is kept for the next start
/// unless the VM is [ephemeral](VmBuilder::ephemeral). A [detached](VmBuilder::detached) VM runs until you stop it.
///
/// You can cancel any `async` method at any time by dropping its future. This also terminates any command that it is
/// running in the guest.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::Vm;
///
/// let vm = Vm::builder("web").memory_mib(1024).start().await?;
/// println!("{}", vm.ssh("uname -a").await?);
/// vm.command("systemctl").args(["restart", "nginx"]).sudo().run().await?;
/// vm.copy_from("/var/log", "logs").await?;
/// vm.destroy().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Vm {
    inner: Arc<VmInner>,
    /// A clone of the VM's session, with this handle's way into the guest.
    session: Session,
}

struct VmInner {
    record: VmRecord,
    engine: Engine,
    client: Client,
    held: Mutex<Option<WatchedHold>>,
    timings: Timings,
    /// Whether the VM is to outlive this handle if the handle starts it again.
    detached: AtomicBool,
    /// The receiver of the events of later boots.
    progress: Mutex<ProgressSink>,
    choice: BackendChoice,
    /// The health check of the test that this VM belongs to.
    watcher: Mutex<Option<Weak<dyn LogWatcher>>>,
}

impl Vm {
    /// Returns a builder for a VM. Nothing happens until you call [`VmBuilder::start`].
    pub fn builder(name: impl Into<String>) -> VmBuilder {
        VmBuilder::new(name.into())
    }

    /// Starts a VM with default options. This creates the VM if it does not exist, boots it if it is stopped, and
    /// attaches to it if it is already running.
    ///
    /// # Errors
    /// Same as [`VmBuilder::start`].
    pub async fn start(name: impl Into<String>) -> Result<Self> {
        Self::builder(name).start().await
    }

    /// Returns a handle to an existing VM, running or not. This handle does not keep the VM alive, so the VM may stop
    /// at any time.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if there is no such VM. The hint suggests the closest names.
    pub fn find(name: &str) -> Result<Self> {
        let name = Name::new(name)?;
        now(Self::find_on(&HostPool::from_env()?, &name))
    }

    pub(super) async fn find_on(hosts: &HostPool, name: &Name) -> Result<Self> {
        let found = hosts.locate(name, Engine::find).await?;
        Self::found(&found.engine, found.value)
    }

    /// A handle to the VM of this record. It does not keep the VM running.
    pub(super) fn found(engine: &Engine, record: VmRecord) -> Result<Self> {
        let watch = Arc::new(FoundWatch::new(engine.client(&record.cluster), record.name.clone()));
        let session = engine.session(&record, Some(watch.clone()))?.with_via(Via::from_env()?);
        watch.of(&session);
        let found =
            Launched { record, timings: Timings::default(), detached: true, login: 0, live: None };
        Ok(Self::new(engine, found, session, None, BackendChoice::default()))
    }

    /// A new handle to the VM, if it still exists. A handle stays closed even if another one starts its VM again.
    pub(crate) async fn reopened(&self) -> Result<Option<Self>> {
        let record = self.engine().record(self.id()).await?;
        let found = record.map(|record| Self::found(self.engine(), record)).transpose()?;
        Ok(found.map(|vm| vm.via(self.session.via())))
    }

    pub(super) async fn launched(
        engine: &Engine,
        mut launched: Launched,
        builder: &VmBuilder,
    ) -> Result<Self> {
        let (session, hold) = engine.take_over(&mut launched).await?;
        let session = session.with_via(builder.chosen_via()?);
        let held = WatchedHold::new(hold, launched.record.name.clone(), &session)?;
        Ok(Self::new(engine, launched, session, Some(held), builder.choice))
    }

    fn new(
        engine: &Engine,
        vm: Launched,
        session: Session,
        held: Option<WatchedHold>,
        choice: BackendChoice,
    ) -> Self {
        let Launched { record, timings, detached, .. } = vm;
        let (engine, client) = (engine.telling([]), engine.client(&record.cluster));
        let (held, progress) = (Mutex::new(held), Mutex::default());
        let inner = VmInner {
            record,
            engine,
            client,
            held,
            timings,
            detached: detached.into(),
            progress,
            choice,
            watcher: Mutex::default(),
        };
        Self { inner: Arc::new(inner), session }
    }

    /// Returns a handle to the same VM whose commands and copies take that way into the guest. Default:
    /// [`VmBuilder::via`].
    ///
    /// With [`Via::Agent`] they work even if the guest has broken its network, sshd, PAM or sudo, and the handle's reboots
    /// and reverts do not insist on a login. [`Command::via`] describes the differences.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let inside = vm.via(fleetbox::Via::Agent);
    /// inside.shell("nft -f /etc/nftables.conf").sudo().run().await?;
    /// inside.copy_from("/etc/nftables.conf", "rules").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn via(&self, via: Via) -> Self {
        Self { inner: self.inner.clone(), session: self.session.with_via(via) }
    }

    /// The VM's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.inner.record.name.as_str()
    }

    /// The VM's label within its test, such as `db`. The label appears in errors and reports, is the guest's hostname,
    /// and resolves from other members. Outside a test, it equals the VM's [name](Vm::name), which is unique on the
    /// host.
    #[must_use]
    pub fn label(&self) -> &str {
        self.inner.record.label().as_str()
    }

    /// Whether both are clones of one handle.
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// The VM's address on the cluster network.
    ///
    /// Other members and programs started with [`Vm::host_command`] can connect to it, but **this process cannot**. Use
    /// [`Vm::connect`] or [`Vm::forward`] instead, or [`Vm::host_address`] if you are root.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        IpAddr::V4(self.inner.record.address)
    }

    /// Returns the VM's address on an extra network added with [`VmBuilder::nic`].
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no address on a network with that name.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::Cluster;
    ///
    /// let pair = Cluster::builder("pair").size(2).nic("back").start().await?;
    /// let there = pair.vm("pair-2")?.address_on("back")?;
    /// pair.vm("pair-1")?.ssh(&format!("ping -c 1 {there}")).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn address_on(&self, network: &str) -> Result<IpAddr> {
        let nics = self.inner.record.nics();
        let there = nics.iter().filter(|nic| nic.network == network).find_map(|nic| nic.address);
        there.map(IpAddr::V4).ok_or_else(|| {
            let known: Vec<&str> = nics.iter().map(|nic| nic.network.as_str()).collect();
            let hint = match crate::base::text::nearest(network, known.iter().copied()) {
                Some(nearest) => format!("did you mean {nearest}?"),
                None => format!("the VM's extra networks: {}", known.join(", ")),
            };
            let message = format!("no address on network \"{}\"", network.escape_debug());
            self.mine(Error::new(ErrorKind::NotFound, message).hint(hint))
        })
    }

    /// Returns the VM's configuration and current state.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
    pub async fn info(&self) -> Result<VmInfo> {
        let status = self.inner.client.find().await.map_err(|e| self.mine(e))?;
        let info = info::vm_info(&self.current_record().await?, status.as_ref());
        let gdb = match info.gdb {
            Some(stub) => Some(self.engine().gdb(self.id(), stub).await?),
            None => None,
        };
        Ok(VmInfo { gdb, ..info.on_host(self.engine().host_name()) })
    }

    /// The VM's current state.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
    pub async fn state(&self) -> Result<State> {
        self.info().await.map(|info| info.state)
    }

    /// The duration of each stage of the start that returned this handle.
    #[must_use]
    pub fn timings(&self) -> &Timings {
        &self.inner.timings
    }

    /// Runs a shell command in the guest and returns its standard output, with trailing whitespace trimmed and invalid
    /// UTF-8 replaced.
    ///
    /// # Errors
    /// [`ErrorKind::CommandFailed`](crate::ErrorKind::CommandFailed) with the [output](Error::output) if the command
    /// fails.
    pub async fn ssh(&self, command: &str) -> Result<String> {
        ssh::ssh(&self.session, command).await.map_err(|e| self.mine(e))
    }

    /// Like [`Vm::ssh`], but returns standard output and standard error together, in the order in which they were
    /// written.
    ///
    /// # Errors
    /// Same as [`Vm::ssh`]. The error's [output](Error::output) contains both streams as its standard output.
    pub async fn ssh_combined(&self, command: &str) -> Result<String> {
        self.ssh(&format!("exec 2>&1; {command}")).await
    }

    /// Returns a builder for running a program in the guest, similar to [`std::process::Command`].
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        Command::new(self.session.clone(), program)
    }

    /// Returns a [`Command`] builder for running a shell command in the guest.
    #[must_use]
    pub fn shell(&self, line: impl AsRef<OsStr>) -> Command {
        Command::shell(self.session.clone(), line)
    }

    /// Connects to a TCP port in the guest. No route is needed: the holder opens the connection inside the cluster
    /// network and passes it to this process.
    ///
    /// # Errors
    /// - [`ErrorKind::Connect`](crate::ErrorKind::Connect) if nothing listens on the port.
    /// - [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
    pub async fn connect(&self, port: u16) -> Result<TcpStream> {
        let row = self.session.note(&format!("connect to port {port}"));
        let connected = self.dial(port).await;
        if let Some(row) = row {
            row.finish(connected.as_ref().err().map(Error::report));
        }
        connected
    }

    /// [`Vm::connect`] without a row in a test's report.
    pub(crate) async fn dial(&self, port: u16) -> Result<TcpStream> {
        self.inner.client.connect_tcp(&self.inner.record.name, port).await.map_err(|e| self.mine(e))
    }

    /// Forwards a host loopback port to a guest TCP port until the VM stops, and returns the host address. Repeated
    /// calls for the same port return the same address. It stays valid across a [revert](Vm::revert).
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
    pub async fn forward(&self, port: u16) -> Result<SocketAddr> {
        self.forward_at(port, (Ipv4Addr::LOCALHOST, 0).into()).await
    }

    /// Like [`Vm::forward`], but listens on the given loopback address. Port 0 selects a free port.
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if the port is taken.
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the address is not a loopback address.
    pub async fn forward_at(&self, port: u16, listen: SocketAddr) -> Result<SocketAddr> {
        self.engine().forward(self.id(), port, listen, false).await.map_err(|e| self.mine(e))
    }

    /// Returns the serial console output since the VM last started, up to the last 64 MiB. If the guest wrote more than
    /// that, all but the last 16 MiB may read as zeros. The output may contain control characters, so pass it through
    /// [`crate::harmless`] before displaying it.
    ///
    /// # Errors
    /// [`ErrorKind::Io`] if the log cannot be read. A VM that has never run returns an empty log.
    pub async fn console_log(&self) -> Result<Vec<u8>> {
        self.log_end(LogKind::Console, CONSOLE_BYTES_MAX).await
    }

    /// Returns the path of the file behind [`Vm::console_log`], for programs that want to follow it. Once the file
    /// exceeds 64 MiB, its oldest part is deallocated and reads as zeros. The path is empty for a VM on a remote host
    /// ([`Host::connect`](crate::Host::connect)).
    #[must_use]
    pub fn console_path(&self) -> std::path::PathBuf {
        self.engine().console_path(&self.id()).unwrap_or_default()
    }

    /// Returns an OpenSSH client configuration for this VM, with a pinned host key, for use with `ssh -F` or in
    /// `~/.ssh/config`. `fleetbox` is the path to the `fleetbox` binary, which OpenSSH connects through.
    ///
    /// # Errors
    /// Fails if the installation's key cannot be read.
    pub fn ssh_config(&self, fleetbox: &Path) -> Result<String> {
        self.engine().ssh_config(self.record(), fleetbox)
    }

    /// Kills the VM and deletes it along with its disk. Does nothing if the VM no longer exists.
    ///
    /// # Errors
    /// Fails if its files cannot be removed.
    pub async fn destroy(&self) -> Result<()> {
        self.save_findings().await;
        self.session.close();
        self.engine().destroy(self.id()).await.map_err(|e| self.mine(e))
    }

    /// The VM's index among the members of its cluster, which determines its address.
    pub(crate) fn index(&self) -> usize {
        self.inner.record.index
    }

    pub(crate) fn id(&self) -> VmId {
        self.inner.record.id()
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.inner.engine
    }

    pub(crate) fn record(&self) -> &VmRecord {
        &self.inner.record
    }

    /// The record as it is now. The disks in [`Vm::record`] are outdated after a revert, for example.
    async fn current_record(&self) -> Result<VmRecord> {
        let read = self.engine().record(self.id()).await.map_err(|e| self.mine(e))?;
        Ok(read.unwrap_or_else(|| self.record().clone()))
    }

    /// The builder for a later boot of this VM.
    fn builder_for_restart(&self) -> VmBuilder {
        let mut builder = Self::builder(self.name()).via(self.session.via());
        builder.choice = self.inner.choice;
        builder
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn mine(&self, error: Error) -> Error {
        error.labelled(self.name(), self.label())
    }

    /// Releases this handle's hold on the VM. A bound VM stops unless another handle holds it, and a detached VM keeps
    /// running. Unlike dropping the handle, this waits until the holder has seen the release.
    pub async fn release(self) {
        if let Some(held) = self.take_hold() {
            held.let_go().await;
        }
    }

    /// Takes the hold away from this handle and all its clones.
    pub(crate) fn take_hold(&self) -> Option<WatchedHold> {
        self.session.close();
        unpoisoned(&self.inner.held).take()
    }
}

/// Returns the VM's name, so that you can pass a `Vm` to the fault injection methods of [`Cluster`](crate::Cluster).
impl AsRef<str> for Vm {
    fn as_ref(&self) -> &str {
        self.name()
    }
}

/// Returns the VM's [label](Vm::label), which is stable across test runs. This lets you build a
/// [`FaultPlan`](crate::FaultPlan) with `members(&nodes)` and replay its text later.
impl From<&Vm> for String {
    fn from(vm: &Vm) -> Self {
        vm.label().to_owned()
    }
}

/// The VM's [label](Vm::label).
impl From<Vm> for String {
    fn from(vm: Vm) -> Self {
        (&vm).into()
    }
}

impl std::fmt::Debug for Vm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vm").field("name", &self.name()).field("address", &self.address()).finish()
    }
}

/// Sends a connection over a unix socket to the process at its other end. The OpenSSH client expects this of a
/// `ProxyCommand` with `ProxyUseFdpass yes` (`ssh_config(5)`).
///
/// # Errors
/// Fails if `socket` is not a unix socket, or its other end is closed.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> Result<(), Box<dyn std::error::Error>> {
/// let connection = vm.connect(22).await?;
/// fleetbox::pass_connection(std::io::stdout(), &connection)?;
/// # Ok(())
/// # }
/// ```
pub fn pass_connection(socket: impl AsFd, connection: &TcpStream) -> std::io::Result<()> {
    // A file descriptor can only be sent together with at least one byte of data (unix(7)).
    crate::sys::fd::send(socket.as_fd(), &[0], Some(connection.as_fd())).map(|_| ())
}
