//! Owns finding a kernel panic at the end of a VM's console.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::untrusted::console::{KERNEL_PANIC, uncoloured};
use crate::ssh::{KernelPanic, PanicSource};
use crate::store::logs;

/// A kernel repeats its panic as its last line, so the end of a console is enough.
const TAIL_BYTES: u64 = 128 << 10;
/// A panic that an oops has caused follows that oops's trace, and has none of its own.
const LINES_BEFORE: usize = 70;
const LINES_AFTER: usize = 60;

pub(super) struct ConsolePanics {
    console: PathBuf,
    /// The console's size when the guest was last known to be alive.
    size_when_alive: AtomicU64,
    /// Its size when it last showed no panic, which saves reading it again.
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
    fn panic(&self) -> Option<KernelPanic> {
        let size = self.size();
        if size == self.size_without_panic.load(Ordering::Relaxed) {
            return None;
        }
        let mut offset =
            self.size_when_alive.load(Ordering::Relaxed).max(size.saturating_sub(TAIL_BYTES));
        // If the console cannot be read, the connection's own timeout still ends the command.
        let bytes = logs::from(&self.console, &mut offset, TAIL_BYTES).ok()?;
        let found = find_panic(&String::from_utf8_lossy(&bytes));
        if found.is_none() {
            self.size_without_panic.store(size, Ordering::Relaxed);
        }
        found
    }

    fn guest_is_alive(&self) {
        self.size_when_alive.store(self.size(), Ordering::Relaxed);
    }
}

fn find_panic(console: &str) -> Option<KernelPanic> {
    let (before, after) = console.split_at(console.find(KERNEL_PANIC)?);
    let next_boot = after.find("] Linux version ");
    let after = &after[..next_boot.unwrap_or(after.len())];

    let has_own_trace = after.contains("Call Trace:") || after.contains("Call trace:");
    let lines_before = if has_own_trace { 0 } else { LINES_BEFORE };
    let start = before.rmatch_indices('\n').nth(lines_before).map_or(0, |(at, _)| at + 1);
    let lines = console[start..before.len() + after.len()].lines().take(lines_before + LINES_AFTER);
    let shown = |line: &str| format!("{:.300}", uncoloured(line).trim_end());
    Some(KernelPanic {
        line: shown(after.lines().next()?),
        trace: lines.map(shown).collect::<Vec<_>>().join("\n"),
        has_rebooted: next_boot.is_some(),
    })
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
        console.guest_is_alive();
        assert!(console.panic().is_none());
    }
}
