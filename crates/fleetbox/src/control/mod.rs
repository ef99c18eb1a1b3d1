//! Owns the conversation between a caller and a holder: newline-delimited JSON over a unix socket, with one request on
//! each connection. It must not know how either side does its work.

pub(crate) mod client;
pub(crate) mod frame;
pub(crate) mod message;
mod released;

/// The version of the protocol between a caller and a holder. A peer with a newer version is refused, with a hint that
/// names the fix. The machines of an older holder can be listed, reached and stopped.
pub const PROTOCOL: u32 = 2;
