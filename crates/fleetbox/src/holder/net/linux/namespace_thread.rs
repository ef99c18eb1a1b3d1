//! A thread that lives in a network namespace of its own, and runs jobs there for the other threads of this process. On
//! Linux, each thread has its own network namespace, and a socket or tap stays in the one where it was created. So the
//! other threads can use what this one creates, while they remain on the host's network.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use netlink_socket2::NetlinkSocket;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

use crate::base::timeouts;
use crate::sys::linux::namespace;

/// How long a connection to a guest may be idle before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 4;
/// How long a guest may leave probes and data unanswered before the connection is considered lost.
const USER_TIMEOUT_MS: u32 = 30_000;

type Job = Box<dyn FnOnce(&mut NetlinkSocket) + Send>;

/// A handle to the thread, which exits when the last clone is dropped.
#[derive(Debug, Clone)]
pub(super) struct NamespaceThread {
    jobs: mpsc::Sender<Job>,
}

impl NamespaceThread {
    /// Creates the namespace, and blocks until `set_up` has run in it. The new thread has the caller's privileges.
    pub(super) fn start<T: Send + 'static>(
        set_up: impl FnOnce(&mut NetlinkSocket) -> T + Send + 'static,
    ) -> io::Result<(Self, T)> {
        let (jobs, inbox) = mpsc::channel::<Job>();
        let (ready, setup_result) = mpsc::channel();
        thread::Builder::new().name("network".into()).spawn(move || {
            let mut netlink = NetlinkSocket::new();
            let result = namespace::enter_network().map(|()| set_up(&mut netlink));
            // After a failure nobody gets a handle, so no job arrives.
            drop(ready.send(result));
            while let Ok(job) = inbox.recv() {
                job(&mut netlink);
            }
        })?;
        let value = setup_result.recv().map_err(|_| thread_gone())??;
        Ok((Self { jobs }, value))
    }

    /// Runs `job` inside the namespace. Jobs run one at a time, in order.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut NetlinkSocket) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        self.jobs
            .send(Box::new(move |netlink| drop(sender.send(job(netlink)))))
            .map_err(|_| thread_gone())?;
        receiver.await.map_err(|_| thread_gone())?
    }

    /// Opens a TCP connection to a guest from inside the namespace.
    pub(super) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = self
            .run(move |_| {
                let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
                let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
                let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
                // The socket may be passed to another process, where it keeps the namespace alive after the guest has
                // died. Keepalive probes let that process notice.
                sockopt::set_socket_keepalive(&socket, true)?;
                sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
                sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
                sockopt::set_tcp_keepcnt(&socket, KEEPALIVE_PROBES)?;
                sockopt::set_tcp_user_timeout(&socket, USER_TIMEOUT_MS)?;
                Ok(socket)
            })
            .await?;
        // Only creating the socket needs the namespace. Waiting for the guest here keeps the network thread free.
        let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
        tokio::time::timeout(timeouts::GUEST_CONNECT, socket.connect(to))
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}

fn thread_gone() -> io::Error {
    io::Error::other("the network thread has exited")
}
