//! Makes a guest's console output, or any other untrusted text, safe to print and easy to search.
//!
//! A guest could otherwise send escape sequences that control the user's terminal. [`harmless`] makes such sequences
//! visible, [`uncoloured`] removes them, and [`LineCutter`] splits a stream into lines. Nothing here reads the console
//! file (`store/logs.rs` does) or interprets its messages (`engine/diagnose/` does).

use std::borrow::Cow;

/// The text with which a kernel announces a panic. It is printed again after the stack trace.
pub(crate) const KERNEL_PANIC: &str = "Kernel panic - not syncing";
/// The line that the holder, the process that runs the VM, adds to the console log after a reset that nobody requested.
pub(crate) const UNEXPECTED_RESET: &str = "fleetbox: the guest has reset without announcing a reboot, as after a triple fault or a watchdog timeout";
const ESCAPE: char = '\u{1b}';
const BELL: char = '\u{7}';

/// Escapes untrusted text so that it is safe to print to a terminal.
///
/// All control characters except newline and tab are made visible, in the style of `cat -v`. For example, `ESC` becomes
/// `^[`.
#[must_use]
pub fn harmless(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    // A serial console ends its lines with CR LF, which would otherwise put `^M` on every line.
    for c in String::from_utf8_lossy(bytes).replace("\r\n", "\n").chars() {
        match c {
            '\n' | '\t' => text.push(c),
            // Use caret notation, in which code 0 is `^@`, code 1 is `^A`, and so on. This includes a carriage return
            // without a newline, which could overwrite the text before it.
            '\0'..='\u{1f}' => {
                text.push('^');
                text.push(char::from(b'@' + c as u8));
            }
            '\u{7f}' => text.push_str("^?"),
            // The first range contains the C1 controls, each of which acts as an escape sequence. The other characters
            // change the direction of the text.
            '\u{80}'..='\u{9f}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => text.extend(c.escape_unicode()),
            c => text.push(c),
        }
    }
    text
}

/// Panics if printing the text could control a terminal.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn assert_harmless(text: &str) {
    assert_eq!(harmless(text.as_bytes()), text);
}

/// Removes colours and all other escape sequences (ECMA-48) from a line, so that its text can be searched and read.
/// Colours alone would not be enough: systemd also moves the cursor while it waits for a unit, and resets the terminal.
pub(crate) fn uncoloured(line: &str) -> Cow<'_, str> {
    let Some((before_first, rest)) = line.split_once(ESCAPE) else { return Cow::Borrowed(line) };
    let mut plain = before_first.to_owned();
    for piece in rest.split(ESCAPE) {
        plain.push_str(skip_sequence(piece));
    }
    Cow::Owned(plain)
}

/// Takes the text between one `ESC` and the next, and returns the part that follows the escape sequence.
fn skip_sequence(text: &str) -> &str {
    // `ESC ]` starts an operating system command, such as a window title. It ends with BEL, or at the next `ESC`.
    if let Some(command) = text.strip_prefix(']') {
        return command.split_once(BELL).map_or("", |(_, rest)| rest);
    }

    // Every other sequence ends with one final character. Before that, a control sequence (`ESC [`) has parameter and
    // intermediate characters, and the rest have only intermediate characters.
    let from_final_char = match text.strip_prefix('[') {
        Some(control) => control.trim_start_matches(|c| matches!(c, ' '..='?')),
        None => text.trim_start_matches(|c| matches!(c, ' '..='/')),
    };
    let mut chars = from_final_char.chars();
    chars.next();
    chars.as_str()
}

/// The length at which a line is truncated. No message that fleetbox looks for is longer.
const LINE_BYTES_MAX: usize = 8192;

/// Splits console output, which arrives in arbitrary pieces, into lines without escape sequences. Only the beginning of
/// a very long line is kept, so that a hostile guest cannot fill the host's memory.
#[derive(Debug, Default)]
pub(crate) struct LineCutter {
    partial_line: Vec<u8>,
}

impl LineCutter {
    /// Consumes more output, and calls `on_line` with each line that it completes.
    pub(crate) fn take(&mut self, bytes: &[u8], mut on_line: impl FnMut(&str)) {
        for piece in bytes.split_inclusive(|b| *b == b'\n') {
            let room = LINE_BYTES_MAX.saturating_sub(self.partial_line.len());
            self.partial_line.extend_from_slice(&piece[..piece.len().min(room)]);
            if piece.ends_with(b"\n") {
                // The buffer now contains a whole line, which `unfinished` cleans up like any other.
                on_line(&self.unfinished());
                self.partial_line.clear();
            }
        }
    }

    /// The last line, which has no newline yet. It may be a prompt.
    pub(crate) fn unfinished(&self) -> String {
        let line = String::from_utf8_lossy(&self.partial_line);
        uncoloured(line.trim_end_matches(['\r', '\n'])).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_a_guest_sends_can_act_on_a_terminal() {
        let hostile = b"\x1b]0;title\x07\x1b[2J\x08\x7f\rover\r\nline\ttab \xff \xc2\x9b31m";
        let text = harmless(hostile);
        assert_eq!(text, "^[]0;title^G^[[2J^H^?^Mover\nline\ttab \u{fffd} \\u{9b}31m");
        assert!(text.chars().all(|c| c == '\n' || c == '\t' || !c.is_control()));
    }

    #[test]
    fn colours_go_and_words_stay() {
        let line = "[\u{1b}[0;1;31mFAILED\u{1b}[0m] Failed to start \u{1b}[0;1;39mssh.service\u{1b}[0m - x.";
        assert_eq!(uncoloured(line), "[FAILED] Failed to start ssh.service - x.");
        assert_eq!(uncoloured("plain"), "plain");
        assert_eq!(uncoloured("cut \u{1b}[0;"), "cut ");
        assert_eq!(uncoloured("\u{1b}[3\u{e4}x"), "x");
    }

    #[test]
    fn the_other_sequences_of_systemd_go_too() {
        assert_eq!(uncoloured("\x1bM\r\x1b[K[  OK  ] Started"), "\r[  OK  ] Started");
        assert_eq!(uncoloured("\x1b[!p\x1b]104\x07\x1b[?7h\x1b(B\x1b]8;;\x1b\\login"), "login");
    }

    #[test]
    fn lines_come_in_pieces_and_an_endless_one_is_not_kept() {
        let mut cutter = LineCutter::default();
        let mut lines = Vec::new();
        cutter.take(b"Deb", |_| panic!("no line has ended"));
        cutter.take(b"ian\r\n\n\x1b[1mweb\x1b[0m log", |line| lines.push(line.to_owned()));
        assert_eq!((lines.join("|"), cutter.unfinished()), ("Debian|".into(), "web log".into()));
        cutter.take(&vec![b'x'; 1 << 20], |_| panic!("no line has ended"));
        assert_eq!(cutter.partial_line.len(), LINE_BYTES_MAX);
    }
}
