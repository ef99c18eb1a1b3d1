//! Owns the user's terminal while a guest's program uses it: its raw mode, which is always restored, and its size.

use std::io::{self, IsTerminal};

use fleetbox::Terminal;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};

/// The terminal in raw mode; dropping this restores the previous mode.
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
        // This fails if the terminal is gone; then there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.before);
    }
}

/// Whether both standard input and standard output are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Returns once reading standard input would not stop this process, as it stops a background job at a terminal.
pub(crate) async fn until_foreground() {
    while tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp()) {
        tokio::time::sleep(crate::waits::FOREGROUND_POLL).await;
    }
}

/// The terminal's type and size, for the guest's terminal.
pub(crate) fn describe() -> Terminal {
    let (columns, rows) = size();
    let term = std::env::var("TERM").unwrap_or_else(|_| "xterm".to_owned());
    Terminal { term, columns, rows }
}

/// Columns and rows; 80 by 24 where there is no terminal.
pub(crate) fn size() -> (u32, u32) {
    match tcgetwinsize(io::stdout()) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col.into(), size.ws_row.into()),
        _ => (80, 24),
    }
}
