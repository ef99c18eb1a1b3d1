//! The caller's side of the protocol with a holder, the process that runs a cluster's VMs and network. [`Client`] has
//! one method for each request.
//!
//! A method builds its request, `transport` delivers it on a new connection, and the method checks that the reply is of
//! the expected kind. Some requests stay in effect for as long as their connection is open. They return a *hold*, a
//! value that owns the connection: [`Hold`] keeps the holder alive, [`FaultHold`] keeps a fault active, and the others
//! are in `lasting`.
//!
//! The holder must already be running. `engine/launch/` starts it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tokio::net::{TcpStream, UnixStream};

use self::transport::exchange;
use super::frame::Frames;
use super::message::{
    Envelope, HolderStatus, MemberAction, MemberEnded, Reply, Request, SocketKind,
};
use crate::base::error::wire::WireError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::model::fault::{FaultFilter, FaultInfo, FaultKind};
use crate::model::machine::NetworkKind;
use crate::model::nic::{Nic, NicTraffic, PlacedNic};
use crate::model::plan::BootPlan;
use crate::model::saved::SavePlan;
use crate::model::spec::Name;

/// How long a holder may take to start a VMM and, for a restored guest, to give it its identity. This is only a
/// backstop: the holder has a timeout for each step, with a more specific error.
const HOLDER_BOOT: Duration = Duration::from_mins(5);

/// Extracts the value from a reply of the expected kind. Any other kind becomes an internal error.
macro_rules! expect_reply {
    ($reply:expr, $expected:pat => $value:expr) => {
        match $reply {
            $expected => Ok($value),
            other => Err(unexpected_reply(&other)),
        }
    };
}

mod lasting;
mod transport;

pub(crate) use self::lasting::{CaptureHold, OutageHold, RecordingHold, StallHold};

/// The address of one cluster's holder. It is cheap to clone. Every request opens a connection of its own, so
/// cancelling one request never leaves a half-finished exchange for the next.
#[derive(Clone)]
pub(crate) struct Client {
    /// The holder's socket. With a tunnel, this is only a description for error messages.
    socket: PathBuf,
    tunnel: Option<Tunnel>,
}

/// Takes the holder's end of a new connection, and relays it to a holder on another host.
pub(crate) type Tunnel = Arc<dyn Fn(std::os::unix::net::UnixStream) + Send + Sync>;

// Public types that contain a client must keep these auto traits, which the `dyn Fn` of a tunnel would remove. A panic
// cannot leave a tunnel half updated.
impl std::panic::UnwindSafe for Client {}
impl std::panic::RefUnwindSafe for Client {}

impl Client {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket, tunnel: None }
    }

    /// A client for a holder on another host. `description` identifies the holder in error messages.
    pub(crate) fn through(tunnel: Tunnel, description: &str) -> Self {
        Self { socket: description.into(), tunnel: Some(tunnel) }
    }

    /// Returns the holder's status, or `None` if there is no holder. One that closes the connection because it is just
    /// exiting counts as none.
    pub(crate) async fn find(&self) -> Result<Option<HolderStatus>> {
        match self.status().await {
            Ok(status) => Ok(Some(status)),
            Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Like `find`, but a missing holder is an error.
    pub(crate) async fn status(&self) -> Result<HolderStatus> {
        let (reply, frames) =
            self.send_request(Request::Status, None, timeouts::HOLDER_REPLY).await?;
        // The peer of a tunnel is this process, not the holder.
        let pid = if self.tunnel.is_none() { frames.peer_pid() } else { None };
        expect_reply!(reply, Reply::Status(status) => HolderStatus { pid, ..status })
    }

    /// Boots a member, unless it is already running.
    pub(crate) async fn boot(&self, plan: BootPlan) -> Result<()> {
        // If this process serves a remote caller, it forwards these ports to that caller's host. Tell the holder first,
        // so that it stops using them when this process exits.
        let lent_ports = plan.lent_ports.as_deref().unwrap_or_default();
        self.lend(&plan.vm, lent_ports).await.map_err(lost)?;
        self.request_done(Request::Boot { plan: Box::new(plan) }, HOLDER_BOOT).await.map_err(lost)
    }

    /// Performs an action on a member, and waits until it is complete.
    pub(crate) async fn act(&self, vm: &Name, action: MemberAction) -> Result<()> {
        // Some actions wait for the guest or copy much data before the holder replies, and need more time.
        let timeout = match &action {
            MemberAction::Stop { grace } => grace.saturating_add(timeouts::HOLDER_REPLY),
            MemberAction::CopyDisk { .. } => timeouts::HOLDER_SAVE,
            MemberAction::DetachNic { .. } | MemberAction::DetachDisk { .. } => {
                timeouts::HOLDER_REPLY + timeouts::DEVICE_RELEASE
            }
            _ => timeouts::HOLDER_REPLY,
        };
        let request = Request::Act { vm: vm.clone(), action };
        self.request_done(request, timeout).await.map_err(|e| name_vm(vm, e))
    }

    pub(crate) async fn route_to_host(&self) -> Result<()> {
        self.request_done(Request::RouteToHost, timeouts::HOLDER_REPLY).await
    }

    /// Saves a snapshot of the members, all at the same instant. Returns their boot plans.
    pub(crate) async fn save(&self, members: Vec<SavePlan>) -> Result<Vec<BootPlan>> {
        let reply = self.request(Request::Save { members }, timeouts::HOLDER_SAVE).await?;
        expect_reply!(reply, Reply::Saved(plans) => plans)
    }

    /// Runs `prepare`, which gets the running guests ready for a snapshot, and then saves the members. The holder is
    /// told first, so that it can copy memory in the meantime. One connection thus carries two exchanges: the request
    /// and its acknowledgement, and after `prepare`, the go-ahead and the result.
    pub(crate) async fn save_after(
        &self,
        members: Vec<SavePlan>,
        prepare: impl Future<Output = Result<()>>,
    ) -> Result<Vec<BootPlan>> {
        let request = Request::SaveEarly { members: members.clone() };
        let mut frames = match self.send_request(request, None, timeouts::HOLDER_REPLY).await {
            Ok((_, frames)) => frames,
            // A holder from an earlier release lacks this request, so do the two steps one after the other.
            Err(e) if e.kind() == ErrorKind::ProtocolMismatch => {
                prepare.await?;
                return self.save(members).await;
            }
            Err(e) => return Err(e),
        };

        // If this fails, dropping the connection cancels the save.
        prepare.await?;

        // `true` tells the holder that the guests are prepared.
        let finish = exchange(&mut frames, &true, None, &self.socket);
        let finished = tokio::time::timeout(timeouts::HOLDER_SAVE, finish).await;
        let reply = finished.map_err(|_| self.no_reply_error())??;
        expect_reply!(into_result(reply)?, Reply::Saved(plans) => plans)
    }

    pub(crate) async fn close(&self) -> Result<()> {
        self.request_done(Request::Close, timeouts::HOLDER_REPLY).await
    }

    /// Returns a TCP or UDP socket that the holder has connected to a guest port, from inside the cluster's network.
    pub(crate) async fn connect(&self, vm: &Name, port: u16, kind: SocketKind) -> Result<OwnedFd> {
        self.request_socket(vm, Request::Connect { vm: vm.clone(), port, kind }).await
    }

    /// Sends a request whose reply carries a socket.
    async fn request_socket(&self, vm: &Name, request: Request) -> Result<OwnedFd> {
        let sent = self.send_request(request, None, timeouts::HOLDER_REPLY).await;
        let (reply, mut frames) = sent.map_err(|e| name_vm(vm, e))?;
        match (reply, frames.take_fd()) {
            (Reply::Connected, Some(fd)) => Ok(fd),
            (other, _) => Err(unexpected_reply(&other)),
        }
    }

    pub(crate) async fn connect_tcp(&self, vm: &Name, port: u16) -> Result<TcpStream> {
        let fd = self.connect(vm, port, SocketKind::Tcp).await?;
        tcp_stream(fd, &format!("port {port}"))
    }

    pub(crate) async fn connect_agent(&self, vm: &Name) -> Result<TcpStream> {
        let fd = self.request_socket(vm, Request::ConnectAgent { vm: vm.clone() }).await?;
        tcp_stream(fd, "the guest agent")
    }

    /// Forwards a host address to a guest port, and returns the address at which the holder listens. `listen` must be a
    /// loopback address, unless the port is `published`.
    pub(crate) async fn forward(
        &self,
        vm: &Name,
        port: u16,
        listen: SocketAddr,
        published: bool,
    ) -> Result<SocketAddr> {
        let request = Request::Forward { vm: vm.clone(), port, listen, published };
        let reply =
            self.request(request, timeouts::HOLDER_REPLY).await.map_err(|e| name_vm(vm, e))?;
        expect_reply!(reply, Reply::Forwarded { address } => address)
    }

    /// Keeps the holder alive for as long as the returned [`Hold`] exists. If `vm` is given, that member is kept alive
    /// too. It does not have to be booted yet.
    pub(crate) async fn hold(&self, vm: Option<&Name>) -> Result<Hold> {
        let (reply, frames) =
            self.send_lasting_request(Request::Hold { vm: vm.cloned() }, None).await?;
        expect_reply!(reply, Reply::Done => Hold { frames })
    }

    /// Injects a network or disk fault. It lasts until the returned [`FaultHold`] is dropped, unless
    /// [`Client::keep_fault`] is called.
    pub(crate) async fn fault(
        &self,
        fault: FaultKind,
        network: Option<&Name>,
    ) -> Result<FaultHold> {
        let request = Request::Fault { fault, network: network.cloned() };
        let (reply, frames) = self.send_lasting_request(request, None).await?;
        expect_reply!(reply, Reply::Fault { id, seed } => FaultHold { id, seed, _connection: frames })
    }

    pub(crate) async fn keep_fault(&self, id: u64) -> Result<()> {
        self.request_done(Request::KeepFault { id }, timeouts::HOLDER_REPLY).await
    }

    pub(crate) async fn heal(&self, only: FaultFilter) -> Result<()> {
        self.request_done(Request::Heal { only }, timeouts::HOLDER_REPLY).await
    }

    pub(crate) async fn faults(&self) -> Result<Vec<FaultInfo>> {
        let reply = self.request(Request::Faults, timeouts::HOLDER_REPLY).await?;
        expect_reply!(reply, Reply::Faults(faults) => faults)
    }

    pub(crate) async fn attach_nic(&self, vm: &Name, nic: Nic) -> Result<PlacedNic> {
        let request = Request::AttachNic { vm: vm.clone(), nic };
        let reply =
            self.request(request, timeouts::HOLDER_REPLY).await.map_err(|e| name_vm(vm, e))?;
        expect_reply!(reply, Reply::Nic(nic) => nic)
    }

    pub(crate) async fn dump_memory(&self, vm: &Name, file: BorrowedFd<'_>) -> Result<()> {
        let request = Request::DumpMemory { vm: vm.clone() };
        let sent = self.send_request(request, Some(file), timeouts::HOLDER_SAVE).await;
        let (reply, _frames) = sent.map_err(|e| name_vm(vm, e))?;
        expect_reply!(reply, Reply::Done => ())
    }

    pub(crate) async fn take_flush_sizes_kib(&self, vm: Name) -> Result<Vec<u64>> {
        let reply = self.request(Request::FlushSizes { vm }, timeouts::HOLDER_REPLY).await?;
        expect_reply!(reply, Reply::FlushSizes(sizes) => sizes)
    }

    pub(crate) async fn traffic(&self) -> Result<Vec<NicTraffic>> {
        let reply = self.request(Request::Traffic, timeouts::HOLDER_REPLY).await?;
        expect_reply!(reply, Reply::Traffic(nics) => nics)
    }

    /// Sends a request that the holder answers with [`Reply::Done`].
    async fn request_done(&self, request: Request, timeout: Duration) -> Result<()> {
        let reply = self.request(request, timeout).await?;
        expect_reply!(reply, Reply::Done => ())
    }

    /// Sends a request, waits for its only reply, and closes the connection.
    async fn request(&self, request: Request, timeout: Duration) -> Result<Reply> {
        let (reply, _frames) = self.send_request(request, None, timeout).await?;
        Ok(reply)
    }
}

/// Keeps a fault active until it is dropped. After `Client::keep_fault`, the fault stays active even then.
#[derive(Debug)]
pub(crate) struct FaultHold {
    pub id: u64,
    pub seed: Option<u64>,
    _connection: Frames,
}

/// Keeps a holder alive. The holder exits when the last hold is dropped, unless one of its members is detached, which
/// lets it run without a hold.
#[derive(Debug)]
pub(crate) struct Hold {
    frames: Frames,
}

impl Hold {
    /// Sends the first request to a holder that this process has just started. `socket` is the other end of the
    /// connection that the holder inherited.
    pub(crate) async fn open(socket: UnixStream, dir: &Path, network: NetworkKind) -> Result<Self> {
        let mut frames = Frames::new(socket);
        let request = Request::Open { dir: dir.to_owned(), network };
        let reply = into_result(exchange(&mut frames, &Envelope::new(request), None, dir).await?)?;
        expect_reply!(reply, Reply::Done => Self { frames })
    }

    /// The holder's pid, as this process sees it.
    pub(crate) fn holder_pid(&self) -> Option<u32> {
        self.frames.peer_pid()
    }

    /// Duplicates the connection's descriptor. Shutting the duplicate down releases the hold, even while other
    /// descriptors are open.
    pub(crate) fn socket(&self) -> Result<OwnedFd> {
        self.frames.socket().map_err(|e| {
            Error::new(ErrorKind::Internal, "cannot duplicate the connection to the holder")
                .source(e)
        })
    }

    /// Moves the connection to the current tokio runtime.
    pub(crate) fn moved(self) -> Result<Self> {
        let frames = self.frames.moved().map_err(|e| {
            let message = "cannot move the connection to the holder to another runtime";
            Error::new(ErrorKind::Internal, message).source(e)
        })?;
        Ok(Self { frames })
    }

    /// Waits until a member's VMM exits. Returns an error if the holder has died. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<MemberEnded> {
        // The message may be of two types, so parse it as plain JSON first.
        let message = match self.frames.receive::<Value>().await {
            Ok(Some(message)) => message,
            Ok(None) => return Err(holder_died(None)),
            Err(e) => return Err(holder_died(Some(e))),
        };
        let parse_error = match MemberEnded::deserialize(&message) {
            Ok(ended) => return Ok(ended),
            Err(e) => e,
        };

        // When the tunnel to a remote holder breaks, it sends an error reply with the reason instead of an event.
        match WireError::deserialize(&message["error"]) {
            Ok(tunnel_error) => Err(tunnel_error.into()),
            Err(_) => Err(holder_died(Some(parse_error.into()))),
        }
    }
}

/// Replaces "no holder is running" with "the VM is not running", which follows from it and tells the user more.
fn name_vm(vm: &Name, error: Error) -> Error {
    match error.kind() {
        ErrorKind::NotRunning if error.vm_name().is_none() => Error::not_running(vm.as_str()),
        _ => error,
    }
}

/// Replaces "no holder is running" with "the holder died". This is for a caller that is booting or detaching a VM: it
/// keeps the holder alive, so the holder can only be missing if it has died.
pub(crate) fn lost(error: Error) -> Error {
    match error.kind() {
        ErrorKind::NotRunning => holder_died(None),
        _ => error,
    }
}

fn holder_died(source: Option<io::Error>) -> Error {
    let error = Error::new(ErrorKind::HolderDied, "the holder died, and its VMs with it")
        .hint("start the VM again; unless it was ephemeral, holder.log in its cluster's directory may show the cause");
    match source {
        Some(e) => error.source(e),
        None => error,
    }
}

/// Turns an error reply into an `Err`.
fn into_result(reply: Reply) -> Result<Reply> {
    match reply {
        Reply::Error(wire) => Err(wire.into()),
        reply => Ok(reply),
    }
}

/// Registers a socket from the holder with tokio. `peer` describes its other end in errors.
fn tcp_stream(fd: OwnedFd, peer: &str) -> Result<TcpStream> {
    let stream = std::net::TcpStream::from(fd);
    stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).map_err(|e| {
        Error::new(ErrorKind::Connect, format!("cannot use the connection to {peer}")).source(e)
    })
}

fn unexpected_reply(reply: &Reply) -> Error {
    Error::new(ErrorKind::Internal, format!("the holder sent an unexpected reply: {reply:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The VM's `destroy` failed when its holder was just about to end by itself.
    #[tokio::test]
    async fn a_holder_that_ends_with_us_in_its_queue_counts_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("holder.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let client = Client::new(socket);
        // The futures are polled in this order, so the connection is in the queue when the listener is dropped.
        let (dialled, ()) = tokio::join!(client.dial(), async { drop(listener) });
        assert_eq!(dialled.unwrap_err().kind(), ErrorKind::NotRunning);
    }
}
