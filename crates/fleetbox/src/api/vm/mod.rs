//! [`Vm`], the handle to one VM. This file creates and releases handles, and contains the basics that the other files
//! in this directory share. Each of those adds the methods for one topic.
//!
//! A handle does little work itself. A method passes its request to one of three places:
//!
//! - The *engine* manages everything that is stored: starts, records, disks, snapshots and logs.
//! - The *client* talks to the *holder*, the process that runs the cluster's VMMs and network: pauses, resets, faults
//!   and sockets.
//! - The *session* runs commands and copies in the guest, over SSH or through the guest agent.
//!
//! A typical method checks a capability of the backend with `Vm::require_capability`, makes its request, and adds the
//! VM's label to any error with `Vm::label_error`. A handle that started its VM also owns a *hold*: a connection to the
//! holder that keeps a VM running unless it is detached.
//!
//! A VM's life begins in `builder`, or in `fork` for a saved VM. From there:
//!
//! - `copy`, `collect`, `network`, `console` and `container` reach into the guest. `programs` starts fleetbox's own
//!   guest programs, `login` tests a fresh SSH login, and `keeper` shares a connection between CLI commands.
//! - `power`, `clock`, `disk` and `damage` inject faults. `disk_change` attaches and grows disks, `recording` records
//!   their writes, and `snapshot` saves and reverts the VM.
//! - `info`, `evidence`, `boot_report`, `boot_units` and `dump` describe the VM.
//! - `watcher` and `inputs` connect it to a test's health check and setup.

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
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use self::builder::VmBuilder;
use self::builder::fallback::BackendChoice;
pub(crate) use self::clock::JUMP_MS_MAX;
pub use self::console::{Console, console_from, console_so_far};
pub use self::disk::VmDisk;
use self::info::{State, VmInfo};
pub use self::network::pass_connection;
use self::watcher::LogWatcher;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::base::timings::Timings;
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::engine::answer::Launched;
use crate::engine::held::{UnheldVmWatch, WatchedHold};
use crate::engine::{Engine, HostPool, now};
use crate::model::agent::Via;
use crate::model::machine::{Backend, Capabilities};
use crate::model::record::{VmId, VmRecord};
use crate::model::spec::Name;
use crate::ssh::{self, Command, Session};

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
    /// A clone of the VM's session. It is not part of `inner`, so that each handle can choose SSH or the agent.
    session: Session,
}

/// The state that all clones of a handle share.
struct VmInner {
    /// The record as it was when the handle was created. See [`Vm::current_record`].
    record: VmRecord,
    engine: Engine,
    client: Client,
    /// The hold on the VM. `None` if the handle has not started the VM, or has released it.
    held: Mutex<Option<WatchedHold>>,
    timings: Timings,
    /// Whether [`Vm::power_on`] starts the VM detached.
    detached: AtomicBool,
    /// Receives the progress events of later boots.
    progress: Mutex<ProgressSink>,
    /// The builder's limits on the backend, which also apply to later boots.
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
        // `now` blocks on the future, because this function is not async.
        now(Self::find_on(&HostPool::from_env()?, &name))
    }

    /// [`Vm::find`] on the given hosts.
    pub(super) async fn find_on(hosts: &HostPool, name: &Name) -> Result<Self> {
        let found = hosts.locate(name, Engine::find).await?;
        Self::found(&found.engine, found.value)
    }

    /// Creates a handle from a VM's record. It has no hold, so it does not keep the VM running.
    pub(super) fn found(engine: &Engine, record: VmRecord) -> Result<Self> {
        // Without a hold, nothing would tell the session that the VM has stopped, and its commands would wait for a
        // guest that is gone. An `UnheldVmWatch` cuts off the connections instead. The watch and the session refer to
        // each other, so the watch gets its session afterwards.
        let watch =
            Arc::new(UnheldVmWatch::new(engine.client(&record.cluster), record.name.clone()));
        let session = engine.session(&record, Some(watch.clone()))?.with_via(Via::from_env()?);
        watch.of(&session);

        // No start took place, so there are no timings and no login to take over. `detached` makes `power_on` through
        // this handle start the VM detached, so that the handle still does not decide how long the VM runs.
        let found =
            Launched { record, timings: Timings::default(), detached: true, login: 0, live: None };
        Ok(Self::new(engine, found, session, None, BackendChoice::default()))
    }

    /// Returns a new handle to the VM, if the VM still exists. Stopping a VM closes the handle's session, and it stays
    /// closed even if an unrelated handle starts the VM again.
    pub(crate) async fn reopened(&self) -> Result<Option<Self>> {
        let Some(record) = self.engine().record(self.id()).await? else { return Ok(None) };
        let vm = Self::found(self.engine(), record)?;
        Ok(Some(vm.via(self.session.via())))
    }

    /// Creates the handle for a VM that `builder` has just started. It takes over the start's login and hold.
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
        launched: Launched,
        session: Session,
        held: Option<WatchedHold>,
        choice: BackendChoice,
    ) -> Self {
        let Launched { record, timings, detached, .. } = launched;
        let client = engine.client(&record.cluster);
        let inner = VmInner {
            record,
            // The start's progress callback must not receive the events of later operations.
            engine: engine.with_progress([]),
            client,
            held: Mutex::new(held),
            timings,
            detached: AtomicBool::new(detached),
            progress: Mutex::default(),
            choice,
            watcher: Mutex::default(),
        };
        Self { inner: Arc::new(inner), session }
    }

    /// Returns a handle to the same VM whose commands and copies reach the guest as `via` specifies: over SSH or
    /// through the guest agent. Default: [`VmBuilder::via`].
    ///
    /// With [`Via::Agent`] they work even if the guest has broken its network, sshd, PAM or sudo, and the handle's
    /// reboots and reverts do not insist on a login. [`Command::via`] describes the differences.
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

    /// Whether `other` is a clone of this handle, rather than an independent handle to the same VM.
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

    /// Returns the VM's configuration and current state.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
    pub async fn info(&self) -> Result<VmInfo> {
        // The holder's status, or `None` if the cluster has no holder at present.
        let status = self.inner.client.find().await.map_err(|e| self.label_error(e))?;
        let info = info::vm_info(&self.current_record().await?, status.as_ref());
        // The holder reports the stub's address on the VM's host. The engine returns one that works for the caller.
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
        ssh::ssh(&self.session, command).await.map_err(|e| self.label_error(e))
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
        // In a test, the health check must search the guest's logs before they are gone.
        self.save_findings().await;
        self.session.close();
        self.engine().destroy(self.id()).await.map_err(|e| self.label_error(e))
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

    /// Reads the record again, because [`Vm::record`] can be outdated: a revert changes its disks, for example. If the
    /// VM no longer exists, this returns the old record.
    async fn current_record(&self) -> Result<VmRecord> {
        let stored = self.engine().record(self.id()).await.map_err(|e| self.label_error(e))?;
        Ok(stored.unwrap_or_else(|| self.record().clone()))
    }

    /// Returns a builder for starting or reverting this VM. It needs few options, because an existing VM keeps its own.
    fn builder_for_restart(&self) -> VmBuilder {
        let mut builder = Self::builder(self.name()).via(self.session.via());
        builder.choice = self.inner.choice;
        builder
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    /// Makes an error name this VM by its label.
    pub(crate) fn label_error(&self, error: Error) -> Error {
        error.labelled(self.name(), self.label())
    }

    /// Asks the holder to perform an action on this VM.
    async fn act(&self, action: MemberAction) -> Result<()> {
        self.inner
            .client
            .act(&self.inner.record.name, action)
            .await
            .map_err(|e| self.label_error(e))
    }

    pub(crate) fn backend(&self) -> Backend {
        self.inner.record.backend
    }

    /// Whether the VM's backend has the capability that `select` reads, as in `|can| can.pause`.
    pub(crate) fn has_capability(&self, select: impl FnOnce(Capabilities) -> bool) -> bool {
        select(self.backend().capabilities())
    }

    /// Fails with [`ErrorKind::Unsupported`] unless the VM's backend has a capability. `action` completes the message
    /// "the backend cannot …".
    pub(crate) fn require_capability(
        &self,
        action: &str,
        select: impl FnOnce(Capabilities) -> bool,
    ) -> Result<()> {
        if self.has_capability(select) {
            return Ok(());
        }
        let message = format!("the backend {} cannot {action}", self.backend());
        let error = Error::new(ErrorKind::Unsupported, message).hint(
            "request this capability with `needs` when starting the VM, to get a backend that supports it",
        );
        Err(self.label_error(error))
    }

    /// Keeps the VM running after its last handle is gone, as if it had been started
    /// [detached](crate::VmBuilder::detached). It then runs until you stop it. Does nothing if the VM is already
    /// detached.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.detach().await?;
    /// println!("inspect it with: fleetbox ssh {}", vm.name());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn detach(&self) -> Result<()> {
        // Stopping a VM whose start has failed would otherwise delete its disk.
        self.engine().keep_disk(self.id()).await.map_err(|e| self.label_error(e))?;
        self.act(MemberAction::Detach).await
    }

    /// Makes the VM and this handle behave as if the VM had been started detached. Unlike after [`Vm::detach`], a later
    /// `power_on` starts it detached too.
    pub(crate) async fn become_detached(&self) -> Result<()> {
        self.inner.detached.store(true, Ordering::Relaxed);
        self.act(MemberAction::Detach).await
    }

    /// Releases this handle's hold on the VM. A bound VM stops unless another handle holds it, and a detached VM keeps
    /// running. Unlike dropping the handle, this waits until the holder has seen the release.
    pub async fn release(self) {
        if let Some(held) = self.take_hold() {
            held.let_go().await;
        }
    }

    /// Closes the session, and takes the hold away from this handle and all its clones.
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
