//! Shows the progress of starting a test's VMs: as one redrawn status line on a terminal, and otherwise as a new line
//! for each change. A quick start shows no status, because a suite may have thousands of them.

use std::collections::HashSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use super::stderr;
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, Stage};

/// How long a start shows no status, unless it begins work that is known to be slow.
const QUIET_PERIOD: Duration = Duration::from_secs(15);
/// How often the status is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often an unchanged status is repeated when there is no terminal.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
const STARTING: &str = "starting VMs";

/// The start that currently draws the status line. Parallel tests share one line.
static LINE_OWNER: Mutex<Weak<Mutex<StatusState>>> = Mutex::new(Weak::new());

/// The current status of one test's start.
#[derive(Clone)]
pub(super) struct StartStatus(Arc<Mutex<StatusState>>);

#[derive(Default)]
struct StatusState {
    test: String,
    activity: String,
    /// The activity's progress, if it can be measured.
    amount: String,
    /// Whether any work that is known to be slow has begun, which ends the quiet period.
    is_long: bool,
    /// The notes that were printed. Several VMs may send the same one.
    printed_notes: HashSet<String>,
}

impl StartStatus {
    pub(super) fn of(test: &str) -> Self {
        let activity = STARTING.to_owned();
        Self(Arc::new(Mutex::new(StatusState {
            test: test.to_owned(),
            activity,
            ..StatusState::default()
        })))
    }

    /// Sets the current activity. With `is_long`, it is known to be slow, which ends the quiet period for good.
    pub(super) fn set(&self, activity: String, is_long: bool) {
        let mut state = unpoisoned(&self.0);
        state.activity = activity;
        state.amount = String::new();
        state.is_long |= is_long;
    }

    /// Handles a progress event from one of the VMs. The harness captures the notes, and shows them if the test fails.
    #[expect(clippy::print_stderr, reason = "the harness captures only this way of printing")]
    pub(super) fn on_progress(&self, event: Progress) {
        match event {
            Progress::Begin(Stage::Download) => self.set("downloading the image".to_owned(), true),
            // These are the stages of restoring a VM from a snapshot, such as the golden one taken after its first
            // boot. They pass too quickly to be read.
            Progress::Begin(Stage::Golden | Stage::Prepare | Stage::Restore | Stage::Ssh) => {
                self.set(STARTING.to_owned(), false);
            }
            Progress::Begin(stage @ (Stage::ContainerLoad | Stage::ContainerStart)) => {
                self.set(stage.description().to_owned(), true);
            }
            Progress::Begin(stage) => self.set(stage.description().to_owned(), false),
            Progress::GoldenStage(stage) => {
                self.set(format!("one-time first boot: {}", stage.description()), true);
            }
            Progress::Advance { done, total, .. } => {
                let total = total.map_or_else(String::new, |total| format!(" of {}", total >> 20));
                unpoisoned(&self.0).amount = format!("{}{total} MiB, ", done >> 20);
            }
            Progress::Note(note) => {
                // A note about a wait also becomes the activity, since it says why the start makes no progress.
                if note.starts_with("waiting") || note.starts_with("queued") {
                    self.set(note.clone(), false);
                }
                let mut state = unpoisoned(&self.0);
                // The note about emulation comes with or without a time estimate. Both forms count as one note.
                let key = note.split("; its boot takes").next().unwrap_or_default();
                if state.printed_notes.insert(key.to_owned()) {
                    eprintln!("{}: {note}", state.test);
                }
            }
            Progress::Step { .. } | Progress::Output(_) | Progress::Ready => {}
        }
    }

    /// Returns a listener for a VM's boots during the test. It prints notes, and the stages of a slow boot.
    pub(super) fn reboot_listener(&self, vm: &str) -> impl Fn(Progress) + Send + Sync + use<> {
        let prefix = format!("{}: {vm}", unpoisoned(&self.0).test);
        let began = Mutex::new(None);
        let last_printed = Mutex::new("");
        move |event| match event {
            Progress::Begin(stage) => {
                let took = unpoisoned(&began).get_or_insert_with(Instant::now).elapsed();
                let description = stage.description();
                let mut last_printed = unpoisoned(&last_printed);
                if took >= QUIET_PERIOD && *last_printed != description {
                    *last_printed = description;
                    stderr::say(&format!("{prefix}: {description} ({} s)", took.as_secs()));
                }
            }
            Progress::Ready => *unpoisoned(&began) = None,
            Progress::Note(note) => stderr::say(&format!("{prefix}: {note}")),
            _ => {}
        }
    }

    /// Shows the status while `work` runs.
    pub(super) fn show_during<T>(&self, work: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            // Nothing is ever sent. The sender is dropped when `work` returns or panics, which stops the thread before
            // the scope joins it.
            let (_running, ended) = mpsc::channel();
            scope.spawn(move || self.show(&ended));
            work()
        })
    }

    fn show(&self, ended: &mpsc::Receiver<()>) {
        let began = Instant::now();
        let this = Arc::downgrade(&self.0);
        let mut last_activity = String::new();
        let mut printed_at = began;
        while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let state = unpoisoned(&self.0);
            let StatusState { test, activity, amount, is_long, .. } = &*state;
            if !is_long && began.elapsed() < QUIET_PERIOD {
                continue;
            }
            let is_new = last_activity != *activity;
            last_activity.clone_from(activity);
            let line = format!("{activity} ({amount}{} s)", began.elapsed().as_secs());
            if stderr::can_redraw() {
                let mut owner = unpoisoned(&LINE_OWNER);
                // A start that has had slow work takes the line whenever its activity changes. So the line shows the
                // test that is making progress rather than those waiting for it. Any other start only draws if the line
                // has no owner (a count of 0), or if it already owns the line.
                if is_new && *is_long || owner.strong_count() == 0 || owner.ptr_eq(&this) {
                    owner.clone_from(&this);
                    // The test's name comes last, because a narrow terminal cuts off the end.
                    stderr::draw(&format!("{line} {test}"));
                }
            } else if is_new || printed_at.elapsed() > REPEAT_INTERVAL {
                printed_at = Instant::now();
                stderr::say(&format!("{test}: {line}"));
            }
        }
        let mut owner = unpoisoned(&LINE_OWNER);
        if owner.ptr_eq(&this) {
            *owner = Weak::new();
            stderr::draw("");
        }
    }
}
