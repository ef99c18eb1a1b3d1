//! Owns what a test says while it runs, past the harness that captures its output. It must not decide when to speak.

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

/// Whether a line can be drawn again and again.
pub(super) fn can_redraw() -> bool {
    std::io::stderr().is_terminal() && env::os(env::TERM).is_some_and(|term| term != "dumb")
}

/// Writing fails if the reader is gone; then nobody could read an error either.
fn write(mut to: impl Write, text: &str) {
    drop(to.write_all(text.as_bytes()));
}

/// Prints lines at once.
pub(super) fn say(text: &str) {
    // nextest keeps all output until the test's end.
    print_lines(text, env::os(env::NEXTEST).is_some());
}

/// Prints lines that a person must see, wherever the output goes.
pub(super) fn alert(text: &str) {
    print_lines(text, true);
}

fn print_lines(text: &str, copy_to_terminal: bool) {
    let text = harmless(text.as_bytes()) + "\n";
    write(std::io::stderr(), &format!("{}{text}", if can_redraw() { ERASE } else { "" }));
    // A progress bar may be in the cursor's line.
    if copy_to_terminal
        && !std::io::stderr().is_terminal()
        && let Some(terminal) = terminal()
    {
        write(terminal, &format!("\r\x1b[K{text}"));
    }
}

/// Draws a line below the cursor, where the harness goes on writing. An empty text erases the line.
pub(super) fn draw(line: &str) {
    // This goes down and up to make room, saves the cursor, writes without wrapping, and returns.
    let below = format!("\x1bD\x1bM\x1b7\r\n\x1b[?7l{}\x1b[?7h\x1b8", harmless(line.as_bytes()));
    write(std::io::stderr(), &format!("{ERASE}{}", if line.is_empty() { "" } else { &below }));
}

/// Prints a command that begins or ends.
pub(super) fn trace(test: &str, TranscriptEntry { vm, label, took, end, .. }: &TranscriptEntry) {
    let end = match end {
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
