//! Owns the one ioctl that makes a tap. It must not know what the tap is for.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

pub(crate) const PATH: &str = "/dev/net/tun";

/// Makes a tap named `name` in the calling thread's network namespace. It lives as long as the fd
/// and its copies: it is not persistent, so nothing is left when the last process dies.
pub(crate) fn tap(name: &str) -> io::Result<OwnedFd> {
    // VNET_HDR lets the guest send large segments without checksums; both VMMs need it.
    create_tap(name, libc::IFF_VNET_HDR)
}

/// Like [`tap`], for a program that reads and writes frames as they would be on a wire: without offloads the kernel
/// splits large segments and fills in checksums before the frames are read.
pub(crate) fn plain_tap(name: &str) -> io::Result<OwnedFd> {
    create_tap(name, 0)
}

/// Lets a program that reads a tap with headers get segments as large as guests send them, without their checksums.
pub(crate) fn take_segments(tap: &OwnedFd) -> io::Result<()> {
    let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
    // SAFETY: the fd is open, and the argument is a plain number.
    if unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Opens the device without making a tap. This shows whether taps can be made.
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
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | flags) as libc::c_short;
    // SAFETY: the fd is open and the request lives through the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(file.into())
}
