//! Hands the user's terminal to a program in a guest: it switches the terminal to raw mode, restores it afterwards,
//! and reads its type and size.

use std::io::{self, IsTerminal};

use fleetbox::Terminal;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};

/// Keeps the terminal in raw mode, in which every key goes to the guest. Dropping this restores the previous mode.
pub(crate) struct RawMode {
    before: Termios,
}

impl RawMode {
    pub(crate) fn enter() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self { before })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // `Flush` discards unread keys, which were typed for the guest and would otherwise go to the user's shell. This
        // fails if the terminal is gone; then there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.before);
    }
}

/// Whether both standard input and standard output are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Waits while this process is a background job of its terminal. Reading standard input then would get it stopped.
pub(crate) async fn until_foreground() {
    while tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp()) {
        tokio::time::sleep(crate::waits::FOREGROUND_POLL).await;
    }
}

/// The terminal's type and size, from which the guest makes its own terminal.
pub(crate) fn describe() -> Terminal {
    let (columns, rows) = size();
    let term = std::env::var("TERM").unwrap_or_else(|_| "xterm".to_owned());
    Terminal { term, columns, rows }
}

/// The terminal's columns and rows, or 80 by 24 if there is no terminal.
pub(crate) fn size() -> (u32, u32) {
    match tcgetwinsize(io::stdout()) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col.into(), size.ws_row.into()),
        _ => (80, 24),
    }
}
