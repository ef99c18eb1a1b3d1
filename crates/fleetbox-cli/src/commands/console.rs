//! Owns `console`: connects standard input and output to a VM's serial console, until the escape or the VM's end.

use std::io::Write;

use fleetbox::{Console, harmless};
use tokio::io::AsyncReadExt;

use super::finish_output;
use crate::harness::nested::find_vm;
use crate::terminal::{self, RawMode};
use crate::{Outcome, report};

pub(super) async fn run(name: &str) -> Outcome {
    let vm = find_vm(name)?;
    let (keyboard, screen) = (vm.console(), vm.console());
    // This fails now if typing would.
    keyboard.write("").await?;
    let is_terminal = terminal::is_interactive();
    if is_terminal {
        report::note(&format!(
            "connected to {name}'s console; press Enter for a prompt, or Enter and then ~. to detach"
        ));
    }
    let _raw = is_terminal.then(RawMode::enter).transpose()?;
    tokio::select! {
        typed = forward_input(keyboard) => typed,
        shown = forward_output(screen, is_terminal) => shown,
    }
}

/// Sends what the user types, until the escape or the end of the input.
async fn forward_input(console: Console) -> Outcome {
    let (mut input, mut escape, mut keys) = (tokio::io::stdin(), EscapeState::LineStart, [0; 1024]);
    loop {
        let count = input.read(&mut keys).await?;
        console.write(escape.filter_keys(&keys[..count])).await?;
        if count == 0 || escape == EscapeState::Complete {
            return Ok(0);
        }
    }
}

/// A terminal gets the guest's control sequences, as with `ssh`: editors and boot menus need them.
async fn forward_output(mut console: Console, is_terminal: bool) -> Outcome {
    loop {
        let mut bytes = console.read().await?;
        if bytes.is_empty() {
            return Ok(0);
        }
        bytes.retain(|byte| is_terminal || *byte != b'\r');
        let bytes = if is_terminal { bytes } else { harmless(&bytes).into_bytes() };
        let written = std::io::stdout().write_all(&bytes).and_then(|()| std::io::stdout().flush());
        if written.is_err() {
            return Ok(finish_output(written));
        }
        // A guest that writes without a pause must not keep the escape from being read.
        tokio::task::yield_now().await;
    }
}

/// How much of `~.` at the start of a line was typed. `~~` there sends one tilde, as in ssh(1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EscapeState {
    InLine,
    LineStart,
    Tilde,
    Complete,
}

impl EscapeState {
    /// The keys that are for the guest.
    fn filter_keys(&mut self, keys: &[u8]) -> Vec<u8> {
        let mut passed = Vec::new();
        for &key in keys {
            *self = match (*self, key) {
                (Self::Complete, _) | (Self::Tilde, b'.') => Self::Complete,
                (Self::LineStart, b'~') => Self::Tilde,
                (before, _) => {
                    passed.extend((before == Self::Tilde && key != b'~').then_some(b'~'));
                    passed.push(key);
                    if b"\r\n".contains(&key) { Self::LineStart } else { Self::InLine }
                }
            };
        }
        passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tilde_and_a_dot_at_the_start_of_a_line_leave() {
        let mut escape = EscapeState::LineStart;
        assert_eq!(escape.filter_keys(b"a~.\r~~.\r~/x\r~"), b"a~.\r~.\r~/x\r");
        assert_eq!((escape.filter_keys(b".more"), escape), (Vec::new(), EscapeState::Complete));
    }
}
