//! The [`VmBuilder`] options for networking: extra NICs, access to and from the host, outbound traffic, proxies and
//! trusted certificates.
//!
//! The setters only store their values. The start validates them. Most go through `add_option` into the VM's stored
//! configuration. `network_kind` and `host_routable` only apply to one start, and the files of `ca_certificate` are not
//! read until then, so these three are plain fields of the builder.

use std::path::PathBuf;

use super::VmBuilder;
#[cfg(doc)]
use crate::api::vm::Vm;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::model::egress::Egress;
use crate::model::machine::NetworkKind;
#[cfg(doc)]
use crate::model::machine::{Backend, Capability};
use crate::model::nic::Nic;

impl VmBuilder {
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
            // The list is kept sorted and free of duplicates, so the same ports always give the same configuration.
            if let Err(index) = spec.host_ports.binary_search(&port) {
                spec.host_ports.insert(index, port);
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

    /// Selects the implementation of the cluster network. `FLEETBOX_NETWORK` overrides this. Default: kernel
    /// networking, or the userspace switch if tap devices or namespaces are unavailable.
    ///
    /// This only affects the start that creates the network. VMs that join later use the existing one.
    pub fn network_kind(mut self, kind: NetworkKind) -> Self {
        self.network = Some(kind);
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
}
