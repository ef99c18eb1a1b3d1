//! Owns an engine in another process: `serve` is its side and `link` the caller's.
//!
//! Both send a line of `greeting`, and then speak HTTP/2 for its streams, flow control and pings. Each `stream` is one
//! operation, one connection to a holder (`relay`), or one `blob`.

pub(super) mod blob;
mod greeting;
pub(super) mod link;
mod pump;
pub(super) mod relay;
mod send;
pub(crate) mod serve;
mod stream;
mod transport;

#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
