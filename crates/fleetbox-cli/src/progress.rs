//! Shows the progress of VM starts and image downloads on standard error.
//!
//! The library reports its progress as a series of *stages*, by calling a *sink* function with each event. On a
//! terminal, every VM or image gets a line with a spinner that is redrawn. Elsewhere, such as in a CI log, only the
//! slow stages are printed, as plain lines. Standard output is reserved for results.

use std::collections::HashMap;
use std::io::{IsTerminal, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use fleetbox::{Progress, Stage};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

/// How often a running transfer is reported if there is no terminal.
const TRANSFER_REPORT_INTERVAL: Duration = Duration::from_secs(10);
const SPINNER_TICK: Duration = Duration::from_millis(100);
const MIB: u64 = 1 << 20;

/// Shows the progress of any number of VMs or images at once.
#[derive(Clone)]
pub(crate) struct ProgressDisplay {
    /// `None` unless standard error is a terminal.
    bars: Option<MultiProgress>,
    /// Whether `-v` asked for every stage, under the name that `--timings` uses.
    verbose: bool,
    is_quiet: bool,
}

impl ProgressDisplay {
    pub(crate) fn new() -> Self {
        let bars = std::io::stderr().is_terminal().then(MultiProgress::new);
        Self { bars, verbose: log::max_level() >= log::LevelFilter::Info, is_quiet: false }
    }

    pub(crate) fn quiet() -> Self {
        Self { bars: None, verbose: false, is_quiet: true }
    }

    /// The progress sink for the VM or image called `name`.
    pub(crate) fn sink(&self, name: &str) -> impl Fn(Progress) + Send + Sync + use<> {
        let line = Arc::new(Mutex::new(ProgressLine::new(self.clone(), name.to_owned())));
        move |event| line.lock().unwrap_or_else(PoisonError::into_inner).handle(event)
    }

    /// The progress sink for several VMs; the library passes the VM's name with each event.
    pub(crate) fn cluster_sink(&self) -> impl Fn(&str, Progress) + Send + Sync + 'static {
        let display = self.clone();
        let lines = Mutex::new(HashMap::new());
        move |name, event| {
            let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
            let line = lines.entry(name.to_owned());
            line.or_insert_with(|| ProgressLine::new(display.clone(), name.to_owned()))
                .handle(event);
        }
    }
}

/// The progress of one VM or image.
struct ProgressLine {
    display: ProgressDisplay,
    name: String,
    bar: Option<ProgressBar>,
    /// The current stage, and when it began.
    stage: Option<(Stage, Instant)>,
    /// The finished stages and their durations, for the verbose summary.
    finished: Vec<String>,
    began: Instant,
    /// Consecutive stages can share a description, which is printed only once.
    last_description: &'static str,
    last_transfer_report: Instant,
}

impl ProgressLine {
    fn new(display: ProgressDisplay, name: String) -> Self {
        Self {
            display,
            name,
            bar: None,
            stage: None,
            finished: Vec::new(),
            began: Instant::now(),
            last_description: "",
            last_transfer_report: Instant::now(),
        }
    }

    fn handle(&mut self, event: Progress) {
        if self.display.is_quiet {
            return;
        }
        match event {
            Progress::Begin(stage) => self.begin(stage),
            // A step in making a golden snapshot, which caches the first boot, is only announced. Its time counts for
            // the enclosing stage, `golden`.
            Progress::GoldenStage(stage) => self.announce(stage, "golden: "),
            Progress::Advance { stage, done, total } => self.advance(stage, done, total),
            Progress::Note(text) => self.print_line(&text),
            // A step is one instruction in the build of a derived image. Its output follows as `Output` events.
            Progress::Step { number, total, text, cached } => {
                self.end_stage();
                let cached = if cached { " (cached)" } else { "" };
                self.print_line(&format!("step {number}/{total}: {text}{cached}"));
            }
            Progress::Output(line) => self.print_line(&format!("| {line}")),
            Progress::Ready => self.finish(),
            _ => {}
        }
    }

    fn begin(&mut self, stage: Stage) {
        // `advance` calls this for every update of a transfer, which must not restart the stage.
        if self.stage.is_some_and(|(current, _)| current == stage) {
            return;
        }
        self.end_stage();
        // The time before the first stage counts for it, so that the stages add up to the total.
        let began = if self.finished.is_empty() { self.began } else { Instant::now() };
        self.stage = Some((stage, began));
        self.last_transfer_report = Instant::now();
        if let Some(bars) = &self.display.bars {
            let bar = bars.add(ProgressBar::new_spinner().with_elapsed(self.began.elapsed()));
            bar.set_style(style("{spinner} {msg} {elapsed}"));
            bar.enable_steady_tick(SPINNER_TICK);
            self.bar = Some(bar);
        }
        self.announce(stage, "");
    }

    /// Shows that a stage has begun: next to the spinner, and as a line if the stage is slow or `-v` was given.
    fn announce(&mut self, stage: Stage, verbose_prefix: &str) {
        let description = stage.description();
        if let Some(bar) = &self.bar {
            bar.set_message(format!("{}: {description}", self.name));
        }
        if self.display.verbose {
            self.print_line(&format!("{verbose_prefix}{stage}"));
        } else if self.bar.is_none() && is_slow(stage) && description != self.last_description {
            self.print_line(description);
        }
        self.last_description = description;
    }

    fn end_stage(&mut self) {
        let Some((stage, began)) = self.stage.take() else { return };
        self.finished.push(format!("{stage} {:.1} s", began.elapsed().as_secs_f64()));
        if let (Some(bar), Some(bars)) = (self.bar.take(), &self.display.bars) {
            bar.finish_and_clear();
            bars.remove(&bar);
        }
    }

    fn finish(&mut self) {
        self.end_stage();
        let seconds = self.began.elapsed().as_secs_f64();
        if self.finished.is_empty() {
            self.print_line("ready");
        } else if self.display.verbose {
            self.print_line(&format!("ready after {seconds:.1} s ({})", self.finished.join(", ")));
        } else {
            self.print_line(&format!("ready after {seconds:.1} s"));
        }
    }

    /// Shows that a transfer has reached `done` of `total` bytes.
    fn advance(&mut self, stage: Stage, done: u64, total: Option<u64>) {
        self.begin(stage);
        match (&self.bar, total) {
            (Some(bar), Some(total)) => {
                bar.set_style(style("{spinner} {msg} {bytes}/{total_bytes} {bytes_per_sec} {eta}"));
                bar.set_length(total);
                bar.set_position(done);
            }
            (Some(bar), None) => {
                bar.set_style(style("{spinner} {msg} {bytes} {bytes_per_sec}"));
                bar.set_position(done);
            }
            (None, total) => self.report_transfer(stage, done, total),
        }
    }

    fn report_transfer(&mut self, stage: Stage, done: u64, total: Option<u64>) {
        if self.last_transfer_report.elapsed() < TRANSFER_REPORT_INTERVAL {
            return;
        }
        self.last_transfer_report = Instant::now();
        let of_total = total.map_or_default(|total| format!(" of {}", total / MIB));
        self.print_line(&format!("{}: {}{of_total} MiB", stage.description(), done / MIB));
    }

    fn print_line(&self, text: &str) {
        let text = fleetbox::harmless(format!("{}: {text}", self.name).as_bytes());
        let shown = match &self.display.bars {
            Some(bars) => bars.println(&text),
            None => writeln!(std::io::stderr(), "{text}"),
        };
        // Writing fails if nobody reads standard error any more; the work itself goes on.
        drop(shown);
    }
}

/// Whether a stage deserves a line in a log. The other stages occur even in a quick start from a snapshot, or send a
/// note if they are slow.
fn is_slow(stage: Stage) -> bool {
    !matches!(
        stage,
        Stage::Image | Stage::Golden | Stage::Prepare | Stage::Pack | Stage::Restore | Stage::Ssh
    )
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner())
}
