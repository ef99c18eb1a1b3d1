//! Formats a guest's output for error messages and labels.
//!
//! The output is untrusted, so it is shortened, and its control characters are escaped before it can reach a terminal.

use crate::base::error::{Error, ErrorKind};
use crate::base::outcome::output::Output;
use crate::base::untrusted::credentials::without_credentials;

/// How many lines of stderr are shown with a failure.
const TAIL_LINES: usize = 12;
/// How many bytes of stderr are shown with a failure.
const TAIL_BYTES: usize = 2048;

/// Builds the error for a command that failed. `label` is the command, as formatted by [`label`].
pub(super) fn failure(label: &str, output: Output) -> Error {
    let stderr_tail = tail(&output.stderr);
    let message = format!("`{label}` ended with {}", output.status);
    let mut error = Error::new(ErrorKind::CommandFailed, message);
    // The last line becomes the cause in the one-line message. The detail below it is only added if it shows more.
    if let Some(last_line) = stderr_tail.lines().rfind(|line| !line.trim().is_empty()) {
        error = error.because(last_line.trim());
    }
    if stderr_tail.lines().count() > 1 {
        error = error.detail(&*stderr_tail);
    }
    error.with_output(output)
}

/// Returns the last lines of a guest's output, safe to print.
pub(super) fn tail(bytes: &[u8]) -> String {
    let last_bytes = &bytes[bytes.len().saturating_sub(TAIL_BYTES)..];
    let text = escape_controls(last_bytes);
    let lines: Vec<&str> = text.trim_end().lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

/// Returns text that is safe to print to a terminal: control characters are escaped, except newlines and tabs.
pub(super) fn escape_controls(bytes: &[u8]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for c in String::from_utf8_lossy(bytes).replace("\r\n", "\n").chars() {
        // With bidirectional controls a guest could reorder the text that a person reads.
        let is_bidi_control = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (c.is_control() || is_bidi_control) && c != '\n' && c != '\t' {
            escaped.extend(c.escape_unicode());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Returns one line that is safe to print, without credentials. It is cut after `chars_max` characters.
pub(super) fn label(bytes: &[u8], chars_max: usize) -> String {
    let text = escape_controls(bytes).replace(['\n', '\t'], " ");
    let text = without_credentials(&text);
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::outcome::output::ExitStatus;

    fn failed(stderr: &[u8]) -> Error {
        let status = ExitStatus::from_code(3);
        failure("x", Output { status, stdout: Vec::new(), stderr: stderr.to_vec() })
    }

    #[test]
    fn a_failure_names_command_status_and_the_last_line() {
        let error = failed(b"one\ntwo\n");
        assert_eq!(error.to_string(), "`x` ended with exit code 3");
        assert_eq!(error.causes(), ["two"]);
        assert_eq!(error.detail_text(), Some("one\ntwo"));
        assert_eq!(error.output().unwrap().stderr, b"one\ntwo\n");
        assert_eq!(failed(b"").report(), "`x` ended with exit code 3");
    }

    #[test]
    fn a_guest_cannot_reach_the_terminal() {
        let error = failed(b"\x1b]0;title\x07\x1b[31mred\xff\n");
        assert!(!error.report().chars().any(|c| c.is_control() && c != '\n'));
        assert!(!escape_controls("\u{202e}x\u{9b}".as_bytes()).contains(['\u{202e}', '\u{9b}']));
        assert_eq!(ExitStatus::from_signal("KILL\x1b[0m\n").signal(), Some("KILL0m"));
    }

    #[test]
    fn a_long_tail_is_cut_from_the_front() {
        let many: Vec<u8> = (0..1000).flat_map(|n| format!("line {n}\n").into_bytes()).collect();
        let shown = tail(&many);
        assert_eq!(shown.lines().count(), TAIL_LINES);
        assert!(shown.ends_with("line 999"));
    }

    #[test]
    fn an_absurd_code_is_no_success() {
        assert!(!ExitStatus::from_code(u32::MAX).success());
        assert!(!ExitStatus::from_code(256).success());
        assert!(ExitStatus::from_code(0).success());
    }
}
