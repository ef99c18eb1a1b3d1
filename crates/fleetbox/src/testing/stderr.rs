//! Prints messages that must be visible while a test runs.
//!
//! libtest captures `eprintln!`, but not direct writes to standard error. nextest captures those too, so under nextest
//! a message is also written to `/dev/tty`. All text is sanitized, since it may come from a guest.

use std::fs::File;
use std::io::{IsTerminal, Write};

use rustix::fs::{Mode, OFlags};

use crate::base::env;
use crate::base::untrusted::console::harmless;
use crate::ssh::{End, TranscriptEntry};

/// Erases everything after the cursor (ECMA-48).
const ERASE: &str = "\x1b[J";

/// The terminal of this process, even if its output goes elsewhere.
pub(super) fn terminal() -> Option<File> {
    rustix::fs::open("/dev/tty", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
        .ok()
        .map(File::from)
}

/// Whether standard error is a terminal on which a status line can be redrawn.
pub(super) fn can_redraw() -> bool {
    std::io::stderr().is_terminal() && env::os(env::TERM).is_some_and(|term| term != "dumb")
}

/// Ignores errors: if the reader is gone, there is nowhere to report them.
fn write(mut to: impl Write, text: &str) {
    drop(to.write_all(text.as_bytes()));
}

/// Prints a message immediately, bypassing the harness's capture.
pub(super) fn say(text: &str) {
    // nextest buffers all output until the test ends.
    print_lines(text, env::os(env::NEXTEST).is_some());
}

/// Prints a message that the user must see, on the terminal too if standard error is redirected.
pub(super) fn alert(text: &str) {
    print_lines(text, true);
}

fn print_lines(text: &str, copy_to_terminal: bool) {
    let text = harmless(text.as_bytes()) + "\n";
    // Erase any status line below the cursor, which the text would otherwise overwrite only in part.
    write(std::io::stderr(), &format!("{}{text}", if can_redraw() { ERASE } else { "" }));
    // If standard error is the terminal, a copy would show the message twice.
    if copy_to_terminal
        && !std::io::stderr().is_terminal()
        && let Some(terminal) = terminal()
    {
        // Clear the current line first, since it may contain a progress bar.
        write(terminal, &format!("\r\x1b[K{text}"));
    }
}

/// Draws the status line below the cursor, and leaves the cursor where the harness will write next. An empty string
/// erases the line.
pub(super) fn draw(line: &str) {
    // `ESC D` and `ESC M` move down and back up, so that any scrolling happens before `ESC 7` saves the cursor. `?7l`
    // and `?7h` turn wrapping off and on around the text, and `ESC 8` restores the cursor.
    let below = format!("\x1bD\x1bM\x1b7\r\n\x1b[?7l{}\x1b[?7h\x1b8", harmless(line.as_bytes()));
    write(std::io::stderr(), &format!("{ERASE}{}", if line.is_empty() { "" } else { &below }));
}

/// Prints the start or end of a guest command, for `FLEETBOX_TRACE`.
pub(super) fn trace(test: &str, TranscriptEntry { vm, label, took, end, .. }: &TranscriptEntry) {
    let end = match end {
        // The command has only just started.
        End::None => return say(&format!("{test}: {vm}$ {label}")),
        End::Done => "done".to_owned(),
        End::Status(status) => status.to_string(),
        End::Error(error) => error.lines().next().unwrap_or_default().to_owned(),
    };
    say(&format!(
        "{test}: {vm}: {end} after {:.2} s: {label}",
        took.unwrap_or_default().as_secs_f64()
    ));
}
