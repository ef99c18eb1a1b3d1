//! Owns showing what the start of a test's VMs is busy with: in one line on a terminal, else in a line for each change.
//! It must be silent about a start that is quick, because a suite has thousands.

use std::collections::HashSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use super::stderr;
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, Stage};

/// How long the start of a test's VMs is silent, unless it has work that is known to be long.
const QUIET_PERIOD: Duration = Duration::from_secs(15);
/// The pause between looks at that start, and between equal lines about it where there is no terminal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
const STARTING: &str = "starting VMs";

/// The start that has the terminal's line: the one that has made progress last.
static LINE_OWNER: Mutex<Weak<Mutex<StatusState>>> = Mutex::new(Weak::new());

/// What the start of one test does now.
#[derive(Clone)]
pub(super) struct StartStatus(Arc<Mutex<StatusState>>);

#[derive(Default)]
struct StatusState {
    test: String,
    activity: String,
    /// How far that is, if it can be measured.
    amount: String,
    /// Whether it has begun work that is known to be long.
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

    pub(super) fn set(&self, activity: String, is_long: bool) {
        let mut state = unpoisoned(&self.0);
        (state.activity, state.amount) = (activity, String::new());
        state.is_long |= is_long;
    }

    /// Takes an event of one of the VMs. The harness shows the notes if the test fails.
    #[expect(clippy::print_stderr, reason = "the harness captures only this way of printing")]
    pub(super) fn on_progress(&self, event: Progress) {
        match event {
            Progress::Begin(Stage::Download) => self.set("downloading the image".to_owned(), true),
            // The stages of a restore pass too quickly to be read.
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
                if note.starts_with("waiting") || note.starts_with("queued") {
                    self.set(note.clone(), false);
                }
                let mut state = unpoisoned(&self.0);
                if state
                    .printed_notes
                    .insert(note.split("; its boot takes").next().unwrap_or_default().to_owned())
                {
                    eprintln!("{}: {note}", state.test);
                }
            }
            Progress::Step { .. } | Progress::Output(_) | Progress::Ready => {}
        }
    }

    /// The receiver for the boots of a VM during the test. It prints the notes, and the stages of a slow boot.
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
            let (_running, ended) = mpsc::channel();
            scope.spawn(move || self.show(&ended));
            work()
        })
    }

    fn show(&self, ended: &mpsc::Receiver<()>) {
        let (began, this) = (Instant::now(), Arc::downgrade(&self.0));
        let (mut last_activity, mut printed_at) = (String::new(), began);
        while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let state = unpoisoned(&self.0);
            let StatusState { test, activity, amount, is_long, .. } = &*state;
            if !is_long && began.elapsed() < QUIET_PERIOD {
                continue;
            }
            let is_new = std::mem::replace(&mut last_activity, activity.clone()) != *activity;
            let line = format!("{activity} ({amount}{} s)", began.elapsed().as_secs());
            if stderr::can_redraw() {
                let mut owner = unpoisoned(&LINE_OWNER);
                if is_new && *is_long || owner.strong_count() == 0 || owner.ptr_eq(&this) {
                    owner.clone_from(&this);
                    // A narrow terminal cuts off the line's end.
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
