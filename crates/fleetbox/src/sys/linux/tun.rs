//! Creates taps: virtual Ethernet interfaces whose frames a process reads and writes through a file descriptor.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

pub(crate) const PATH: &str = "/dev/net/tun";

/// Creates a tap in the calling thread's network namespace. The tap is not persistent: it disappears when the last copy
/// of the descriptor is closed, so nothing is left when its processes die.
pub(crate) fn tap(name: &str) -> io::Result<OwnedFd> {
    // This puts a virtio-net header before each frame, which lets the guest send large segments without checksums. QEMU
    // and cloud-hypervisor both need it.
    create_tap(name, libc::IFF_VNET_HDR)
}

/// Like [`tap`], but frames look as they would on a wire. They have no virtio-net header, and the kernel splits large
/// segments and fills in checksums before they are read.
pub(crate) fn plain_tap(name: &str) -> io::Result<OwnedFd> {
    create_tap(name, 0)
}

/// Turns on checksum and TCP segmentation offload for a [`tap`]. Its reader then receives segments as large as the
/// guests sent them, without checksums.
pub(crate) fn enable_segment_offload(tap: &OwnedFd) -> io::Result<()> {
    let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
    // SAFETY: the fd is open, and the argument is a plain number.
    if unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Opens the tun device without creating a tap, which shows whether taps can be created.
pub(crate) fn open() -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(PATH)
}

/// Whether this process may make taps.
pub(crate) fn is_usable() -> bool {
    open().is_ok()
}

fn create_tap(name: &str, flags: libc::c_int) -> io::Result<OwnedFd> {
    let name = CString::new(name)?;
    let file = open()?;
    // SAFETY: all-zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.as_bytes_with_nul().len() > request.ifr_name.len() {
        return Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG));
    }
    for (slot, byte) in request.ifr_name.iter_mut().zip(name.as_bytes()) {
        *slot = libc::c_char::from_ne_bytes([*byte]);
    }
    // `IFF_NO_PI` omits the packet information that would otherwise precede each frame.
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | flags) as libc::c_short;
    // SAFETY: the fd is open and the request lives through the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(file.into())
}
