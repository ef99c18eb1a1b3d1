//! Removes what the login shell prints before a command starts, such as a greeting from `.bashrc`.
//!
//! The command's shell text begins by printing a unique mark. Everything on standard output up to and including that
//! mark is the *preamble*, and everything after it is the command's own output.

use bytes::Bytes;

/// How much of the end of the preamble is kept, to explain a command that never starts.
const TAIL_BYTES: usize = 4096;

/// A filter for standard output that drops everything up to the mark.
#[derive(serde::Serialize, serde::Deserialize)]
pub(super) struct Preamble {
    mark: Vec<u8>,
    /// The end of the output so far, until the mark is found.
    seen: Vec<u8>,
    is_over: bool,
}

impl Preamble {
    /// `mark` is `None` for a command that prints no mark, such as one in a terminal. Nothing is removed then.
    pub(super) fn ending_at(mark: Option<&str>) -> Self {
        let mark = mark.unwrap_or_default().as_bytes().to_vec();
        Self { is_over: mark.is_empty(), mark, seen: Vec::new() }
    }

    /// Takes the next packet of output, and returns the part that belongs to the command.
    pub(super) fn strip(&mut self, mut data: Bytes) -> Bytes {
        if self.is_over {
            return data;
        }

        // The mark may be split across packets, so search this packet together with the earlier output.
        let data_start = self.seen.len();
        self.seen.extend_from_slice(&data);
        let mark_start = self.seen.windows(self.mark.len()).position(|window| window == self.mark);
        if let Some(mark_start) = mark_start {
            self.is_over = true;
            self.seen.clear();
            // The earlier output did not contain the whole mark, so it ends inside this packet.
            let mark_end = mark_start + self.mark.len();
            return data.split_off(mark_end - data_start);
        }

        self.seen.drain(..self.seen.len().saturating_sub(TAIL_BYTES));
        Bytes::new()
    }

    /// Whether the mark has arrived, or none is expected.
    pub(super) fn has_command_begun(&self) -> bool {
        self.is_over
    }

    /// Returns the shell's last output if the mark never came. It may say why the command did not start.
    pub(super) fn take_shell_output(&mut self) -> Bytes {
        std::mem::take(&mut self.seen).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_follows_the_mark_is_the_commands() {
        let all = b"welcome MA MAR\nMARKfirst MARK\n";
        for chunk in 1..all.len() {
            let mut preamble = Preamble::ending_at(Some("MARK"));
            let parts = all.chunks(chunk).map(|part| preamble.strip(Bytes::copy_from_slice(part)));
            let own: Vec<u8> = parts.flatten().collect();
            assert_eq!(own, b"first MARK\n", "in parts of {chunk}");
            assert!(preamble.take_shell_output().is_empty());
        }
        let mut none = Preamble::ending_at(None);
        assert_eq!(none.strip(Bytes::from_static(b"all")), b"all"[..]);
    }

    #[test]
    fn a_command_that_never_begins_leaves_the_last_words_before_it() {
        let mut preamble = Preamble::ending_at(Some("MARK"));
        for _ in 0..1000 {
            assert!(
                preamble.strip(Bytes::from_static(b"This account is not available.\n")).is_empty()
            );
        }
        let left = preamble.take_shell_output();
        assert!(left.len() == TAIL_BYTES && left.ends_with(b"not available.\n"));
    }
}
