//! Tracks why a host has not answered yet, so that a pool gives up on a silent host but waits for a busy one.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::base::mutex::unpoisoned;

#[derive(Default)]
pub(in crate::engine) struct LinkActivity {
    last_progress: Mutex<Option<Instant>>,
    busy_count: AtomicUsize,
    needs_terminal: AtomicBool,
}

/// Marks a wait with a known cause, such as a prompt or an upload.
pub(super) struct BusyLink<'a>(&'a LinkActivity);

impl LinkActivity {
    pub(super) fn restart_clock(&self) {
        *unpoisoned(&self.last_progress) = Some(Instant::now());
    }

    pub(super) fn busy(&self) -> BusyLink<'_> {
        self.busy_count.fetch_add(1, Ordering::SeqCst);
        BusyLink(self)
    }

    /// The time since the clock was last restarted. It is zero during a busy wait, and starts again when that ends.
    pub(in crate::engine) fn silent_for(&self) -> Duration {
        if self.busy_count.load(Ordering::SeqCst) > 0 {
            return Duration::ZERO;
        }
        unpoisoned(&self.last_progress).map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether logging in to this host has prompted the user.
    pub(in crate::engine) fn needs_terminal(&self) -> bool {
        self.needs_terminal.load(Ordering::SeqCst)
    }

    pub(super) fn note_prompt(&self) {
        self.needs_terminal.store(true, Ordering::SeqCst);
    }
}

impl Drop for BusyLink<'_> {
    fn drop(&mut self) {
        // Restart first. Otherwise `silent_for` could briefly count the whole busy wait as silence.
        self.0.restart_clock();
        self.0.busy_count.fetch_sub(1, Ordering::SeqCst);
    }
}
