//! Owns making the text of a guest's console harmless. It must not read the console, nor interpret the text: `logs`
//! and `diagnose` do.

use std::borrow::Cow;

/// The text with which a kernel announces its panic, and repeats it after the trace.
pub(crate) const KERNEL_PANIC: &str = "Kernel panic - not syncing";
/// The line that the holder adds to the console after a reset that nobody has asked for.
pub(crate) const UNEXPECTED_RESET: &str = "fleetbox: the guest has reset without announcing a reboot, as after a triple fault or a watchdog timeout";
const ESCAPE: char = '\u{1b}';

/// Escapes untrusted text so that it is safe to print to a terminal.
///
/// All control characters except newline and tab are made visible, in the style of `cat -v`. For example, `ESC` becomes
/// `^[`.
#[must_use]
pub fn harmless(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for c in String::from_utf8_lossy(bytes).replace("\r\n", "\n").chars() {
        match c {
            '\n' | '\t' => text.push(c),
            // A carriage return without a newline could overwrite the text before it.
            '\0'..='\u{1f}' => {
                text.push('^');
                text.push(char::from(c as u8 + 0x40));
            }
            '\u{7f}' => text.push_str("^?"),
            // C1 controls are escape sequences in one character; the others change the direction of text.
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

/// Removes the colours and the other escape sequences of a line (ECMA-48), so that its text can be searched and read.
/// systemd also moves the cursor while it waits for a unit, and resets the terminal.
pub(crate) fn uncoloured(line: &str) -> Cow<'_, str> {
    let Some((text, rest)) = line.split_once(ESCAPE) else { return Cow::Borrowed(line) };
    Cow::Owned(std::iter::once(text).chain(rest.split(ESCAPE).map(skip_sequence)).collect())
}

/// The text that follows a sequence, which is given without its `ESC`.
fn skip_sequence(text: &str) -> &str {
    let rest = if let Some(command) = text.strip_prefix(']') {
        // An operating system command ends with BEL, or with the next sequence.
        return command.split_once('\u{7}').map_or("", |(_, rest)| rest);
    } else if let Some(control) = text.strip_prefix('[') {
        control.trim_start_matches(|c| matches!(c, ' '..='?'))
    } else {
        text.trim_start_matches(|c| matches!(c, ' '..='/'))
    };
    rest.strip_prefix(|_| true).unwrap_or_default()
}

/// The most bytes of a line that are kept. No message that counts is longer.
const LINE_BYTES_MAX: usize = 8192;

/// Cuts a console that is read in pieces into lines without colours. It keeps the beginning of an endless line only, so
/// that a hostile guest cannot fill the host's memory.
#[derive(Debug, Default)]
pub(crate) struct LineCutter {
    partial_line: Vec<u8>,
}

impl LineCutter {
    /// Calls `look` with each line that the bytes complete.
    pub(crate) fn take(&mut self, bytes: &[u8], mut look: impl FnMut(&str)) {
        for piece in bytes.split_inclusive(|b| *b == b'\n') {
            let room = LINE_BYTES_MAX.saturating_sub(self.partial_line.len());
            self.partial_line.extend_from_slice(&piece[..piece.len().min(room)]);
            if piece.ends_with(b"\n") {
                look(&self.unfinished());
                self.partial_line.clear();
            }
        }
    }

    /// The last line, which has no end yet: it may be a prompt.
    pub(crate) fn unfinished(&self) -> String {
        uncoloured(String::from_utf8_lossy(&self.partial_line).trim_end_matches(['\r', '\n']))
            .into_owned()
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
        let (mut cutter, mut lines) = (LineCutter::default(), Vec::new());
        cutter.take(b"Deb", |_| panic!("no line has ended"));
        cutter.take(b"ian\r\n\n\x1b[1mweb\x1b[0m log", |line| lines.push(line.to_owned()));
        assert_eq!((lines.join("|"), cutter.unfinished()), ("Debian|".into(), "web log".into()));
        cutter.take(&vec![b'x'; 1 << 20], |_| panic!("no line has ended"));
        assert_eq!(cutter.partial_line.len(), LINE_BYTES_MAX);
    }
}
