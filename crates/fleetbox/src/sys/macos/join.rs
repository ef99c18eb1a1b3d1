//! macOS has no network namespaces for a host program to join.

use std::io;
use std::process::Command;

pub(crate) fn join_network(_: &mut Command, _holder_pid: u32, _hosts: Vec<u8>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
