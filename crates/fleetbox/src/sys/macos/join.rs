//! The macOS stand-in for `sys/linux/join.rs`, which runs a host program in a cluster's network namespace. macOS has no
//! network namespaces, so this always fails.

use std::io;
use std::process::Command;

pub(crate) fn join_network(_: &mut Command, _holder_pid: u32, _hosts: Vec<u8>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
