//! Owns an engine in another process: `serve` is its side and `link` the caller's.
//!
//! Both send a line of `greeting`, and then speak HTTP/2 over a stream that can `resume`. Each `stream` is one
//! operation, one connection to a holder (`relay`), one `login` or command, or one `blob`.

pub(super) mod blob;
mod by_ssh;
pub(super) mod greeting;
pub(super) mod link;
pub(super) mod login;
mod pod;
mod pool;
mod ports;
mod pump;
pub(super) mod relay;
mod resume;
mod route;
mod send;
mod serve;
pub(crate) mod stdio;
mod stream;
mod transport;

#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
