//! The small public types that configure a command or a running child: its streams, its terminal, and signals.

use serde::{Deserialize, Serialize};

use crate::base::words::words;

/// How one of a command's standard streams is connected. `Stdio::Null` is `/dev/null` in the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Stdio {
    /// An empty input, or output that is discarded.
    Null,
    /// A pipe to this process.
    Piped,
}

words! {
    /// A signal to send to a command in the guest.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[non_exhaustive]
    pub enum Signal {
        /// The terminal was closed. Many daemons reload their configuration.
        Hup = "HUP",
        /// An interrupt, as sent by Ctrl-C.
        Int = "INT",
        /// An interrupt that dumps core, as sent by Ctrl-\.
        Quit = "QUIT",
        /// Asks the process to exit.
        Term = "TERM",
        /// Kills the process immediately. This signal cannot be caught.
        Kill = "KILL",
        /// User-defined signal 1.
        Usr1 = "USR1",
        /// User-defined signal 2.
        Usr2 = "USR2",
        /// Suspends the process until it receives `CONT`.
        Stop = "STOP",
        /// Resumes a suspended process.
        Cont = "CONT",
    }

    /// Returns the signal name without the `SIG` prefix.
    ///
    /// ```
    /// assert_eq!(fleetbox::Signal::Term.as_str(), "TERM");
    /// ```
    pub fn as_str;
}

/// The pseudo-terminal settings for [`Command::tty`](crate::Command::tty).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terminal {
    /// The terminal type (`$TERM`), such as `xterm-256color`.
    pub term: String,
    /// Width in characters.
    pub columns: u32,
    /// Height in lines.
    pub rows: u32,
}
