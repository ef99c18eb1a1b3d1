//! The protocol between a caller and a holder, the background process that runs a cluster's VMs and network.
//!
//! Messages are lines of JSON on the holder's Unix socket, and each request opens a connection of its own. A request
//! takes this path:
//!
//! 1. A method of `client::Client` builds a `Request`, one of the types in `message`.
//! 2. `frame` writes it as one line, with a file descriptor if the request needs one, and reads the `Reply`. The holder
//!    uses `frame` for its side too, but its logic is in `holder/`.
//! 3. If the holder is too old to understand the request, `released` translates it into the protocol of that earlier
//!    release, and the client sends it again.
//!
//! Most connections close after the reply. Some stay open, because the request's effect, such as a fault, lasts as long
//! as the connection. The kernel closes a dead process's connections, so a killed caller leaves no such effect behind.
//!
//! A shared connection would need request IDs and a rule for matching descriptors to replies, and a cancelled request
//! would leave half an exchange on it.

pub(crate) mod client;
pub(crate) mod frame;
pub(crate) mod message;
mod released;

/// The version of the protocol between a caller and a holder. A peer with a newer version is rejected with a hint
/// that explains the fix. VMs run by an older holder can still be listed, connected to and stopped.
pub const PROTOCOL: u32 = 2;
