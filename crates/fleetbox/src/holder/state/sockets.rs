//! Gives the host network access to members: sockets, forwarded and published ports, captures and traffic counters.
//!
//! A socket from `connect` is passed to the caller as a file descriptor, and its data is not relayed here. For a
//! forwarded port, this process (the holder) listens and relays each connection.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};

use super::{Forward, HolderState, Member};
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::message::SocketKind;
use crate::holder::net::{
    Budget, CAPTURE_BYTES_MAX, CapturePoint, FrameCapture, Network, PortCounts,
};
use crate::model::address::{HOST, SSH_PORT, in_ipv6};
use crate::model::nic::NicTraffic;
use crate::model::spec::Name;

impl HolderState {
    /// Returns a TCP or UDP socket connected to the guest. Connecting a UDP socket sends nothing, so the guest need not
    /// be listening.
    pub(in crate::holder) async fn connect(
        &self,
        vm: &Name,
        port: u16,
        kind: SocketKind,
    ) -> Result<OwnedFd> {
        let to = self.address(vm, port)?;
        let connected = match kind {
            SocketKind::Tcp => {
                let stream = self.network.connect(to).await;
                stream.and_then(TcpStream::into_std).map(OwnedFd::from)
            }
            SocketKind::Udp => self.network.connect_udp(to.into()).await,
            SocketKind::Udp6 => self.network.connect_udp((in_ipv6(*to.ip()), port).into()).await,
        };
        match connected {
            // The usual hint, to check the user's own service, does not fit sshd, which fleetbox has set up itself.
            Err(e) if port == SSH_PORT => {
                let hint = self.diagnose_login(vm, to, e.kind()).await;
                Err(unreachable_port(vm, port, e).hint(hint))
            }
            connected => connected.map_err(|e| unreachable_port(vm, port, e)),
        }
    }

    /// Returns a TCP socket that is connected to the guest agent.
    pub(in crate::holder) async fn connect_agent(&self, vm: &Name) -> Result<OwnedFd> {
        let failed =
            || Error::new(ErrorKind::Connect, "cannot connect to the guest agent").vm(vm.as_str());
        let link = self.read_running(vm, |member| member.agent_link.clone())?;
        let link = link.ok_or_else(|| failed().because("the VM has no control NIC"))?;
        let stream = link.connect().await.and_then(TcpStream::into_std);
        stream.map(OwnedFd::from).map_err(|e| failed().source(e))
    }

    /// The probable reason why the guest's sshd cannot be reached.
    async fn diagnose_login(&self, vm: &Name, to: SocketAddrV4, error: io::ErrorKind) -> String {
        let allow = format!("allow TCP port {SSH_PORT} from {HOST}, and its replies");
        let is_alive = async {
            let Ok(port) = self.read_running(vm, Member::main_port) else { return false };
            self.network.is_alive(port, *to.ip()).await.unwrap_or(false)
        };
        // The ARP probe only runs after a timeout, because it would slow down the connection attempts during a boot.
        match error {
            io::ErrorKind::ConnectionRefused => {
                format!("the guest is alive, but sshd is not running or a firewall rejects it; {allow}")
            }
            io::ErrorKind::TimedOut if is_alive.await => {
                format!("the guest is alive but unreachable, probably because of a firewall rule or a route; {allow}")
            }
            io::ErrorKind::TimedOut => {
                "the guest does not even answer ARP: its kernel hangs, or its NIC is down or has lost its address".to_owned()
            }
            _ => format!("the guest's kernel hangs, its NIC is down, or a firewall rejects the host; {allow}"),
        }
    }

    /// Starts a capture to `file`, on the main port of `vm` if given, or else on `network` (by default the main one).
    pub(in crate::holder) async fn capture(
        &self,
        (vm, network): (Option<&Name>, Option<&Name>),
        file: OwnedFd,
    ) -> Result<FrameCapture> {
        let point = if let Some(vm) = vm {
            CapturePoint::Port(self.read_running(vm, Member::main_port)?)
        } else {
            let number = network.map(|network| self.network_number(network)).transpose()?;
            CapturePoint::Network(number.unwrap_or_default())
        };
        let socket = self.network.packets(point).await.map_err(|e| {
            Error::new(ErrorKind::HostUnsupported, "cannot open a packet socket")
                .hint("use a kernel with packet sockets (CONFIG_PACKET; `modprobe af_packet`)")
                .source(e)
        })?;
        let interface = vm.or(network).map_or_else(|| self.dir.name(), |name| Ok(name.clone()))?;
        FrameCapture::start(socket, interface.as_str(), file, CAPTURE_BYTES_MAX)
            .map_err(|e| Error::new(ErrorKind::Io, "cannot write the capture").source(e))
    }

    /// The frame counters of each NIC of each running member.
    pub(in crate::holder) async fn traffic(&self) -> Result<Vec<NicTraffic>> {
        let mut traffic = Vec::new();
        for (vm, _) in self.running_machines() {
            let nics = |member: &Member| {
                let nics = member.nics().map(|(network, mac)| (network.to_owned(), mac.to_owned()));
                nics.zip(member.all_ports()).collect::<Vec<_>>()
            };
            for ((network, mac), port) in self.read_running(&vm, nics).unwrap_or_default() {
                // A VM that has just ended has no port any more, and the fake backend never has any.
                let counts = match self.network.counts(port.tap).await {
                    Err(e) if e.raw_os_error() == Some(libc::ENODEV) => PortCounts::default(),
                    counts => counts.map_err(|e| {
                        Error::new(ErrorKind::Internal, "cannot count frames")
                            .vm(vm.as_str())
                            .source(e)
                    })?,
                };
                let vm = vm.to_string();
                let PortCounts { sent, received, lost, dropped } = counts;
                traffic.push(NicTraffic { vm, network, mac, sent, received, lost, dropped });
            }
        }
        Ok(traffic)
    }

    fn address(&self, vm: &Name, port: u16) -> Result<SocketAddrV4> {
        self.read_running(vm, |member| SocketAddrV4::new(member.plan.address, port))
    }

    /// Forwards a host port to a guest port until the VM ends. `key` is the guest port and whether it is published.
    /// Only a published port may listen on a non-loopback address. The flag is part of the key, so that a request for a
    /// loopback forward neither returns nor replaces a published one.
    ///
    /// An existing forward with the same key is reused if `listen` is its address or has port 0, and replaced
    /// otherwise.
    pub(in crate::holder) async fn forward(
        self: &Arc<Self>,
        vm: &Name,
        key: (u16, bool),
        listen: SocketAddr,
    ) -> Result<SocketAddr> {
        let (guest_port, is_published) = key;
        crate::model::address::check_listen_address(listen, is_published)?;
        let to = self.address(vm, guest_port)?;
        if let Some(existing) = self.lock().members.get(vm).and_then(|m| m.forwards.get(&key))
            && (listen.port() == 0 || listen == existing.address)
        {
            return Ok(existing.address);
        }
        let listen_error = |e: io::Error| {
            let hint = match e.kind() {
                io::ErrorKind::PermissionDenied => {
                    "choose port 1024 or higher, or 0 for any free port"
                }
                io::ErrorKind::AddrNotAvailable => {
                    "choose one of this host's addresses, or 0.0.0.0"
                }
                _ => "choose another port, or 0 for any free port",
            };
            Error::new(ErrorKind::Conflict, format!("cannot listen on {listen}"))
                .hint(hint)
                .source(e)
        };
        let listener = TcpListener::bind(listen).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        let relaying = relay_all(listener, self.network.clone(), to, self.incoming.clone());
        let forward = Forward { address, task: task::spawn(relaying).abort_handle() };
        if let Some(member) = self.lock().members.get_mut(vm) {
            member.forwards.insert(key, forward);
        }
        Ok(address)
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Relays each connection to the guest at `to`. `budget` limits how many are open at once.
async fn relay_all(listener: TcpListener, network: Network, to: SocketAddrV4, budget: Budget) {
    loop {
        let (mut host, _, share) = budget.accept(&listener, Some(*to.ip())).await;
        let network = network.clone();
        task::spawn(async move {
            if let Err(e) = relay(&mut host, &network, to).await {
                log::debug!("forward to {to}: {e}");
            }
            drop(share);
        });
    }
}

/// Relays one connection. Unless both sides close it cleanly, both get a reset, so that a truncated response cannot
/// look complete.
async fn relay(host: &mut TcpStream, network: &Network, to: SocketAddrV4) -> io::Result<()> {
    // With a zero linger time, closing the socket sends a reset, even if it closes because the holder has died.
    host.set_zero_linger()?;
    // A reset discards unsent data, so do not let Nagle's algorithm hold any back.
    host.set_nodelay(true)?;
    let mut guest = network.connect(to).await?;
    guest.set_zero_linger()?;
    tokio::io::copy_bidirectional(host, &mut guest).await?;
    // Both sides have finished, so restore the normal close. Try both sockets even if one fails: macOS refuses to set
    // options once a connection is over, and that socket then has nothing left to send.
    let [one, other] = [&*host, &guest].map(|side| socket2::SockRef::from(side).set_linger(None));
    one.and(other)
}

fn unreachable_port(vm: &Name, port: u16, source: io::Error) -> Error {
    Error::new(ErrorKind::Connect, format!("cannot connect to port {port}"))
        .vm(vm.as_str())
        .hint("check that a service is listening on that port, on all addresses rather than only 127.0.0.1")
        .source(source)
}
