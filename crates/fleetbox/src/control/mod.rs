//! Owns the conversation between a caller and a holder: newline-delimited JSON over a unix socket, with one request on
//! each connection. It must not know how either side does its work.

pub(crate) mod client;
pub(crate) mod frame;
pub(crate) mod message;
mod released;

/// The version of the protocol between a caller and a holder. A peer with a newer version is rejected with a hint
/// that explains the fix. VMs run by an older holder can still be listed, connected to and stopped.
pub const PROTOCOL: u32 = 2;
