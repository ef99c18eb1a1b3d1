//! A simulated guest for tests: a smoltcp stack attached to a switch port.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant as StackInstant;
use smoltcp::wire::{EthernetAddress, IpCidr};

use super::{guest_ip, member};
use crate::model::address::{self, GATEWAY, GATEWAY6};

/// A guest's end of a port.
pub(super) struct FrameDevice(pub OwnedFd);
pub(super) struct Frame(Vec<u8>);
pub(super) struct GuestTxToken<'a>(&'a OwnedFd);

impl Device for FrameDevice {
    type RxToken<'a> = Frame;
    type TxToken<'a> = GuestTxToken<'a>;

    fn receive(&mut self, _: StackInstant) -> Option<(Frame, GuestTxToken<'_>)> {
        let mut frame = vec![0; 2048];
        let length = rustix::io::read(&self.0, &mut frame).ok()?;
        frame.truncate(length);
        Some((Frame(frame), GuestTxToken(&self.0)))
    }

    fn transmit(&mut self, _: StackInstant) -> Option<GuestTxToken<'_>> {
        Some(GuestTxToken(&self.0))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = 1514;
        capabilities
    }
}

impl RxToken for Frame {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl TxToken for GuestTxToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let filled = f(&mut frame);
        // A full port loses the frame, and TCP sends it again.
        let _ = rustix::io::write(self.0.as_fd(), &frame);
        filled
    }
}

/// A guest with a TCP stack.
pub(super) struct Guest {
    stack: Interface,
    pub frames: FrameDevice,
    pub sockets: SocketSet<'static>,
    began: Instant,
    next_port: u16,
}

impl Guest {
    pub(super) fn new(number: u32, mut frames: FrameDevice) -> Self {
        let config = Config::new(EthernetAddress(member(number).mac).into());
        let mut stack = Interface::new(config, &mut frames, StackInstant::ZERO);
        stack.update_ip_addrs(|all| {
            all.push(IpCidr::new(guest_ip(number).into(), 24)).unwrap();
            all.push(IpCidr::new(address::in_ipv6(guest_ip(number)).into(), 64)).unwrap();
        });
        stack.routes_mut().add_default_ipv4_route(GATEWAY).unwrap();
        stack.routes_mut().add_default_ipv6_route(GATEWAY6).unwrap();
        let sockets = SocketSet::new(Vec::new());
        Self { stack, frames, sockets, began: Instant::now(), next_port: 40_000 }
    }

    pub(super) fn socket(&mut self) -> SocketHandle {
        let buffer = || SocketBuffer::new(vec![0; 65_536]);
        self.sockets.add(Socket::new(buffer(), buffer()))
    }

    pub(super) fn connect(&mut self, to: SocketAddr) -> SocketHandle {
        let handle = self.socket();
        self.next_port += 1;
        let socket = self.sockets.get_mut::<Socket<'_>>(handle);
        socket.connect(self.stack.context(), to, self.next_port).unwrap();
        handle
    }

    /// Polls the stack until `done` returns true. Returns false on timeout.
    pub(super) fn until(
        &mut self,
        handle: SocketHandle,
        within: Duration,
        mut done: impl FnMut(&mut Socket<'_>) -> bool,
    ) -> bool {
        let began = Instant::now();
        loop {
            let now = StackInstant::from_micros(self.began.elapsed().as_micros() as i64);
            self.stack.poll(now, &mut self.frames, &mut self.sockets);
            if done(self.sockets.get_mut(handle)) {
                return true;
            }
            if began.elapsed() > within {
                return false;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    pub(super) fn reaches(&mut self, to: SocketAddr, within: Duration) -> bool {
        let handle = self.connect(to);
        self.until(handle, within, |socket| socket.state() == State::Established)
    }
}
