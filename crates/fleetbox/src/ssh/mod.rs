//! Runs commands in a guest and copies files to and from it, over SSH or through the guest agent.
//!
//! Nothing here knows how to reach a guest's network. The engine passes in functions that open the sockets
//! ([`SshTarget`]).
//!
//! A command takes this path:
//!
//! 1. `command` checks the user's [`Command`] and turns it into a `request`, whose shell text is built with `quote`.
//!    `copy` builds its commands in the same way. `attached` adjusts the request for `fleetbox exec`.
//! 2. `running` starts a background task for the request. [`Child`] is the user's handle to that task, and `channel`
//!    builds a line protocol on top of it.
//! 3. The task chooses a transport: the guest `agent`, a *keeper*, which is another process that holds the SSH
//!    connection (`kept`), or this process's own connection (`direct`).
//! 4. `direct` gets a channel (`open_channel`) from the VM's `session`, a pool that opens a `connection` when it needs
//!    one and logs in with `keys`. A keeper first runs `login_check`.
//! 5. `input` sends standard input. Output goes to a `sink`, after `preamble` has removed what the login shell printed.
//!    `ping_counter` decides when the output is complete if a background process keeps the channel open.
//! 6. The result is recorded in the test's `transcript`, and `output` formats a failure.
//!
//! `signalling` terminates a command that is dropped or times out. While a command runs, `panic` watches for a kernel
//! panic and `lockout` for a guest that has blocked SSH, because neither closes the connection.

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
pub(crate) use transcript::{End, OpenTranscriptEntry, Transcript, TranscriptEntry};
