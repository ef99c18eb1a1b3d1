//! Owns the secrets that this process has given to guests, so that failure pages can leave them out. A guest may repeat a
//! secret anywhere: in a log, a command's output or a process list.

use std::sync::Mutex;

use crate::base::erased::sort::Sort;
use crate::base::mutex::unpoisoned;

const MASK: &[u8] = b"[secret]";
/// Shorter lines of a secret with several lines, such as a brace, would match everywhere and reveal nothing.
const LINE_BYTES_MIN: usize = 4;

/// Longest first, because one may contain another.
static SECRETS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Logs split a secret into lines, and assertions and JSON escape its quotes, so each line is remembered in both forms.
pub(crate) fn remember(secret: &[u8]) {
    let secret = secret.trim_ascii();
    let lines = secret.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let mut known = unpoisoned(&SECRETS);
    for line in
        lines.filter(|line| !line.is_empty() && line.len() >= LINE_BYTES_MIN.min(secret.len()))
    {
        let quoted = format!("{:?}", String::from_utf8_lossy(line));
        for form in [line, &quoted.as_bytes()[1..quoted.len() - 1]] {
            if !known.iter().any(|known| known == form) {
                known.push(form.to_vec());
            }
        }
    }
    known.order_by_key(|secret| std::cmp::Reverse(secret.len()));
}

pub(crate) fn redact(bytes: &mut Vec<u8>) {
    for secret in unpoisoned(&SECRETS).iter() {
        let mut masked = Vec::new();
        let mut copied = 0;
        for at in memchr::memmem::find_iter(bytes, secret) {
            masked.extend_from_slice(&bytes[copied..at]);
            masked.extend_from_slice(MASK);
            copied = at + secret.len();
        }
        bytes.splice(..copied, masked);
    }
}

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
