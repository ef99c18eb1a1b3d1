//! Owns the caller's side of the wire: finding a live holder, sending a request and reading its reply, keeping the
//! holder alive. It must not start holders; `launch` does.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::{TcpStream, UnixStream};

use super::frame::Frames;
use super::message::{
    Envelope, HolderStatus, MemberAction, MemberEnded, Reply, Request, SocketKind,
};
use super::released;
use crate::base::erased::json;
use crate::base::error::wire::WireError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::model::fault::{FaultFilter, FaultInfo, FaultKind};
use crate::model::machine::NetworkKind;
use crate::model::nic::{Nic, NicTraffic, PlacedNic};
use crate::model::plan::BootPlan;
use crate::model::saved::SavePlan;
use crate::model::spec::Name;
use crate::sys::socket_path::SocketPath;
use crate::sys::system;

/// How long a holder may take to start a VMM and, for a restored guest, to give it its identity. Each step has a
/// limit of its own in the holder, whose error says more.
const HOLDER_BOOT: Duration = Duration::from_mins(5);

/// The value of the reply, if the reply is of the kind that answers the request.
macro_rules! expect_reply {
    ($reply:expr, $expected:pat => $value:expr) => {
        match $reply {
            $expected => Ok($value),
            other => Err(unexpected_reply(&other)),
        }
    };
}

mod lasting;

pub(crate) use self::lasting::{CaptureHold, OutageHold, RecordingHold, StallHold};

/// The address of one cluster's holder. It is cheap to clone. Every request opens a connection of its own, so a
/// request can be dropped at any time without leaving half a conversation behind.
#[derive(Clone)]
pub(crate) struct Client {
    socket: PathBuf,
    tunnel: Option<Tunnel>,
}

/// Takes the holder's end of a connection, and leads it to a holder on another host.
pub(crate) type Tunnel = Arc<dyn Fn(std::os::unix::net::UnixStream) + Send + Sync>;

// Public handles have these traits, and a panic leaves no tunnel half changed.
impl std::panic::UnwindSafe for Client {}
impl std::panic::RefUnwindSafe for Client {}

impl Client {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket, tunnel: None }
    }

    /// `place` names the holder in messages.
    pub(crate) fn through(tunnel: Tunnel, place: &str) -> Self {
        Self { socket: place.into(), tunnel: Some(tunnel) }
    }

    /// The status of the holder; `None` if there is none, or if it is just exiting and closes the connection.
    pub(crate) async fn find(&self) -> Result<Option<HolderStatus>> {
        match self.status().await {
            Ok(status) => Ok(Some(status)),
            Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) async fn status(&self) -> Result<HolderStatus> {
        let (reply, frames) =
            self.send_request(Request::Status, None, timeouts::HOLDER_REPLY).await?;
        let pid = frames.peer_pid().filter(|_| self.tunnel.is_none());
        expect_reply!(reply, Reply::Status(status) => HolderStatus { pid, ..status })
    }

    /// Boots a member, or does nothing if it runs.
    pub(crate) async fn boot(&self, plan: BootPlan) -> Result<()> {
        self.lend(&plan.vm, plan.lent_ports.as_deref().unwrap_or_default()).await.map_err(lost)?;
        self.request_done(Request::Boot { plan: Box::new(plan) }, HOLDER_BOOT).await.map_err(lost)
    }

    /// Does something to a member, and returns when that is done.
    pub(crate) async fn act(&self, vm: &Name, action: MemberAction) -> Result<()> {
        let wait = match &action {
            MemberAction::Stop { grace } => grace.saturating_add(timeouts::HOLDER_REPLY),
            MemberAction::CopyDisk { .. } => timeouts::HOLDER_SAVE,
            MemberAction::DetachNic { .. } | MemberAction::DetachDisk { .. } => {
                timeouts::HOLDER_REPLY + timeouts::DEVICE_LET_GO
            }
            _ => timeouts::HOLDER_REPLY,
        };
        self.request_done(Request::Act { vm: vm.clone(), action }, wait)
            .await
            .map_err(|e| name_vm(vm, e))
    }

    pub(crate) async fn route_to_host(&self) -> Result<()> {
        self.request_done(Request::RouteToHost, timeouts::HOLDER_REPLY).await
    }

    /// Saves the members as they are at one instant. Returns their plans.
    pub(crate) async fn save(&self, members: Vec<SavePlan>) -> Result<Vec<BootPlan>> {
        let reply = self.request(Request::Save { members }, timeouts::HOLDER_SAVE).await?.0;
        expect_reply!(reply, Reply::Saved(plans) => plans)
    }

    /// Like [`Client::save`] after `prepare`, but the holder may copy memory meanwhile.
    pub(crate) async fn save_after(
        &self,
        members: Vec<SavePlan>,
        prepare: impl Future<Output = Result<()>>,
    ) -> Result<Vec<BootPlan>> {
        let request = Request::SaveEarly { members: members.clone() };
        let mut frames = match self.send_request(request, None, timeouts::HOLDER_REPLY).await {
            Ok((_, frames)) => frames,
            // The holder is of an earlier release.
            Err(e) if e.kind() == ErrorKind::ProtocolMismatch => {
                prepare.await?;
                return self.save(members).await;
            }
            Err(e) => return Err(e),
        };
        prepare.await?;
        let saved = exchange(&mut frames, &true, None, &self.socket);
        let saved = tokio::time::timeout(timeouts::HOLDER_SAVE, saved).await;
        let reply = into_result(saved.map_err(|_| self.no_reply_error())??)?;
        expect_reply!(reply, Reply::Saved(plans) => plans)
    }

    pub(crate) async fn close(&self) -> Result<()> {
        self.request_done(Request::Close, timeouts::HOLDER_REPLY).await
    }

    /// A socket connected to the guest's port from inside the cluster's network, for a stream or for datagrams.
    pub(crate) async fn connect(&self, vm: &Name, port: u16, kind: SocketKind) -> Result<OwnedFd> {
        self.request_socket(vm, Request::Connect { vm: vm.clone(), port, kind }).await
    }

    async fn request_socket(&self, vm: &Name, request: Request) -> Result<OwnedFd> {
        match self.request(request, timeouts::HOLDER_REPLY).await.map_err(|e| name_vm(vm, e))? {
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

    /// Listens at an address of the host for a port of the guest. An address other than the loopback's must be
    /// `published`.
    pub(crate) async fn forward(
        &self,
        vm: &Name,
        port: u16,
        listen: SocketAddr,
        published: bool,
    ) -> Result<SocketAddr> {
        let request = Request::Forward { vm: vm.clone(), port, listen, published };
        let asked =
            self.request(request, timeouts::HOLDER_REPLY).await.map_err(|e| name_vm(vm, e))?;
        expect_reply!(asked.0, Reply::Forwarded { address } => address)
    }

    /// Keeps the holder alive for as long as the returned [`Hold`] lives, and the member if one is named, which need not
    /// be booted yet.
    pub(crate) async fn hold(&self, vm: Option<&Name>) -> Result<Hold> {
        let (reply, frames) =
            self.send_lasting_request(Request::Hold { vm: vm.cloned() }, None).await?;
        expect_reply!(reply, Reply::Done => Hold { frames })
    }

    /// Breaks the network or a disk until the returned [`FaultHold`] is dropped; [`Client::keep_fault`] keeps the
    /// fault.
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
        let reply = self.request(Request::Faults, timeouts::HOLDER_REPLY).await?.0;
        expect_reply!(reply, Reply::Faults(faults) => faults)
    }

    pub(crate) async fn attach_nic(&self, vm: &Name, nic: Nic) -> Result<PlacedNic> {
        let request = Request::AttachNic { vm: vm.clone(), nic };
        let reply =
            self.request(request, timeouts::HOLDER_REPLY).await.map_err(|e| name_vm(vm, e))?.0;
        expect_reply!(reply, Reply::Nic(nic) => nic)
    }

    pub(crate) async fn dump_memory(&self, vm: &Name, file: BorrowedFd<'_>) -> Result<()> {
        let asked = self.send_request(
            Request::DumpMemory { vm: vm.clone() },
            Some(file),
            timeouts::HOLDER_SAVE,
        );
        expect_reply!(asked.await.map_err(|e| name_vm(vm, e))?.0, Reply::Done => ())
    }

    pub(crate) async fn take_flush_sizes_kib(&self, vm: Name) -> Result<Vec<u64>> {
        let reply = self.request(Request::FlushSizes { vm }, timeouts::HOLDER_REPLY).await?.0;
        expect_reply!(reply, Reply::FlushSizes(sizes) => sizes)
    }

    pub(crate) async fn traffic(&self) -> Result<Vec<NicTraffic>> {
        let reply = self.request(Request::Traffic, timeouts::HOLDER_REPLY).await?.0;
        expect_reply!(reply, Reply::Traffic(nics) => nics)
    }

    async fn request_done(&self, request: Request, wait: Duration) -> Result<()> {
        let reply = self.request(request, wait).await?.0;
        expect_reply!(reply, Reply::Done => ())
    }

    async fn request(&self, request: Request, wait: Duration) -> Result<(Reply, Option<OwnedFd>)> {
        let (reply, mut frames) = self.send_request(request, None, wait).await?;
        Ok((reply, frames.take_fd()))
    }

    /// Begins something that lasts as long as the connection, but no longer than this process: a process that it forks
    /// has the connection, too, until it executes a program.
    async fn send_lasting_request(
        &self,
        request: Request,
        fd: Option<BorrowedFd<'_>>,
    ) -> Result<(Reply, Frames)> {
        let (reply, mut frames) = self.send_request(request, fd, timeouts::HOLDER_REPLY).await?;
        let told = match system::process::own_end() {
            Ok(Some(end)) => frames.send(&(), Some(end.as_fd())).await,
            Ok(None) => Ok(()),
            Err(e) => Err(e),
        };
        if let Err(e) = told {
            log::debug!("the holder does not see the end of this process itself: {e}");
        }
        Ok((reply, frames))
    }

    /// Sends a request, and waits for the first reply.
    async fn send_request(
        &self,
        request: Request,
        fd: Option<BorrowedFd<'_>>,
        wait: Duration,
    ) -> Result<(Reply, Frames)> {
        let envelope = Envelope::new(request);
        let asked = async {
            let mut frames = self.dial().await?;
            match exchange(&mut frames, &envelope, fd, &self.socket).await.and_then(into_result) {
                Err(e) if e.kind() == ErrorKind::ProtocolMismatch => {
                    self.send_in_protocol_1(&envelope, fd).await?.ok_or(e)
                }
                reply => Ok((reply?, frames)),
            }
        };
        tokio::time::timeout(wait, asked).await.map_err(|_| self.no_reply_error())?
    }

    fn no_reply_error(&self) -> Error {
        let at = self.socket.display();
        Error::new(ErrorKind::HolderUnavailable, format!("no reply from the holder at {at}"))
            .hint("see holder.log next to the socket; if the holder hangs, kill it by its pid")
    }

    /// Does the same in protocol 1. Returns `None` if the holder does not speak that either.
    async fn send_in_protocol_1(
        &self,
        envelope: &Envelope,
        fd: Option<BorrowedFd<'_>>,
    ) -> Result<Option<(Reply, Frames)>> {
        let mut frames = self.dial().await?;
        let status: Value =
            exchange(&mut frames, &released::status_request(), None, &self.socket).await?;
        let Ok(reply @ Reply::Status(_)) =
            json::from_value(&released::upgrade_status_reply(status.clone()))
        else {
            return Ok(None);
        };
        if matches!(envelope.request, Request::Status) {
            return Ok(Some((reply, frames)));
        }
        let request = released::downgrade_request(envelope, &status)?;
        let mut frames = self.dial().await?;
        let reply = into_result(exchange(&mut frames, &request, fd, &self.socket).await?)?;
        Ok(Some((reply, frames)))
    }

    pub(crate) async fn dial(&self) -> Result<Frames> {
        let connected = async {
            if let Some(tunnel) = &self.tunnel {
                let (ours, theirs) = UnixStream::pair()?;
                tunnel(theirs.into_std()?);
                return Ok(ours);
            }
            let socket = SocketPath::of(&self.socket)?;
            UnixStream::connect(socket.path()).await
        };
        match connected.await {
            Ok(socket) => Ok(Frames::new(socket)),
            // Reset: the holder exited before it accepted this connection from its queue.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::NotFound
                        | io::ErrorKind::ConnectionRefused
                        | io::ErrorKind::ConnectionReset
                ) =>
            {
                Err(Error::new(ErrorKind::NotRunning, "no holder is running")
                    .hint("start the VM first"))
            }
            Err(e) => Err(Error::new(
                ErrorKind::HolderUnavailable,
                format!("cannot connect to {}", self.socket.display()),
            )
            .hint("check the owner and mode of the state directory; see holder.log next to the socket")
            .source(e)),
        }
    }
}

/// A fault that lasts until this is dropped, or longer if it is kept.
#[derive(Debug)]
pub(crate) struct FaultHold {
    pub id: u64,
    pub seed: Option<u64>,
    _connection: Frames,
}

/// Keeps a holder alive: the holder exits when the last hold is dropped, unless a member is detached.
#[derive(Debug)]
pub(crate) struct Hold {
    frames: Frames,
}

impl Hold {
    /// Opens the holder that this process just started, on the connection that the holder inherited.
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

    /// Another descriptor of the connection. Shutting it down releases the hold, even while other descriptors are open.
    pub(crate) fn socket(&self) -> Result<OwnedFd> {
        self.frames.socket().map_err(|e| {
            Error::new(ErrorKind::Internal, "cannot duplicate the connection to the holder")
                .source(e)
        })
    }

    /// Moves the connection to the current runtime.
    pub(crate) fn moved(self) -> Result<Self> {
        let text = "cannot move the connection to the holder to another runtime";
        let moved = self.frames.moved().map(|frames| Self { frames });
        moved.map_err(|e| Error::new(ErrorKind::Internal, text).source(e))
    }

    /// The next end of a member; an error if the holder died. Safe to cancel.
    pub(crate) async fn next(&mut self) -> Result<MemberEnded> {
        match self.frames.receive::<Value>().await {
            // The way to a holder on another host tells why it has broken.
            Ok(Some(said)) => MemberEnded::deserialize(&said).map_err(|e| {
                WireError::deserialize(&said["error"])
                    .map_or_else(|_| holder_died(Some(e.into())), Error::from)
            }),
            Ok(None) => Err(holder_died(None)),
            Err(e) => Err(holder_died(Some(e))),
        }
    }
}

/// Names the VM: if no holder runs, the VM does not run either, which says more.
fn name_vm(vm: &Name, error: Error) -> Error {
    match error.kind() {
        ErrorKind::NotRunning if error.vm_name().is_none() => Error::not_running(vm.as_str()),
        _ => error,
    }
}

/// A caller that boots or detaches keeps a holder alive, so a missing holder has died.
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

/// The reply, unless it is an error.
fn into_result(reply: Reply) -> Result<Reply> {
    match reply {
        Reply::Error(wire) => Err(wire.into()),
        reply => Ok(reply),
    }
}

async fn exchange<T: DeserializeOwned>(
    frames: &mut Frames,
    request: &impl Serialize,
    fd: Option<BorrowedFd<'_>>,
    at: &Path,
) -> Result<T> {
    // A holder that refuses early closes its end during this write; its reply says why.
    let sent = frames.send(request, fd).await;
    match frames.receive().await {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => Err(holder_died(sent.err())),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => Err(Error::new(
            ErrorKind::ProtocolMismatch,
            format!("cannot understand the holder at {}", at.display()),
        )
        .hint("the holder was started by another release: stop its VMs with that release's `fleetbox down`, then \
            start them again")
        .source(e)),
        Err(e) => Err(holder_died(Some(e))),
    }
}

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
