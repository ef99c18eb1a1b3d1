//! Connects the host to a [`Vm`]'s network: TCP and UDP sockets, forwarded ports and packet captures. It also looks up
//! addresses, and unplugs, attaches and detaches NICs.
//!
//! Guests are on a private network to which this process has no route. So the holder (the process that runs the
//! cluster's VMs) opens each socket inside that network, and passes its file descriptor back.
//!
//! A route would not work in general, because every cluster uses the same subnet.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;

use tokio::net::{TcpStream, UdpSocket};

use super::info::NicInfo;
use super::{State, Vm};
use crate::api::capture::Capture;
use crate::api::fault::FaultGuard;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::message::{MemberAction, SocketKind};
use crate::model::fault::FaultKind;
use crate::model::nic::Nic;

impl Vm {
    /// Connects to a TCP port in the guest. No route is needed: the holder opens the connection inside the cluster
    /// network and passes it to this process.
    ///
    /// # Errors
    /// - [`ErrorKind::Connect`](crate::ErrorKind::Connect) if nothing listens on the port.
    /// - [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
    pub async fn connect(&self, port: u16) -> Result<TcpStream> {
        let transcript_entry = self.session.note(&format!("connect to port {port}"));
        let connected = self.dial(port).await;
        if let Some(entry) = transcript_entry {
            entry.finish(connected.as_ref().err().map(Error::report));
        }
        connected
    }

    /// Like [`Vm::connect`], but without an entry in the transcript, the list of operations that a failed test shows.
    pub(crate) async fn dial(&self, port: u16) -> Result<TcpStream> {
        self.inner
            .client
            .connect_tcp(&self.inner.record.name, port)
            .await
            .map_err(|e| self.label_error(e))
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
        // Only a published port may listen on an address other than loopback.
        let is_published = false;
        self.engine()
            .forward(self.id(), port, listen, is_published)
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Returns the VM's address on an extra network added with [`VmBuilder::nic`](crate::VmBuilder::nic).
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
        let address = nics.iter().filter(|nic| nic.network == network).find_map(|nic| nic.address);
        if let Some(address) = address {
            return Ok(IpAddr::V4(address));
        }

        let networks: Vec<&str> = nics.iter().map(|nic| nic.network.as_str()).collect();
        let hint = match crate::base::text::nearest(network, networks.iter().copied()) {
            Some(nearest) => format!("did you mean {nearest}?"),
            None => format!("the VM's extra networks: {}", networks.join(", ")),
        };
        let message = format!("no address on network \"{}\"", network.escape_debug());
        Err(self.label_error(Error::new(ErrorKind::NotFound, message).hint(hint)))
    }

    /// The address at which the host can reach the VM. It is `None` unless the VM was started with
    /// [`VmBuilder::host_routable`](crate::VmBuilder::host_routable), which needs root.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`], or an error if the holder does not respond.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let web = fleetbox::Vm::builder("web").host_routable(true).start().await?;
    /// if let Some(address) = web.host_address().await? {
    ///     println!("http://{address}/");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn host_address(&self) -> Result<Option<IpAddr>> {
        let info = self.info().await?;
        if info.state == State::Stopped {
            return Err(Error::not_running(self.name()));
        }
        Ok(info.host_address.map(IpAddr::V4))
    }

    /// Returns a UDP socket connected to a port on the guest's IPv4 address. It only exchanges datagrams with that
    /// port. This succeeds even if nothing is listening; in that case, a later call on the socket fails with
    /// [`ConnectionRefused`](std::io::ErrorKind::ConnectionRefused).
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`] if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> Result<(), Box<dyn std::error::Error>> {
    /// let socket = vm.connect_udp(7).await?;
    /// socket.send(b"ping").await?;
    /// let mut answer = [0; 1500];
    /// let length = socket.recv(&mut answer).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_udp(&self, port: u16) -> Result<UdpSocket> {
        self.udp_socket(port, SocketKind::Udp).await
    }

    /// Like [`Vm::connect_udp`], but uses the guest's IPv6 address. Guests on the fake backend have no IPv6 address.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`] if the VM is not running.
    pub async fn connect_udp6(&self, port: u16) -> Result<UdpSocket> {
        self.udp_socket(port, SocketKind::Udp6).await
    }

    async fn udp_socket(&self, port: u16, kind: SocketKind) -> Result<UdpSocket> {
        let name = &self.inner.record.name;
        let fd =
            self.inner.client.connect(name, port, kind).await.map_err(|e| self.label_error(e))?;

        let unusable = |e: std::io::Error| {
            let message = format!("cannot use the socket to port {port}");
            self.label_error(Error::new(ErrorKind::Connect, message).source(e))
        };
        let socket = std::net::UdpSocket::from(fd);
        // tokio requires this of a socket that it did not create.
        socket.set_nonblocking(true).map_err(unusable)?;
        UdpSocket::from_std(socket).map_err(unusable)
    }

    /// Publishes a guest TCP port on the host address `listen` until the VM stops, and returns the bound address. Port
    /// 0 selects a free port.
    ///
    /// Anyone who can reach that address can reach the guest port, and `0.0.0.0` listens on all host addresses. For
    /// local access only, use [`Vm::forward`].
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if the port is taken or the host does not have the address.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let address = vm.publish(80, ([0, 0, 0, 0], 8080).into()).await?;
    /// println!("listening on http://{address}/");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publish(&self, port: u16, listen: SocketAddr) -> Result<SocketAddr> {
        let is_published = true;
        self.engine()
            .forward(self.id(), port, listen, is_published)
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Captures every frame that the guest sends or receives, including traffic with the host, to a pcapng file for
    /// Wireshark or tcpdump.
    ///
    /// The capture runs until the returned [`Capture`] is stopped or dropped. An existing file is replaced, and the
    /// file only ever contains complete records. Once it reaches 1 GiB, additional frames are counted as
    /// [lost](crate::Captured::lost).
    ///
    /// # Errors
    /// - [`ErrorKind::Io`] if the file cannot be written.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let capture = vm.capture("web.pcap").await?;
    /// vm.ssh("curl -s http://node-2/").await?;
    /// println!("{} frames", capture.stop().await?.frames);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn capture(&self, path: impl AsRef<Path>) -> Result<Capture> {
        self.session.note_capture(path.as_ref());
        // Capture only this VM, on the main network (`None`).
        let scope = (Some(&self.inner.record.name), None);
        Capture::to_path(&self.inner.client, scope, path.as_ref())
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Like [`Vm::capture`], but writes to an open file or pipe. The size limit does not apply to pipes.
    ///
    /// # Errors
    /// Same as [`Vm::capture`].
    pub async fn capture_to(&self, file: impl AsFd) -> Result<Capture> {
        let scope = (Some(&self.inner.record.name), None);
        Capture::to_file(&self.inner.client, scope, file.as_fd())
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Unplugs a NIC's cable until the returned guard is healed or dropped. The guest sees the link go down.
    ///
    /// `nic` is either a MAC address or a network name, which selects all of the VM's NICs on that network. Unplugging
    /// `main` also cuts the guest off from the host.
    ///
    /// If you take a snapshot while the cable is unplugged, its forks start with the cable plugged in. NICs added with
    /// [`Vm::attach_nic`] cannot be unplugged.
    ///
    /// # Errors
    /// These are checked up front:
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::unplug`](crate::Capabilities).
    /// - [`ErrorKind::NotFound`] if the VM has no such NIC. The hint lists its NICs.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Nic, Vm};
    ///
    /// let nic = || Nic::on("back").without_address();
    /// let vm = Vm::builder("bonded").nic(nic().mac("02:00:00:00:00:01")).nic(nic()).start().await?;
    /// // … bond the two NICs in the guest …
    /// let pulled = vm.unplug("02:00:00:00:00:01").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn unplug(&self, nic: &str) -> Result<FaultGuard> {
        self.require_capability("unplug a network cable", |can| can.unplug)?;
        let fault = FaultKind::Unplug { vm: self.name().to_owned(), nic: nic.to_owned() };
        let client = self.inner.client.clone();
        // `None`: the fault selects its NICs itself, so it is not limited to one network.
        FaultGuard::cause(client, fault, None).await.map_err(|e| self.label_error(e))
    }

    /// Hot-plugs a NIC on one of the cluster's extra networks.
    ///
    /// The NIC has no IP address and may send from any address. Find the interface in the guest by the returned MAC
    /// address, and configure it yourself. The NIC is removed when the VM stops or boots a different kernel. A VM with
    /// a hot-plugged NIC cannot be snapshotted.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::hot_plug`](crate::Capabilities) (checked up
    ///   front).
    /// - [`ErrorKind::NotFound`] if no member was created with a NIC on that network.
    /// - [`ErrorKind::Conflict`] if no [slot](crate::VmBuilder::nic_slots) is free, or the MAC address is taken.
    /// - [`ErrorKind::InvalidSpec`] if the configuration is invalid.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("router").nic("back").nic_slots(1).start().await?;
    /// let nic = vm.attach_nic("back").await?;
    /// vm.ssh(&format!("grep -l {} /sys/class/net/*/address", nic.mac)).await?;
    /// vm.detach_nic(&nic.mac).await
    /// # }
    /// ```
    pub async fn attach_nic(&self, nic: impl Into<Nic>) -> Result<NicInfo> {
        self.require_capability("attach a NIC", |can| can.hot_plug)?;
        let attached = self.inner.client.attach_nic(&self.inner.record.name, nic.into()).await;
        attached.map(NicInfo::from_placed).map_err(|e| self.label_error(e))
    }

    /// Detaches a NIC added with [`Vm::attach_nic`], and waits for the guest to release it.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if there is no such NIC.
    /// - [`ErrorKind::Conflict`] if the VM is paused.
    /// - [`ErrorKind::TimedOut`] if the guest does not release the NIC.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    pub async fn detach_nic(&self, mac: &str) -> Result<()> {
        self.act(MemberAction::DetachNic { mac: mac.to_owned() }).await
    }
}

/// Sends a connection over a Unix socket to the process at its other end. The OpenSSH client expects this of a
/// `ProxyCommand` with `ProxyUseFdpass yes` (`ssh_config(5)`).
///
/// # Errors
/// Fails if `socket` is not a Unix socket, or its other end is closed.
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
