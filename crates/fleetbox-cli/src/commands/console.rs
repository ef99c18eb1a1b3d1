//! Owns `console`: connects standard input and output to a VM's serial console, until the escape or the VM's end.

use std::io::Write;

use fleetbox::{Console, harmless};
use tokio::io::AsyncReadExt;

use super::printed;
use crate::harness::nested::find_vm;
use crate::terminal::{self, Raw};
use crate::{Outcome, report};

pub(super) async fn run(name: &str) -> Outcome {
    let vm = find_vm(name)?;
    let (keyboard, screen) = (vm.console(), vm.console());
    // This fails now if typing would.
    keyboard.write("").await?;
    let is_terminal = terminal::is_interactive();
    if is_terminal {
        report::nothing(&format!(
            "connected to {name}'s console; press Enter for a prompt, or Enter and then ~. to detach"
        ));
    }
    let _raw = is_terminal.then(Raw::enter).transpose()?;
    tokio::select! {
        typed = type_in(keyboard) => typed,
        shown = show(screen, is_terminal) => shown,
    }
}

/// Sends what the user types, until the escape or the end of the input.
async fn type_in(console: Console) -> Outcome {
    let (mut input, mut escape, mut keys) = (tokio::io::stdin(), Escape::LineStart, [0; 1024]);
    loop {
        let count = input.read(&mut keys).await?;
        console.write(escape.pass(&keys[..count])).await?;
        if count == 0 || escape == Escape::Complete {
            return Ok(0);
        }
    }
}

/// A terminal gets the guest's control sequences, as with `ssh`: editors and boot menus need them.
async fn show(mut console: Console, is_terminal: bool) -> Outcome {
    loop {
        let mut bytes = console.read().await?;
        if bytes.is_empty() {
            return Ok(0);
        }
        bytes.retain(|byte| is_terminal || *byte != b'\r');
        let bytes = if is_terminal { bytes } else { harmless(&bytes).into_bytes() };
        let written = std::io::stdout().write_all(&bytes).and_then(|()| std::io::stdout().flush());
        if written.is_err() {
            return Ok(printed(written));
        }
        // A guest that writes without a pause must not keep the escape from being read.
        tokio::task::yield_now().await;
    }
}

/// How much of `~.` at the start of a line was typed. `~~` there sends one tilde, as in ssh(1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Escape {
    InLine,
    LineStart,
    Tilde,
    Complete,
}

impl Escape {
    /// The keys that are for the guest.
    fn pass(&mut self, keys: &[u8]) -> Vec<u8> {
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
        let mut escape = Escape::LineStart;
        assert_eq!(escape.pass(b"a~.\r~~.\r~/x\r~"), b"a~.\r~.\r~/x\r");
        assert_eq!((escape.pass(b".more"), escape), (Vec::new(), Escape::Complete));
    }
}
