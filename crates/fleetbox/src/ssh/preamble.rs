//! Owns telling a command's own output from what the login shell's start-up files print before it. It must not decide
//! where output goes.

use bytes::Bytes;

/// How much of the last output before the command is kept, in case that the command never begins.
const TAIL_BYTES: usize = 4096;

/// Separates a command's own output from what came before it. The command's shell text first prints a mark.
#[derive(serde::Serialize, serde::Deserialize)]
pub(super) struct Preamble {
    mark: Vec<u8>,
    seen: Vec<u8>,
    is_over: bool,
}

impl Preamble {
    /// `None` stands for a command that prints no mark, as one at a terminal.
    pub(super) fn ending_at(mark: Option<&str>) -> Self {
        let mark = mark.unwrap_or_default().as_bytes().to_vec();
        Self { is_over: mark.is_empty(), mark, seen: Vec::new() }
    }

    /// Returns the part of the output that is the command's own.
    pub(super) fn strip(&mut self, mut data: Bytes) -> Bytes {
        if self.is_over {
            return data;
        }
        let before = self.seen.len();
        self.seen.extend_from_slice(&data);
        if let Some(at) = self.seen.windows(self.mark.len()).position(|part| part == self.mark) {
            self.is_over = true;
            self.seen.clear();
            return data.split_off(at + self.mark.len() - before);
        }
        self.seen.drain(..self.seen.len().saturating_sub(TAIL_BYTES));
        Bytes::new()
    }

    /// Whether the mark has arrived, or none is expected.
    pub(super) fn has_command_begun(&self) -> bool {
        self.is_over
    }

    /// The last output of the shell, if the mark never came. This output may say why the command did not begin.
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
