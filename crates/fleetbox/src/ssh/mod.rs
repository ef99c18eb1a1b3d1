//! Owns how a guest is used over SSH: keys, connections, commands and copies. It must not open a socket itself: the
//! owner of the guest's network passes in a function that does.
//!
//! ```text
//! Command ─┐             ┌─ shared connections: output is collected and always read
//! copy ────┤── Session ──┤
//! signals ─┘  (the pool) └─ lone connections: one stream each, whose reader may pause
//! ```
//!
//! The same commands and copies can go through the guest `agent` instead, and `lockout` asks it why SSH fails.

pub(crate) mod agent;
mod ping_counter;
pub(crate) mod attached;
mod open_channel;
pub(crate) mod channel;
mod child;
mod command;
mod connection;
pub(crate) mod copy;
mod direct;
mod signalling;
mod input;
pub(crate) mod kept;
pub(crate) mod keys;
pub(crate) mod lockout;
mod login_check;
mod output;
mod panic;
mod preamble;
pub(crate) mod quote;
mod request;
mod running;
mod session;
mod sink;
mod transcript;
#[cfg(all(test, feature = "unstable-fake"))]
mod tests;

pub use child::{Child, ChildOutput, ChildStdin};
pub use command::{Command, Signal, Stdio, Terminal};
pub(crate) use command::{settle, ssh};
pub(crate) use connection::SshTarget;
pub use copy::{CopyLimits, CopyReport, LeftOutLink};
pub(crate) use panic::{KernelPanic, PanicSource};
pub(crate) use quote::shell_word;
pub(crate) use session::{Session, WeakSession};
pub(crate) use transcript::{End, Transcript, TranscriptEntry, TranscriptPlace};
