//! Owns [`VmBuilder`], the options of a VM before its start. It must not start the VM itself: `launch` does.

mod agent;
pub(crate) mod payload;
pub(crate) mod fallback;
mod hardware;
mod kernel;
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
use crate::model::egress::Egress;
use crate::model::machine::{Backend, Capability, NetworkKind};
use crate::model::nic::Nic;
use crate::model::request::{Origin, StartRequest};
use crate::model::spec::{Arch, Name, VmSpec};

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
    /// The spec without the caller's options: the default one, or that of a saved VM.
    base: VmSpec,
    /// The caller's options in their order, each with the name of its setting in a record.
    options: Vec<(&'static str, SpecChange)>,
    hosts: Option<HostPool>,
    engine_image: Option<EngineImage>,
    /// Files with certificates.
    ca_certificates: Vec<PathBuf>,
    pub(crate) choice: BackendChoice,
    network: Option<NetworkKind>,
    origin: Origin,
    /// Whether the caller has chosen between a warm start and a boot.
    is_origin_chosen: bool,
    payload: Option<Arc<dyn Payload>>,
    index: Option<usize>,
    label: Option<Name>,
    detached: bool,
    ephemeral: bool,
    host_routable: bool,
    keep_failed: bool,
    timeout: Option<Duration>,
    via: Option<Via>,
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

    fn add_option(
        mut self,
        key: &'static str,
        set: impl Fn(&mut VmSpec) + Send + Sync + 'static,
    ) -> Self {
        self.options.push((key, Arc::new(set)));
        self
    }

    /// An option that gives the spec a value.
    fn add_option_with<T: Clone + Send + Sync + 'static>(
        self,
        key: &'static str,
        value: T,
        set: fn(&mut VmSpec, T),
    ) -> Self {
        self.add_option(key, move |spec| set(spec, value.clone()))
    }

    fn apply_options(&self, mut spec: VmSpec) -> VmSpec {
        self.options.iter().for_each(|(_, set)| set(&mut spec));
        spec
    }

    /// Sets the host that runs and stores the VM. Default: [`Host::from_env`].
    pub fn host(self, host: &Host) -> Self {
        Self { hosts: Some(host.0.clone()), ..self }
    }

    pub(crate) fn on(self, engine: &Engine) -> Self {
        Self { hosts: Some(HostPool::of(engine)), ..self }
    }

    /// Like [`VmBuilder::image`], for an image that the engine already knows. No local file is opened for it.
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

    /// Exposes a host loopback port to the guest at `host.fleetbox.internal`, over TCP and UDP. Each call adds a port.
    /// The guest cannot reach any other service on the host's `127.0.0.1` or `::1`. An [egress
    /// policy](crate::Cluster::egress) can still block the port.
    ///
    /// The ports are fixed when the VM is created. A fork inherits them from its snapshot and can add more. Port 0 is
    /// rejected up front with [`ErrorKind::InvalidSpec`].
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::Vm;
    ///
    /// let registry = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    /// let port = registry.local_addr().expect("an address").port();
    /// let vm = Vm::builder("web").host_port(port).start().await?;
    /// vm.ssh(&format!("curl -sf http://host.fleetbox.internal:{port}/")).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn host_port(self, port: u16) -> Self {
        self.add_option("host_ports", move |spec| {
            if let Err(place) = spec.host_ports.binary_search(&port) {
                spec.host_ports.insert(place, port);
            }
        })
    }

    /// Adds a NIC on an extra network in the VM's cluster. Each call adds a NIC, up to seven.
    ///
    /// A network is created as soon as a VM joins it, and VMs that use the same network name can reach each other on
    /// it. Extra networks have no gateway and are not connected to the host.
    ///
    /// Each NIC gets an address in the network's subnet ([`Vm::address_on`]), unless you use [`Nic::without_address`].
    /// Members resolve each other there as `NAME.NETWORK`, such as `db.back`, or as `NAME.NETWORK.ip6` for IPv6.
    /// Partitions, cuts, isolation and link impairments affect all of a member's NICs, unless you select one network
    /// with [`Cluster::on_network`](crate::Cluster::on_network).
    ///
    /// NICs are fixed when the VM is created, and a fork inherits them from its snapshot. The start fails up front
    /// with:
    /// - [`ErrorKind::InvalidName`] if the network name is invalid.
    /// - [`ErrorKind::InvalidSpec`] if there are too many NICs, two NICs with addresses
    ///   on the same network, an invalid MTU or MAC address, or more than fifteen extra networks.
    /// - [`ErrorKind::Conflict`] if another member already uses the MAC address.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Nic, Vm};
    ///
    /// let router = Vm::builder("router").nic("front").nic(Nic::on("back").without_address()).start().await?;
    /// assert_eq!(router.ssh("ls /sys/class/net | grep -vc lo").await?, "3");
    /// # Ok(())
    /// # }
    /// ```
    pub fn nic(self, nic: impl Into<Nic>) -> Self {
        let nic = nic.into();
        self.add_option("nics", move |spec| spec.nics.push(nic.clone()))
    }

    /// Sets the MTU of the guest's first NIC, which is fixed when the VM is created. See [`Nic::mtu`] for the valid
    /// range, the default, and how to set the MTU of extra NICs. The path out of the cluster has an MTU of 1500 bytes.
    pub fn mtu(self, bytes: u32) -> Self {
        self.add_option("mtu", move |spec| spec.mtu = Some(bytes))
    }

    /// Reserves up to 8 slots for hot-plugging NICs with [`Vm::attach_nic`]. Default: none. Slots are fixed when the VM
    /// is created and require a backend with [`Capability::HotPlug`].
    pub fn nic_slots(self, slots: u8) -> Self {
        self.add_option("nic_slots", move |spec| spec.nic_slots = slots)
    }

    /// Sets the policy for outbound traffic from the guest. Default: `FLEETBOX_EGRESS`, or [`Egress::Allow`] if that is
    /// unset. Unlike [`Egress::Deny`], the variable leaves [host ports](Self::host_port) open.
    ///
    /// On every start, the policy applies from the guest's first frame until the VM stops.
    /// [`Cluster::egress`](crate::Cluster::egress) overrides it for the lifetime of the returned guard.
    ///
    /// The policy is fixed when the VM is created. Starting an existing VM whose policy is more permissive fails with
    /// [`ErrorKind::Conflict`]. A fork inherits the snapshot's policy unless you set
    /// another. Invalid destinations are rejected up front with
    /// [`ErrorKind::InvalidSpec`].
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Egress, Vm};
    ///
    /// let vm = Vm::builder("sample").egress(Egress::Deny).start().await?;
    /// # drop(vm);
    /// # Ok(())
    /// # }
    /// ```
    pub fn egress(self, policy: Egress) -> Self {
        self.add_option("egress", move |spec| spec.egress.clone_from(&policy))
    }

    /// Adds the certificates in a PEM file on the host to the guest's trust store. Each call adds a file. Programs with
    /// their own trust store, such as browsers and the JVM, ignore them.
    ///
    /// Certificates are fixed when the VM is created, and a fork inherits them from its snapshot. The start fails up
    /// front with [`ErrorKind::Io`] if the file cannot be read, and with
    /// [`ErrorKind::InvalidSpec`] if it contains no certificate or the files total more
    /// than 256 KiB.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::Vm;
    ///
    /// let vm = Vm::builder("web")
    ///     .ca_certificate("/etc/ssl/example-corp.pem")
    ///     .proxy("http://proxy.example.org:3128")
    ///     .start()
    ///     .await?;
    /// vm.ssh("curl -sf https://intranet.example.org").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ca_certificate(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_certificates.push(path.into());
        self
    }

    /// Configures an HTTP proxy in the guest. Default: none.
    ///
    /// The package manager uses the proxy, and all commands get `http_proxy`, `https_proxy` and `no_proxy` in both
    /// lowercase and uppercase, even under `sudo`. Connections to cluster members by address or fully qualified name
    /// bypass the proxy.
    ///
    /// You do not need this option just because the host is behind a proxy (`HTTPS_PROXY`). Connections that cannot be
    /// made directly are tunnelled through that proxy with `CONNECT`, although some proxies only allow this for port
    /// number 443. The exception is a proxy on the host itself, which could give a guest access to the host's loopback
    /// interface. To use such a proxy, expose its port with [`VmBuilder::host_port`] and pass
    /// `http://host.fleetbox.internal:PORT` here.
    ///
    /// The proxy is fixed when the VM is created, and a fork inherits it from its snapshot. Every user in the guest can
    /// read the URL, including any password. An invalid URL is rejected up front with
    /// [`ErrorKind::InvalidSpec`].
    pub fn proxy(self, url: impl Into<String>) -> Self {
        let url = url.into();
        self.add_option("proxy", move |spec| spec.proxy = Some(url.clone()))
    }

    /// Lets the guest send frames from addresses other than its own. Default: `false`.
    ///
    /// By default, the kernel drops frames with a spoofed source MAC address, and IPv4 and ARP packets with a spoofed
    /// source address, so members cannot impersonate each other. With this option, a guest can act as a bridge or
    /// router, take over a virtual address (VRRP), or attack other members. Egress policies, cuts and isolation still
    /// apply, because they identify the guest by its bridge port. An impaired [link between two
    /// members](crate::Cluster::link_between) may not apply, because it identifies the peer by MAC address.
    ///
    /// This setting is fixed when the VM is created. The start fails with
    /// [`ErrorKind::HostUnsupported`] if the host kernel lacks nftables bridge
    /// support, which `fleetbox doctor` checks.
    pub fn allow_foreign_senders(self, allow: bool) -> Self {
        self.add_option("allow_foreign_senders", move |spec| spec.allow_foreign_senders = allow)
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

    /// Selects the implementation of the cluster network. `FLEETBOX_NETWORK` overrides this. Default: kernel
    /// networking, or the userspace switch if tap devices or namespaces are unavailable.
    ///
    /// This only affects the start that creates the network. VMs that join later use the existing one.
    pub fn network_kind(mut self, kind: NetworkKind) -> Self {
        self.network = Some(kind);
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

    /// Restores a saved VM. The VM has the VM's spec, changed by the options before and after this call.
    pub(crate) fn restored(mut self, spec: &VmSpec, origin: Origin) -> Self {
        self.base = spec.clone();
        self.origin = origin;
        self.is_origin_chosen = true;
        self
    }

    pub(crate) fn at_index(mut self, index: usize) -> Self {
        self.index = Some(index);
        self
    }

    /// Sets the memory of a VM whose caller does not.
    pub(crate) fn default_memory_mib(mut self, memory_mib: u32) -> Self {
        self.base.memory_mib = memory_mib;
        self
    }

    /// Forgets the options of the VM, for a fork of one that was made with them.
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

    /// Gives the VM an address that the host can reach directly, for example with `ping` or `curl`. Default: `false`.
    /// Requires root.
    ///
    /// The option applies to every member of the cluster until the last one stops, and must be set again at the next
    /// start. [`Vm::host_address`] returns the address, which comes from an unused /24 in 198.19.0.0/16. The host's
    /// forwarding and firewall settings are left alone, so other computers cannot reach the VM. The VM sees the host as
    /// its gateway.
    ///
    /// On macOS, this requires [`Backend::Vz`] instead of root. A new VM gets a permanent extra NIC on the macOS NAT
    /// network. Faults and egress policies do not apply to that NIC, and the VM cannot be snapshotted.
    ///
    /// The start fails with [`ErrorKind::HostUnsupported`] if the host does not
    /// support this. Missing root privileges are detected up front.
    pub fn host_routable(mut self, host_routable: bool) -> Self {
        self.host_routable = host_routable;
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
    /// - [`ErrorKind::InvalidName`],
    ///   [`ErrorKind::InvalidSpec`],
    ///   [`ErrorKind::InvalidSetting`] or
    ///   [`ErrorKind::UnknownImage`] if the input is invalid. This is checked up front.
    /// - [`ErrorKind::HostUnsupported`] or
    ///   [`ErrorKind::BackendUnavailable`] if the host cannot run the VM. This is
    ///   checked next.
    /// - [`ErrorKind::BootFailed`] if the boot fails. The error shows the stage reached
    ///   and the last console lines.
    pub async fn start(self) -> Result<Vm> {
        let request = self.request()?;
        let names = [request.name.likely_cluster(), request.name.clone()];
        let engine = self.hosts()?.place(&names, std::slice::from_ref(&request), &[]).await?;
        let Some(payload) = self.payload.clone() else {
            return self.launch(&engine, request).await;
        };
        let started = payload.start(&engine, &StartGroup::Alone, &[self.on(&engine)]).await?.pop();
        started.ok_or_else(|| Error::new(ErrorKind::Internal, "the start returned no VM"))
    }

    /// Starts the VM on this host, without its container.
    pub(crate) async fn start_on(&self, engine: &Engine) -> Result<Vm> {
        self.launch(&engine.telling([self.progress.clone()]), self.request()?).await
    }

    async fn launch(&self, engine: &Engine, request: StartRequest) -> Result<Vm> {
        let launched = engine.start(engine.send_files(request).await?).await?;
        Vm::launched(engine, launched.value, self).await
    }

    /// The same options for another VM.
    pub(crate) fn named(&self, name: &Name) -> Self {
        Self { name: name.to_string(), ..self.clone() }
    }
}

impl fmt::Debug for VmBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, origin, choice, .. } = self;
        let mut shown = f.debug_struct("VmBuilder");
        shown
            .field("name", name)
            .field("spec", &self.apply_options(self.base.clone()))
            .field("origin", origin);
        shown.field("backend", &choice.backend).finish_non_exhaustive()
    }
}
