//! Creates abstract Unix sockets (unix(7)) in the cluster's network namespace, which this process (the holder) uses to
//! talk to cloud-hypervisor. Their names only exist in that namespace, so nothing outside can connect, and they leave
//! no file behind.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::UnixStream;

use super::KernelNetwork;

/// How many connections may wait to be accepted.
const BACKLOG: i32 = 16;

impl KernelNetwork {
    /// Creates a listening socket for a child process to inherit.
    pub(crate) async fn listen_local(&self, name: &str) -> io::Result<OwnedFd> {
        let address = SocketAddrUnix::new_abstract_name(name.as_bytes())?;
        self.run(move |_| {
            let listener = socket(SocketFlags::empty())?;
            rustix::net::bind(&listener, &address)?;
            rustix::net::listen(&listener, BACKLOG)?;
            Ok(listener)
        })
        .await
    }

    /// Connects to the listener called `name`. The connection is refused immediately if the listener is closed.
    pub(crate) async fn connect_local(&self, name: &str) -> io::Result<UnixStream> {
        let address = SocketAddrUnix::new_abstract_name(name.as_bytes())?;
        let connected = self.run(move |_| {
            // The connection is made on the thread that lives in the namespace, which a full backlog must not block.
            let stream = socket(SocketFlags::NONBLOCK)?;
            rustix::net::connect(&stream, &address)?;
            Ok(stream)
        });
        UnixStream::from_std(connected.await?.into())
    }
}

fn socket(flags: SocketFlags) -> io::Result<OwnedFd> {
    let flags = flags | SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listener_is_found_by_name_in_its_own_network_only() {
        let Ok((network, _listeners)) = KernelNetwork::start() else {
            return crate::base::skip::skipped("only root makes a network namespace here");
        };
        let listener = network.listen_local("vmm-1").await.unwrap();
        network.connect_local("vmm-1").await.unwrap();
        let here = socket(SocketFlags::empty()).unwrap();
        let address = SocketAddrUnix::new_abstract_name(b"vmm-1").unwrap();
        let refused = rustix::net::connect(&here, &address).unwrap_err();
        assert_eq!(io::Error::from(refused).kind(), io::ErrorKind::ConnectionRefused);
        drop(listener);
        let gone = network.connect_local("vmm-1").await.unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::ConnectionRefused);
    }
}
