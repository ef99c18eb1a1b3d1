//! `fleetbox console` connects standard input and output to a VM's serial console. It ends when the VM stops, the input
//! ends, or the user types the escape sequence `~.` at the start of a line.

use std::io::Write;

use fleetbox::{Console, harmless};
use tokio::io::AsyncReadExt;

use super::finish_output;
use crate::harness::nested::find_vm;
use crate::terminal::{self, RawMode};
use crate::{Outcome, report};

pub(super) async fn run(name: &str) -> Outcome {
    let vm = find_vm(name)?;
    // Input and output are forwarded concurrently, so each needs its own handle to the one console.
    let keyboard = vm.console();
    let screen = vm.console();

    // An empty write fails now if typing would fail later.
    keyboard.write("").await?;
    let is_terminal = terminal::is_interactive();
    if is_terminal {
        report::note(&format!(
            "connected to {name}'s console; press Enter for a prompt, or Enter and then ~. to detach"
        ));
    }
    let _raw_mode = if is_terminal { Some(RawMode::enter()?) } else { None };
    tokio::select! {
        outcome = forward_input(keyboard) => outcome,
        outcome = forward_output(screen, is_terminal) => outcome,
    }
}

/// Sends what the user types to the guest, until the escape sequence or the end of the input.
async fn forward_input(console: Console) -> Outcome {
    let mut input = tokio::io::stdin();
    let mut escape = EscapeState::LineStart;
    let mut keys = [0; 1024];
    loop {
        let count = input.read(&mut keys).await?;
        console.write(escape.filter_keys(&keys[..count])).await?;
        if count == 0 || escape == EscapeState::Complete {
            return Ok(0);
        }
    }
}

/// Prints the console's output until the VM stops.
async fn forward_output(mut console: Console, is_terminal: bool) -> Outcome {
    loop {
        let mut bytes = console.read().await?;
        if bytes.is_empty() {
            return Ok(0);
        }

        // A terminal gets the guest's control sequences unchanged, as with `ssh`, because editors and boot menus need
        // them. Any other destination gets plain text, in which `harmless` has escaped them.
        if !is_terminal {
            bytes.retain(|byte| *byte != b'\r');
            bytes = harmless(&bytes).into_bytes();
        }
        let written = std::io::stdout().write_all(&bytes).and_then(|()| std::io::stdout().flush());
        if written.is_err() {
            return Ok(finish_output(written));
        }

        // Give `forward_input` a turn. Otherwise, a guest that never stops writing would keep the user from leaving.
        tokio::task::yield_now().await;
    }
}

/// How much of the escape sequence has been typed. As in ssh(1), `~~` at the start of a line sends a single tilde.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EscapeState {
    InLine,
    LineStart,
    Tilde,
    Complete,
}

impl EscapeState {
    /// Advances the state over `keys`, and returns the ones to send to the guest.
    fn filter_keys(&mut self, keys: &[u8]) -> Vec<u8> {
        let mut for_guest = Vec::new();
        for &key in keys {
            *self = match (*self, key) {
                (Self::Complete, _) | (Self::Tilde, b'.') => Self::Complete,
                // Hold the tilde back until the next key shows whether it starts the escape sequence.
                (Self::LineStart, b'~') => Self::Tilde,
                (previous, _) => {
                    if previous == Self::Tilde && key != b'~' {
                        for_guest.push(b'~');
                    }
                    for_guest.push(key);
                    if b"\r\n".contains(&key) { Self::LineStart } else { Self::InLine }
                }
            };
        }
        for_guest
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
