//! Finds a kernel panic at the end of a VM's console log.
//!
//! A panicked kernel closes no connections, so a running command would hang for minutes. `ssh/panic.rs` therefore polls
//! the console through `ConsolePanics`, and ends the commands of a dead guest with the panic's trace.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::untrusted::console::{KERNEL_PANIC, uncoloured};
use crate::ssh::{KernelPanic, PanicSource};
use crate::store::logs;

/// How much of the console is searched. A kernel repeats its panic message as its last line, so the end is enough.
const TAIL_BYTES: u64 = 128 << 10;
/// How many lines before the panic message are shown, if the panic has no trace of its own.
const LINES_BEFORE: usize = 70;
const LINES_AFTER: usize = 60;
/// Longer lines are truncated.
const LINE_CHARS_MAX: usize = 300;
/// Part of the first line that a booting kernel prints.
const BOOT_BANNER: &str = "] Linux version ";

pub(super) struct ConsolePanics {
    console: PathBuf,
    /// The console's size in bytes when the guest last proved to be alive. Panic messages before that are ignored,
    /// because the guest has evidently rebooted or survived them.
    size_when_alive: AtomicU64,
    /// The console's size in bytes at the last search that found nothing. It is not read again until that changes.
    size_without_panic: AtomicU64,
}

impl ConsolePanics {
    pub(super) fn new(console: PathBuf) -> Self {
        Self { console, size_when_alive: 0.into(), size_without_panic: 0.into() }
    }

    fn size(&self) -> u64 {
        self.console.metadata().map_or(0, |file| file.len())
    }
}

impl PanicSource for ConsolePanics {
    /// Returns the panic that the console shows since the guest last proved to be alive, if there is one.
    fn panic(&self) -> Option<KernelPanic> {
        let size = self.size();
        if size == self.size_without_panic.load(Ordering::Relaxed) {
            return None;
        }

        let tail_start = size.saturating_sub(TAIL_BYTES);
        let mut offset = self.size_when_alive.load(Ordering::Relaxed).max(tail_start);
        // `logs::from` reads the log from `offset` on. If the console cannot be read, the connection's own timeout
        // still ends the command.
        let bytes = logs::from(&self.console, &mut offset, TAIL_BYTES).ok()?;
        let found = find_panic(&String::from_utf8_lossy(&bytes));
        if found.is_none() {
            self.size_without_panic.store(size, Ordering::Relaxed);
        }
        found
    }

    fn mark_guest_alive(&self) {
        self.size_when_alive.store(self.size(), Ordering::Relaxed);
    }
}

/// Extracts the first panic message in `console`, with the lines around it that contain its stack trace. The last one
/// would only be the kernel's repetition, after the trace.
fn find_panic(console: &str) -> Option<KernelPanic> {
    let (before_panic, from_panic) = console.split_at(console.find(KERNEL_PANIC)?);
    // If the guest has rebooted since, the panic's output ends where the new boot begins.
    let next_boot = from_panic.find(BOOT_BANNER);
    let panic_output = &from_panic[..next_boot.unwrap_or(from_panic.len())];

    // A panic normally prints its trace after the message. A panic caused by an oops prints none, because the oops has
    // just printed one. In that case, the excerpt has to start earlier.
    let has_own_trace =
        panic_output.contains("Call Trace:") || panic_output.contains("Call trace:");
    let lines_before = if has_own_trace { 0 } else { LINES_BEFORE };
    let excerpt_start = match before_panic.rmatch_indices('\n').nth(lines_before) {
        Some((newline, _)) => newline + 1,
        None => 0,
    };
    let excerpt = &console[excerpt_start..before_panic.len() + panic_output.len()];

    let trace: Vec<String> =
        excerpt.lines().take(lines_before + LINES_AFTER).map(clean_line).collect();
    Some(KernelPanic {
        line: clean_line(panic_output.lines().next()?),
        trace: trace.join("\n"),
        has_rebooted: next_boot.is_some(),
    })
}

/// Removes colour codes and trailing white space, and truncates the line.
fn clean_line(line: &str) -> String {
    uncoloured(line).trim_end().chars().take(LINE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_panic_counts_until_the_guest_shows_that_it_lives() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let console = ConsolePanics::new(file.path().canonicalize().unwrap());
        writeln!(file, "[ 1.0] RIP: broken+0x5\r").unwrap();
        assert!(console.panic().is_none());
        writeln!(file, "[ 1.1] {KERNEL_PANIC}: Fatal exception\r").unwrap();
        let panic = console.panic().unwrap();
        assert!(panic.line.ends_with("Fatal exception") && panic.trace.contains("broken+0x5"));
        assert!(!panic.has_rebooted);
        writeln!(file, "[ 0.0] Linux version 6.1").unwrap();
        assert!(console.panic().unwrap().has_rebooted);
        console.mark_guest_alive();
        assert!(console.panic().is_none());
    }
}
