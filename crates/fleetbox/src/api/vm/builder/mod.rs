//! Owns [`VmBuilder`], the options of a VM before its start. It must not start the VM itself: `launch` does.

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
use crate::api::host::Host;
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::base::progress::{Progress, ProgressSink};
use crate::engine::{Engine, HostPool};
use crate::model::caller::EngineImage;
use crate::model::egress::Egress;
use crate::model::machine::{Backend, Capability, NetworkKind};
use crate::model::nic::Nic;
use crate::model::request::Origin;
use crate::model::spec::{Arch, Name, VmSpec};

type SpecChange = Arc<dyn Fn(&mut VmSpec) + Send + Sync>;

/// Describes a VM to start. Most options take effect when the VM is created. An existing VM keeps those it was created
/// with, and a [progress event](VmBuilder::on_progress) names each that differs. A VM whose first boot has failed is made anew.
#[derive(Clone)]
#[must_use = "nothing happens until `start`"]
#[expect(clippy::struct_excessive_bools, reason = "independent options, each set by name")]
pub struct VmBuilder {
    name: String,
    /// The spec without the caller's options: the default one, or that of a saved machine.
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
    index: Option<usize>,
    label: Option<Name>,
    detached: bool,
    ephemeral: bool,
    host_routable: bool,
    keep_failed: bool,
    timeout: Option<Duration>,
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
            index: None,
            label: None,
            detached: false,
            ephemeral: false,
            host_routable: false,
            keep_failed: false,
            timeout: None,
            progress: ProgressSink::default(),
        }
    }

    fn given(
        mut self,
        key: &'static str,
        set: impl Fn(&mut VmSpec) + Send + Sync + 'static,
    ) -> Self {
        self.options.push((key, Arc::new(set)));
        self
    }

    /// An option that gives the spec a value.
    fn with<T: Clone + Send + Sync + 'static>(
        self,
        key: &'static str,
        value: T,
        set: fn(&mut VmSpec, T),
    ) -> Self {
        self.given(key, move |spec| set(spec, value.clone()))
    }

    fn applied_to(&self, mut spec: VmSpec) -> VmSpec {
        self.options.iter().for_each(|(_, set)| set(&mut spec));
        spec
    }

    /// The host that runs and keeps the VM. Default: [`Host::from_env`](crate::Host::from_env).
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

    /// The image: an alias such as `debian-12`, a URL or a path. Default: `debian-12`.
    pub fn image(self, image: impl Into<String>) -> Self {
        let image = image.into();
        self.given("image", move |spec| spec.image.clone_from(&image))
    }

    /// The guest's architecture. Default: the host's. Another architecture is emulated.
    pub fn arch(self, arch: Arch) -> Self {
        self.given("arch", move |spec| spec.arch = arch)
    }

    /// The number of virtual CPUs, from 1 to 255. Default: 2.
    pub fn cpus(self, cpus: u32) -> Self {
        self.given("cpus", move |spec| spec.cpus = cpus)
    }

    /// The memory in MiB, at least 128. Default: 4096.
    pub fn memory_mib(self, memory_mib: u32) -> Self {
        self.given("memory_mib", move |spec| spec.memory_mib = memory_mib)
    }

    /// The disk size in GiB. Default: 20. The disk is sparse: it uses only as much space on the host as the guest
    /// writes.
    pub fn disk_gib(self, disk_gib: u32) -> Self {
        self.given("disk_gib", move |spec| spec.disk_gib = disk_gib)
    }

    /// Enables KVM inside the guest. Default: no, and then KVM may or may not be available there. The guest's
    /// `/dev/kvm` appears when its kernel module is loaded, which udev does automatically. If
    /// [`nested_virt_supported`](crate::nested_virt_supported) says no, the start fails with
    /// [`ErrorKind::HostUnsupported`](crate::ErrorKind::HostUnsupported).
    pub fn nested_virt(self, nested_virt: bool) -> Self {
        self.given("nested_virt", move |spec| spec.nested_virt = nested_virt)
    }

    /// Makes the disk treat flushes as a real disk does. Default: no. Data that the guest flushed (`sync`, `fsync`) is
    /// then on the host's disk and survives a crash of the host. Data that it did not flush is lost at a [power
    /// cut](Vm::power_cut): the disk is as it was at the last flush. Without this option a flush keeps the disk
    /// consistent at a power cut, but later writes usually survive as well, which hides a program's missing `fsync`. A
    /// durable disk is slower to write.
    ///
    /// The option needs [`Capability::DiskLoss`], so a backend that has it runs the VM, as with [`VmBuilder::needs`].
    pub fn durable(self, durable: bool) -> Self {
        self.given("durable", move |spec| spec.durable = durable)
    }

    /// Lets the guest reach a port of the host's loopback at `host.fleetbox.internal`, over TCP and UDP. Each call adds a
    /// port. The guest reaches no other service that listens on the host's `127.0.0.1` or `::1`. An [egress
    /// policy](crate::Cluster::egress) can forbid the port again.
    ///
    /// The ports are fixed when the VM is created. A fork has the ports of its snapshot, and more can be added. The
    /// start fails with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) before any work if the port is 0.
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
        self.given("host_ports", move |spec| {
            if let Err(place) = spec.host_ports.binary_search(&port) {
                spec.host_ports.insert(place, port);
            }
        })
    }

    /// Adds a network card on a further network of the VM's cluster. Each call adds a card; a VM has at most seven. A
    /// network exists as soon as a VM is on it, and VMs that name the same one reach each other there. It has no gateway,
    /// and the host is not on it.
    ///
    /// Each card has an address of its own in the network's subnet ([`Vm::address_on`]), unless it is
    /// [without one](Nic::without_address). Members find each other there as `NAME.NETWORK`, such as `db.back`, and by
    /// `NAME.NETWORK.ip6` over IPv6. Partitions, cuts, isolation and impaired links apply to all cards of a member, or to
    /// one network with [`Cluster::on_network`](crate::Cluster::on_network).
    ///
    /// The cards are fixed when the VM is created; a fork has those of its snapshot. The start fails before any work with
    /// [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName) if the network's name is invalid, and with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there are too many cards, two with an address on one
    /// network, an impossible MTU or MAC address, or more than fifteen further networks; and with
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if another member has the MAC address.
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
        self.given("nics", move |spec| spec.nics.push(nic.clone()))
    }

    /// Sets the size of the largest packet that the guest sends by its first network card. [`Nic::mtu`] has the bounds, the
    /// default and the same for further cards. The way to the outside carries 1500 bytes. The MTU is fixed when the VM is
    /// created.
    pub fn mtu(self, bytes: u32) -> Self {
        self.given("mtu", move |spec| spec.mtu = Some(bytes))
    }

    /// Gives the machine slots for network cards that [`Vm::attach_nic`] attaches while it runs; at most 8. Default: none.
    /// They are fixed when the VM is created, and need a backend with [`Capability::HotPlug`].
    pub fn nic_slots(self, slots: u8) -> Self {
        self.given("nic_slots", move |spec| spec.nic_slots = slots)
    }

    /// Sets what the guest may reach outside its cluster. Default: `FLEETBOX_EGRESS`, else [`Egress::Allow`]. The policy
    /// is in force from the guest's first frame until the VM ends, at every start. A policy of [`Cluster::egress`](crate::Cluster::egress)
    /// replaces it for as long as its guard lives.
    ///
    /// The policy is fixed when the VM is created; the start of an existing VM that reaches more fails with
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict). A fork has that of its snapshot unless another is set. If a
    /// destination is invalid, the start fails before any work with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec).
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
        self.given("egress", move |spec| spec.egress.clone_from(&policy))
    }

    /// Makes the guest trust the certificates in a file of the host, in PEM form, besides those of its distribution.
    /// Each call adds a file. Programs that bring their own certificates, such as browsers and the JVM, ignore them.
    ///
    /// The certificates are fixed when the VM is created; a fork has those of its snapshot. The start fails before any
    /// work with [`ErrorKind::Io`](crate::ErrorKind::Io) if the file cannot be read, and with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if it has no certificate, or if all files together are
    /// longer than 256 KiB.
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

    /// Makes the guest's programs use an HTTP proxy: its package manager, and all commands, also under `sudo`, by the
    /// variables `http_proxy`, `https_proxy` and `no_proxy`, in both spellings. Default: none. The guest reaches its
    /// cluster's members directly by their addresses and full names.
    ///
    /// Where the host itself has only a proxy (`HTTPS_PROXY`), guests need no such option: connections that cannot be
    /// made directly go through the host's proxy by `CONNECT`. Some proxies allow that for port 443 only. A proxy that runs
    /// on the host itself is not used so, because it could lead a guest to the host's loopback: give guests its port by
    /// [`VmBuilder::host_port`], and `http://host.fleetbox.internal:PORT` here.
    ///
    /// The setting is fixed when the VM is created; a fork has that of its snapshot. Everyone in the guest can read the
    /// URL, with a password in it. The start fails before any work with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the URL is invalid.
    pub fn proxy(self, url: impl Into<String>) -> Self {
        let url = url.into();
        self.given("proxy", move |spec| spec.proxy = Some(url.clone()))
    }

    /// Lets the guest send frames with addresses that are not its own. Default: no, and then the kernel drops frames
    /// from another MAC than the guest's, and IPv4 packets and ARP messages from another address, so no member can
    /// pretend to be another. With this option a guest can be a bridge or a router, move a virtual address (VRRP), or
    /// attack other members. Egress policies, cuts and isolation still apply, because they identify the guest by its
    /// port on the bridge. A [link between two members](crate::Cluster::link_between) may not apply, because it
    /// identifies the peer by its MAC.
    ///
    /// The setting is fixed when the VM is created. If the kernel has no nftables for bridges, which `fleetbox doctor`
    /// reports, the start fails with [`ErrorKind::HostUnsupported`](crate::ErrorKind::HostUnsupported).
    pub fn allow_foreign_senders(self, allow: bool) -> Self {
        self.given("allow_foreign_senders", move |spec| spec.allow_foreign_senders = allow)
    }

    /// Chooses a backend that has this capability. May be called several times. Default: the best backend that works on
    /// this host, which may lack it. A call such as [`Vm::disk`] then fails with
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
    ///
    /// The start fails before any work with `Unsupported` if [`VmBuilder::backend`] names a backend without the
    /// capability, and with [`ErrorKind::BackendUnavailable`](crate::ErrorKind::BackendUnavailable) if the host or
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
        self.given("needs", move |spec| {
            spec.needs.insert(capability);
        })
    }

    /// The backend. The environment variable `FLEETBOX_BACKEND` overrides it. Default: the best backend that works on
    /// this host and has what the other options [need](VmBuilder::needs).
    pub fn backend(mut self, backend: Backend) -> Self {
        self.choice.backend = Some(backend);
        self
    }

    /// Chooses what carries the frames of the machine's cluster. It counts for the start that makes the cluster's network;
    /// machines that join later use what is there. `FLEETBOX_NETWORK` comes before this. Default: the kernel, and the
    /// switch where this host gives no taps or no namespaces.
    pub fn network_kind(mut self, kind: NetworkKind) -> Self {
        self.network = Some(kind);
        self
    }

    /// Creates the VM from a *golden machine* instead of booting it. Default: no. The first warm start boots a machine
    /// and saves it for all processes that use the same state root. Later starts restore a copy of it, which takes
    /// about as long as starting a process. VMs have the same golden machine if everything that shapes them is equal:
    /// image, sizes, monitor and processor. They share its memory until they write to it.
    ///
    /// Each VM has its own name, machine-id, host key, randomness and clock, and the address and MAC of its place in its
    /// cluster. Its uptime and `/proc/sys/kernel/random/boot_id` are those of the golden machine. A program that was
    /// running when the golden machine was saved, and that keeps a random generator in its own memory, has the same one
    /// in every VM: restart it (`systemctl restart`) if that matters. Programs that ask the kernel for random numbers
    /// are not affected.
    ///
    /// If the backend lacks [`Capabilities::snapshot`](crate::Capabilities), or the disk has no room, the VM boots
    /// normally and a progress event says so.
    pub fn warm(mut self, warm: bool) -> Self {
        self.origin = if warm { Origin::Warm } else { Origin::Boot };
        self
    }

    /// Restores a saved machine. The VM has the machine's spec, changed by the options before and after this call.
    pub(crate) fn restored(mut self, spec: &VmSpec, origin: Origin) -> Self {
        self.base = spec.clone();
        self.origin = origin;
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

    /// Forgets the options of the machine, for a fork of one that was made with them.
    pub(crate) fn without_options(self) -> Self {
        Self { options: Vec::new(), ca_certificates: Vec::new(), ..self }
    }

    /// Sets the VM's [label](Vm::label).
    pub(crate) fn labelled(mut self, label: Name) -> Self {
        self.label = Some(label);
        self
    }

    /// Keeps the VM running when no handle holds it any more. Default: no.
    pub fn detached(mut self, detached: bool) -> Self {
        self.detached = detached;
        self
    }

    /// Deletes the VM with its disk as soon as no handle holds it any more, for whatever reason. Default: no. Until
    /// then the disk survives stops and power cuts. What the guest writes may be lost if the host crashes.
    pub fn ephemeral(mut self, ephemeral: bool) -> Self {
        self.ephemeral = ephemeral;
        self
    }

    /// Gives the VM an address that the host reaches directly, for example with `ping` or `curl`. Default: no. This
    /// needs root. It applies to all members of the cluster until the last of them has ended, and must be set again at
    /// the next start. [`Vm::host_address`] returns the address, which is in a /24 of 198.19.0.0/16 that nothing on the
    /// host uses. The host's forwarding and firewall are not changed, so other hosts get no access. The VM sees the
    /// host as its gateway.
    ///
    /// On macOS this needs no root, but [`Backend::Vz`]: a new VM gets a further network card on the Mac's NAT, and keeps
    /// it. No fault and no egress policy applies to that card, and such a VM cannot be saved.
    ///
    /// If the host does not support this, the start fails with
    /// [`ErrorKind::HostUnsupported`](crate::ErrorKind::HostUnsupported). It fails before any work if only root is
    /// missing.
    pub fn host_routable(mut self, host_routable: bool) -> Self {
        self.host_routable = host_routable;
        self
    }

    /// How long the guest may take until it answers over SSH. Default: `FLEETBOX_BOOT_TIMEOUT`, or else three
    /// minutes with KVM and ten without. The time counts from the start of the guest's boot, so it does not include
    /// waiting for memory. A boot that can no longer succeed is given up earlier. Where neither this nor the variable
    /// is set, a boot whose console still makes progress may take four times as long.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Calls `f` with each event of the start. `f` runs on the runtime's threads and must return quickly.
    pub fn on_progress(mut self, f: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.progress = ProgressSink::new(f);
        self
    }

    /// Starts the VM and waits until it answers over SSH. A missing VM is created, a stopped one is booted, and a
    /// running one is joined. If several processes start the same name at once, all get the same machine.
    ///
    /// A VM that does not run yet waits until its memory is available. Available is the memory that the host has free, or
    /// that a container leaves this process if that is less, less the memory that the running machines of the state root may still take. If `FLEETBOX_MEMORY_MIB` is set, it
    /// limits the memory of all machines together instead (`unlimited`: no start waits). Starts are served in the order
    /// in which they came. A start that has to wait reports this once as a progress event, and waits without a time
    /// limit. If no other machine runs, the VM starts in any case. Two programs that each hold one machine and wait for
    /// a second one may wait forever: start machines that are needed together as a [`Cluster`](crate::Cluster), which
    /// gets its memory in one step.
    ///
    /// If the future is dropped early, no machine is left running.
    ///
    /// # Errors
    /// Invalid input is refused before any work ([`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName),
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec),
    /// [`ErrorKind::InvalidSetting`](crate::ErrorKind::InvalidSetting),
    /// [`ErrorKind::UnknownImage`](crate::ErrorKind::UnknownImage)). Then the host is checked
    /// ([`ErrorKind::HostUnsupported`](crate::ErrorKind::HostUnsupported),
    /// [`ErrorKind::BackendUnavailable`](crate::ErrorKind::BackendUnavailable)). A failed boot is
    /// [`ErrorKind::BootFailed`](crate::ErrorKind::BootFailed), which names the stage reached and shows the end of the
    /// console.
    pub async fn start(self) -> Result<Vm> {
        let request = self.request()?;
        let names = [request.name.likely_cluster(), request.name.clone()];
        let engine = self.hosts()?.place(&names, std::slice::from_ref(&request), &[]).await?;
        let launched = engine.start(engine.send_files(request).await?).await?;
        Vm::launched(&engine, launched.value, self.choice).await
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
            .field("spec", &self.applied_to(self.base.clone()))
            .field("origin", origin);
        shown.field("backend", &choice.backend).finish_non_exhaustive()
    }
}
