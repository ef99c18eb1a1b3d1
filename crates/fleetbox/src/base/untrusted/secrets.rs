//! Remembers the secrets that this process has given to guests, such as a Compose file's `secrets`, and masks them on
//! failure pages (the HTML reports of failed tests).
//!
//! A guest may repeat a secret anywhere: in a log, a command's output or a process list. So the secrets are kept in one
//! process-wide list, and all text is searched for each of them.

use std::sync::Mutex;

use crate::base::erased::sort::Sort;
use crate::base::mutex::unpoisoned;

const MASK: &[u8] = b"[secret]";
/// Shorter lines of a multi-line secret, such as a lone brace, are not masked. They would match everywhere, and they
/// reveal nothing.
const LINE_BYTES_MIN: usize = 4;

/// The byte strings to mask. The longest come first, because one secret may contain another, and masking the shorter
/// one first would leave the rest of the longer one visible.
static SECRETS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Adds a secret to the list of text to mask.
pub(crate) fn remember(secret: &[u8]) {
    let secret = secret.trim_ascii();
    // A secret that is short as a whole is still masked.
    let line_bytes_min = LINE_BYTES_MIN.min(secret.len());
    let mut secrets = unpoisoned(&SECRETS);

    // Logs split a multi-line secret into separate entries, so each line is remembered by itself.
    for line in secret.split(|byte| *byte == b'\n') {
        let line = line.trim_ascii();
        if line.is_empty() || line.len() < line_bytes_min {
            continue;
        }

        // Assertion messages and JSON escape the quotes in a secret, so remember that form too.
        let quoted = format!("{:?}", String::from_utf8_lossy(line));
        let escaped = &quoted.as_bytes()[1..quoted.len() - 1];
        for form in [line, escaped] {
            if !secrets.iter().any(|known| known == form) {
                secrets.push(form.to_vec());
            }
        }
    }

    secrets.order_by_key(|secret| std::cmp::Reverse(secret.len()));
}

/// Replaces every occurrence of a remembered secret with `[secret]`.
pub(crate) fn redact(bytes: &mut Vec<u8>) {
    for secret in unpoisoned(&SECRETS).iter() {
        // Build a masked copy of everything up to the end of the last match, and then replace only that prefix. Without
        // a match, nothing is copied.
        let mut masked_prefix = Vec::new();
        let mut prefix_end = 0;
        for match_start in memchr::memmem::find_iter(bytes, secret) {
            masked_prefix.extend_from_slice(&bytes[prefix_end..match_start]);
            masked_prefix.extend_from_slice(MASK);
            prefix_end = match_start + secret.len();
        }
        bytes.splice(..prefix_end, masked_prefix);
    }
}

/// Like [`redact`], for a string.
pub(crate) fn redacted(text: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    redact(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_masked_line_by_line_and_in_quotes() {
        remember(b"{\n  first\"line-7391\r\n  second-line-7391\n}\n");
        let text =
            format!("{{ {:?} a: second-line-7391, b: second-line-7391 }}", "first\"line-7391");
        assert_eq!(redacted(&text), "{ \"[secret]\" a: [secret], b: [secret] }");
    }
}
