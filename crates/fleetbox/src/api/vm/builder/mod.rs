//! [`VmBuilder`], which collects the options of a VM and then asks an engine to start it. An *engine* manages the
//! images, snapshots and VMs of one host.
//!
//! A *spec* (`VmSpec`) describes a VM's configuration. Most setters do not change one directly. They store a named
//! closure, and the closures are later applied to a base spec. This has two advantages. The same options can be applied
//! to another base, such as the spec in a snapshot. And the names show which settings the caller chose, even where the
//! value equals the default, so the engine can report those that an existing VM does not match.
//!
//! This file contains the general options, and `agent`, `fallback`, `hardware`, `kernel`, `network`, `storage` and
//! `user_data` add the others. No setter validates its value. [`VmBuilder::start`] turns the options into a start
//! request (`request`), chooses a host, and sends the request to its engine, which checks it and starts the VM
//! (`engine/launch/`). If the VM has a container, the `container` layer takes over the start instead (`payload`).

mod agent;
pub(crate) mod payload;
pub(crate) mod fallback;
mod hardware;
mod kernel;
mod network;
mod request;
mod storage;
mod user_data;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use self::fallback::BackendChoice;
use self::payload::{Payload, StartGroup};
use crate::api::host::Host;
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::engine::{Engine, HostPool};
use crate::model::agent::Via;
use crate::model::caller::EngineImage;
use crate::model::machine::{Backend, Capability, NetworkKind};
use crate::model::request::{Origin, StartRequest};
use crate::model::spec::{Arch, Name, VmSpec};

/// Applies one option to a spec.
type SpecChange = Arc<dyn Fn(&mut VmSpec) + Send + Sync>;

/// Configures and starts a VM. Created by [`Vm::builder`].
///
/// Most options only take effect when the VM is created. An existing VM keeps its original options, and a [progress
/// event](VmBuilder::on_progress) reports any that differ. A VM whose first boot failed is recreated.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let vm = fleetbox::Vm::builder("web")
///     .image("debian-12")
///     .memory_mib(1024)
///     .packages(["nginx"])
///     .ephemeral(true)
///     .start()
///     .await?;
/// vm.wait(fleetbox::wait::port(80)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "nothing happens until `start`"]
#[expect(clippy::struct_excessive_bools, reason = "independent options, each set by name")]
pub struct VmBuilder {
    name: String,
    /// The spec to which the options are applied: the default spec, or, for a *fork* (a VM restored from a snapshot),
    /// the saved VM's spec.
    base: VmSpec,
    /// The caller's options in the order of the calls. Each has the key of its setting, such as `kernel.initrd`.
    options: Vec<(&'static str, SpecChange)>,
    /// `None` means the default host.
    hosts: Option<HostPool>,
    /// Overrides the spec's image. See [`VmBuilder::engine_image`].
    engine_image: Option<EngineImage>,
    /// The PEM files to trust. They are not in `options`, because reading them can fail.
    ca_certificates: Vec<PathBuf>,
    pub(crate) choice: BackendChoice,
    network: Option<NetworkKind>,
    /// Whether a new VM boots, starts warm, or is a fork of a snapshot.
    origin: Origin,
    /// Whether `origin` was set explicitly. Otherwise a payload changes it to a warm start.
    is_origin_chosen: bool,
    /// What must run in the VM before its start returns: a container. It takes over the start.
    payload: Option<Arc<dyn Payload>>,
    /// The preferred index among the cluster's members, which determines the address.
    index: Option<usize>,
    label: Option<Name>,
    detached: bool,
    ephemeral: bool,
    host_routable: bool,
    keep_failed: bool,
    timeout: Option<Duration>,
    via: Option<Via>,
    /// See [`VmBuilder::trusting_login`].
    trusts_login: bool,
    pub(crate) progress: ProgressSink,
}

impl VmBuilder {
    pub(crate) fn new(name: String) -> Self {
        Self {
            name,
            base: VmSpec::default(),
            options: Vec::new(),
            hosts: None,
            engine_image: None,
            ca_certificates: Vec::new(),
            choice: BackendChoice::default(),
            network: None,
            origin: Origin::Boot,
            is_origin_chosen: false,
            payload: None,
            index: None,
            label: None,
            detached: false,
            ephemeral: false,
            host_routable: false,
            keep_failed: false,
            timeout: None,
            via: None,
            trusts_login: false,
            progress: ProgressSink::default(),
        }
    }

    /// Stores an option. `key` is the name of the setting that `set` changes.
    fn add_option(
        mut self,
        key: &'static str,
        set: impl Fn(&mut VmSpec) + Send + Sync + 'static,
    ) -> Self {
        self.options.push((key, Arc::new(set)));
        self
    }

    /// Like [`VmBuilder::add_option`], for a value that is not `Copy`. An option can be applied many times, so `set`
    /// gets a clone each time.
    fn add_option_with<T: Clone + Send + Sync + 'static>(
        self,
        key: &'static str,
        value: T,
        set: fn(&mut VmSpec, T),
    ) -> Self {
        self.add_option(key, move |spec| set(spec, value.clone()))
    }

    fn apply_options(&self, mut spec: VmSpec) -> VmSpec {
        for (_key, set) in &self.options {
            set(&mut spec);
        }
        spec
    }

    /// Sets the host that runs and stores the VM. Default: [`Host::from_env`].
    pub fn host(self, host: &Host) -> Self {
        Self { hosts: Some(host.0.clone()), ..self }
    }

    /// Restricts the start to the host of this engine.
    pub(crate) fn on(self, engine: &Engine) -> Self {
        Self { hosts: Some(HostPool::of(engine)), ..self }
    }

    /// Like [`VmBuilder::image`], for a reference that came from the engine. It is never opened as a local path,
    /// because a remote host is untrusted.
    pub(crate) fn engine_image(self, image: EngineImage) -> Self {
        Self { engine_image: Some(image), ..self }
    }

    /// Sets the image: an alias such as `debian-12`, a URL or a path. Default: `debian-12`.
    pub fn image(self, image: impl Into<String>) -> Self {
        let image = image.into();
        self.add_option("image", move |spec| spec.image.clone_from(&image))
    }

    /// Sets the guest architecture. Default: the host architecture. Any other architecture is emulated.
    pub fn arch(self, arch: Arch) -> Self {
        self.add_option("arch", move |spec| spec.arch = arch)
    }

    /// Sets the number of virtual CPUs, from 1 to 255. Default: 2.
    pub fn cpus(self, cpus: u32) -> Self {
        self.add_option("cpus", move |spec| spec.cpus = cpus)
    }

    /// Sets the memory size in MiB, at least 128. Default: 4096.
    pub fn memory_mib(self, memory_mib: u32) -> Self {
        self.add_option("memory_mib", move |spec| spec.memory_mib = memory_mib)
    }

    /// Sets the disk size in GiB. Default: 20. The disk is sparse, so only data that the guest writes takes up space on
    /// the host.
    pub fn disk_gib(self, disk_gib: u32) -> Self {
        self.add_option("disk_gib", move |spec| spec.disk_gib = disk_gib)
    }

    /// Enables KVM inside the guest. Default: `false`, in which case KVM may or may not be available there.
    ///
    /// `/dev/kvm` appears in the guest once udev has loaded the kernel module. If
    /// [`nested_virt_supported`](crate::nested_virt_supported) returns `false`, the start fails with
    /// [`ErrorKind::HostUnsupported`].
    pub fn nested_virt(self, nested_virt: bool) -> Self {
        self.add_option("nested_virt", move |spec| spec.nested_virt = nested_virt)
    }

    /// Makes the disk handle flushes like a real disk, so that a power cut loses unflushed writes. Default: `false`.
    ///
    /// Data that the guest flushes (`sync`, `fsync`) is written to the host's disk and survives a host crash. A [power
    /// cut](Vm::power_cut) returns the disk to its state at the last flush. Without this option, flushes still keep the
    /// disk consistent across a power cut, but later writes usually survive too, which hides a missing `fsync`. Writing
    /// to a durable disk is slower.
    ///
    /// This requires [`Capability::DiskLoss`] and selects a backend that supports it, as [`VmBuilder::needs`] does.
    pub fn durable(self, durable: bool) -> Self {
        self.add_option("durable", move |spec| spec.durable = durable)
    }

    /// Requires a backend with this capability. Can be called repeatedly.
    ///
    /// By default, fleetbox picks the best backend that works on the host. If that backend lacks a capability,
    /// operations that depend on it, such as the faults of [`Vm::disk`], fail with
    /// [`ErrorKind::Unsupported`].
    ///
    /// The start fails up front with `Unsupported` if [`VmBuilder::backend`] names a backend without the capability,
    /// and with [`ErrorKind::BackendUnavailable`] if the host or
    /// `FLEETBOX_BACKEND` offers no backend that has it.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Capability, Vm};
    ///
    /// let vm = Vm::builder("web").needs(Capability::DiskFaults).start().await?;
    /// let failing = vm.disk("root").write_errors().apply().await?;
    /// # drop(failing);
    /// # Ok(())
    /// # }
    /// ```
    pub fn needs(self, capability: Capability) -> Self {
        self.add_option("needs", move |spec| {
            spec.needs.insert(capability);
        })
    }

    /// Selects the backend. `FLEETBOX_BACKEND` overrides this. Default: the best backend that works on this host and
    /// supports everything the other options [need](VmBuilder::needs).
    pub fn backend(mut self, backend: Backend) -> Self {
        self.choice.backend = Some(backend);
        self
    }

    /// Restores the VM from a *golden snapshot* instead of booting it. Default: `false`.
    ///
    /// The first warm start boots a VM and saves it for all processes that share the state directory. Later starts
    /// restore a copy, which is much faster than booting. VMs use the same golden snapshot if everything that defines
    /// them matches: image, sizes, VMM and CPU. They share its memory copy-on-write.
    ///
    /// Each VM gets its own name, machine-id, host key, random state and clock. Its IP and MAC addresses depend on its
    /// position in the cluster. Its uptime and `/proc/sys/kernel/random/boot_id` are inherited from the golden
    /// snapshot. If a program was running when the snapshot was taken and keeps a random number generator in its own
    /// memory, that generator has the same state in every VM. Restart the program (`systemctl restart`) if this
    /// matters. Programs that get random numbers from the kernel are not affected.
    ///
    /// If the backend lacks [`Capabilities::snapshot`](crate::Capabilities::snapshot) or there is not enough disk
    /// space, the VM boots normally and a progress event reports this.
    pub fn warm(mut self, warm: bool) -> Self {
        self.origin = if warm { Origin::Warm } else { Origin::Boot };
        self.is_origin_chosen = true;
        self
    }

    /// Makes the VM a fork of a saved VM with this spec. All options still apply on top of that spec, whether they are
    /// set before or after this call.
    pub(crate) fn restored(mut self, spec: &VmSpec, origin: Origin) -> Self {
        self.base = spec.clone();
        self.origin = origin;
        self.is_origin_chosen = true;
        self
    }

    /// Requests an index among the cluster's members, so that a fork gets the address of the saved VM.
    pub(crate) fn at_index(mut self, index: usize) -> Self {
        self.index = Some(index);
        self
    }

    /// Changes the default memory size. [`VmBuilder::memory_mib`] still takes precedence.
    pub(crate) fn default_memory_mib(mut self, memory_mib: u32) -> Self {
        self.base.memory_mib = memory_mib;
        self
    }

    /// Removes the options that configure the VM, for a VM or snapshot that was already created with them. Options for
    /// the start itself, such as the host and the timeout, are kept.
    pub(crate) fn without_options(self) -> Self {
        Self { options: Vec::new(), ca_certificates: Vec::new(), payload: None, ..self }
    }

    /// Sets the VM's [label](Vm::label).
    pub(crate) fn labelled(mut self, label: Name) -> Self {
        self.label = Some(label);
        self
    }

    /// Keeps the VM running after its last handle is gone. Default: `false`.
    pub fn detached(mut self, detached: bool) -> Self {
        self.detached = detached;
        self
    }

    /// Deletes the VM and its disk as soon as its last handle is gone, for whatever reason. Default: `false`. Until
    /// then, the disk survives stops and power cuts. Guest writes may be lost if the host crashes.
    pub fn ephemeral(mut self, ephemeral: bool) -> Self {
        self.ephemeral = ephemeral;
        self
    }

    /// Sets how long to wait for the guest to respond over SSH. Default: `FLEETBOX_BOOT_TIMEOUT` if set, otherwise
    /// three minutes with KVM and ten without.
    ///
    /// The timeout starts when the guest begins to boot, so it excludes time spent waiting for memory. A boot that
    /// cannot succeed fails early. If neither this option nor the variable is set, a boot that is still making progress
    /// on the console may take up to four times as long.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Calls `f` with each progress event while the VM starts. `f` runs on the runtime's threads and must return
    /// quickly.
    pub fn on_progress(mut self, f: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.progress = ProgressSink::new(f);
        self
    }

    /// Starts the VM and waits until it responds over SSH.
    ///
    /// This creates the VM if it does not exist, boots it if it is stopped, and attaches to it if it is already
    /// running. Processes that start the same name concurrently all get the same VM.
    ///
    /// Before it boots, the VM waits for enough memory to be available. Available memory is the host's free memory (or
    /// the container's, if lower), minus what running VMs in the state directory could still claim. If
    /// `FLEETBOX_MEMORY_MIB` is set, it caps the total memory of all VMs instead; `unlimited` disables waiting. Starts
    /// are served in arrival order. A start that has to wait emits one progress event and has no timeout. If no other
    /// VM is running, the VM always starts.
    ///
    /// Two programs can deadlock if each holds one VM and waits for a second. Start VMs that you need together as a
    /// [`Cluster`](crate::Cluster), which reserves all its memory at once.
    ///
    /// If the future is dropped early, no VM is left running.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidName`], [`ErrorKind::InvalidSpec`], [`ErrorKind::InvalidSetting`] or
    ///   [`ErrorKind::UnknownImage`] if the input is invalid. This is checked up front.
    /// - [`ErrorKind::HostUnsupported`] or [`ErrorKind::BackendUnavailable`] if the host cannot run the VM. This is
    ///   checked next.
    /// - [`ErrorKind::BootFailed`] if the boot fails. The error shows the stage reached and the last console lines.
    pub async fn start(self) -> Result<Vm> {
        let request = self.request()?;
        // With several hosts, the start must go to the one that already has this VM or its cluster, if any does. The
        // cluster is guessed from the name: `web` for `web-1`. The empty list means that the host need meet no further
        // requirements.
        let names = [request.name.likely_cluster(), request.name.clone()];
        let engine = self.hosts()?.place(&names, std::slice::from_ref(&request), &[]).await?;

        let Some(payload) = self.payload.clone() else {
            return self.launch(&engine, request).await;
        };
        // A payload starts a group of VMs, which here has one member. The payload starts it from its builder, which is
        // therefore restricted to the host that was just chosen.
        let members = [self.on(&engine)];
        let mut vms = payload.start(&engine, &StartGroup::Alone, &members).await?;
        vms.pop().ok_or_else(|| Error::new(ErrorKind::Internal, "the start returned no VM"))
    }

    /// Starts the VM on this engine's host, and ignores its payload. A payload calls this to get the bare VM.
    pub(crate) async fn start_on(&self, engine: &Engine) -> Result<Vm> {
        let engine = engine.with_progress([self.progress.clone()]);
        self.launch(&engine, self.request()?).await
    }

    /// Uploads the request's files if the host is remote, starts the VM, and creates its handle.
    async fn launch(&self, engine: &Engine, request: StartRequest) -> Result<Vm> {
        let request = engine.send_files(request).await?;
        let launched = engine.start(request).await?;
        Vm::launched(engine, launched.value, self).await
    }

    /// Returns a builder with the same options, for a VM with another name.
    pub(crate) fn named(&self, name: &Name) -> Self {
        Self { name: name.to_string(), ..self.clone() }
    }
}

impl fmt::Debug for VmBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VmBuilder")
            .field("name", &self.name)
            .field("spec", &self.apply_options(self.base.clone()))
            .field("origin", &self.origin)
            .field("backend", &self.choice.backend)
            .finish_non_exhaustive()
    }
}
