//! Owns a [`Vm`]'s connections other than TCP from this host: UDP, published ports, captures, and network cards while it runs. It must not open them
//! itself: the holder does.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;

use tokio::net::UdpSocket;

use super::info::NicInfo;
use super::{State, Vm};
use crate::api::capture::Capture;
use crate::api::fault::FaultGuard;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::message::{MemberAction, SocketKind};
use crate::model::fault::FaultKind;
use crate::model::nic::Nic;

impl Vm {
    /// The address at which the host reaches the VM. It is `None` unless the VM was started with
    /// [`VmBuilder::host_routable`](crate::VmBuilder::host_routable), which needs root.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`], or an error if the holder does not answer.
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

    /// Returns a UDP socket that is connected to a port at the guest's IPv4 address. It sends to that port and receives only
    /// from there. UDP does not tell whether anything listens: if the port is closed, a later call on the socket fails with
    /// [`ConnectionRefused`](std::io::ErrorKind::ConnectionRefused).
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`].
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

    /// [`Vm::connect_udp`] for the guest's IPv6 address. The guests of the fake backend have none.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`].
    pub async fn connect_udp6(&self, port: u16) -> Result<UdpSocket> {
        self.udp_socket(port, SocketKind::Udp6).await
    }

    async fn udp_socket(&self, port: u16, kind: SocketKind) -> Result<UdpSocket> {
        let fd = self.inner.client.connect(&self.inner.record.name, port, kind).await;
        let socket = std::net::UdpSocket::from(fd.map_err(|e| self.mine(e))?);
        socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket)).map_err(|e| {
            self.mine(
                Error::new(ErrorKind::Connect, format!("cannot use the socket to port {port}"))
                    .source(e),
            )
        })
    }

    /// Makes a TCP port of the guest reachable at the address `listen` of the host until the VM ends, and returns that
    /// address. Port 0 selects a free port. Beware: everyone who can reach that address can reach the guest's port, and
    /// `0.0.0.0` means all addresses of the host. [`Vm::forward`] serves this host only.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the port is taken or the host does not have the address; [`ErrorKind::NotRunning`].
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let address = vm.publish(80, ([0, 0, 0, 0], 8080).into()).await?;
    /// println!("everybody may try http://{address}/");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publish(&self, port: u16, listen: SocketAddr) -> Result<SocketAddr> {
        self.engine().forward(self.id(), port, listen, true).await.map_err(|e| self.mine(e))
    }

    /// Writes every frame that the guest sends or receives to a file in the pcapng format, for Wireshark and tcpdump.
    /// Traffic with the host is included. An existing file is replaced. The file never ends in the middle of a record.
    /// The capture goes on until the returned [`Capture`] is stopped or dropped. The file grows to 1 GiB at most; later
    /// frames are counted as [lost](crate::Captured::lost).
    ///
    /// # Errors
    /// [`ErrorKind::Io`] if the file cannot be written; [`ErrorKind::NotRunning`].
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
        let (client, vm) = (&self.inner.client, &self.inner.record.name);
        self.inner.session.note_capture(path.as_ref());
        Capture::to_path(client, (Some(vm), None), path.as_ref()).await.map_err(|e| self.mine(e))
    }

    /// [`Vm::capture`] to an open file or pipe. Only a file has a largest size.
    ///
    /// # Errors
    /// The errors of [`Vm::capture`].
    pub async fn capture_to(&self, file: impl AsFd) -> Result<Capture> {
        let (client, vm) = (&self.inner.client, &self.inner.record.name);
        Capture::to_file(client, (Some(vm), None), file.as_fd()).await.map_err(|e| self.mine(e))
    }

    /// Pulls the cable of a network card until the returned guard is healed or dropped: the guest notices that the link is
    /// down. `nic` is the name of a network of the cluster, for all of the VM's cards there, or a card's MAC address. On the
    /// network `main` the host does not reach the guest any more either.
    ///
    /// The cable is plugged in again when the guard is healed, and in forks of a snapshot made meanwhile. This is not for cards
    /// that [`Vm::attach_nic`] attached.
    ///
    /// # Errors
    /// Before any work: [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::unplug`](crate::Capabilities);
    /// [`ErrorKind::NotFound`] if the VM has no such card, with its cards in the hint; [`ErrorKind::NotRunning`].
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Nic, Vm};
    ///
    /// let card = || Nic::on("back").without_address();
    /// let vm = Vm::builder("bonded").nic(card().mac("02:00:00:00:00:01")).nic(card()).start().await?;
    /// // … the guest makes a bond of both cards …
    /// let pulled = vm.unplug("02:00:00:00:00:01").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn unplug(&self, nic: &str) -> Result<FaultGuard> {
        self.able("pull a network cable", |can| can.unplug)?;
        let fault = FaultKind::Unplug { vm: self.name().to_owned(), nic: nic.to_owned() };
        let client = self.inner.client.clone();
        FaultGuard::cause(client, fault, None).await.map_err(|e| self.mine(e))
    }

    /// Attaches a network card while the VM runs, on a further network of its cluster. The guest finds its interface by the
    /// returned MAC address, and has to configure it: the card has no address, and may send from any. It is gone when the VM
    /// ends, or boots another kernel. A VM with such a card cannot be saved.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] before any work if the backend lacks [`Capabilities::hot_plug`](crate::Capabilities);
    /// [`ErrorKind::NotFound`] if no member was created with a card on that network; [`ErrorKind::Conflict`] if no
    /// [slot](crate::VmBuilder::nic_slots) is free, or the MAC address is taken; [`ErrorKind::InvalidSpec`];
    /// [`ErrorKind::NotRunning`].
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("router").nic("back").nic_slots(1).start().await?;
    /// let card = vm.attach_nic("back").await?;
    /// vm.ssh(&format!("grep -l {} /sys/class/net/*/address", card.mac)).await?;
    /// vm.detach_nic(&card.mac).await
    /// # }
    /// ```
    pub async fn attach_nic(&self, nic: impl Into<Nic>) -> Result<NicInfo> {
        self.able("attach a network card", |can| can.hot_plug)?;
        let (nic, vm) = (nic.into(), &self.inner.record.name);
        let attached = self.inner.client.attach_nic(vm, nic).await;
        attached.map(NicInfo::of).map_err(|e| self.mine(e))
    }

    /// Detaches a card that [`Vm::attach_nic`] attached, and returns when the guest has let it go.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such card; [`ErrorKind::Conflict`] if the VM is paused; [`ErrorKind::TimedOut`]
    /// if the guest keeps the card; [`ErrorKind::NotRunning`].
    pub async fn detach_nic(&self, mac: &str) -> Result<()> {
        let (action, vm) =
            (MemberAction::DetachNic { mac: mac.to_owned() }, &self.inner.record.name);
        self.inner.client.act(vm, action).await.map_err(|e| self.mine(e))
    }
}
