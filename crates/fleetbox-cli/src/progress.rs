//! Owns the display of progress on standard error: lines that are redrawn on a terminal, plain lines elsewhere. It must
//! not write to standard output.

use std::collections::HashMap;
use std::io::{IsTerminal, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use fleetbox::{Progress, Stage};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

/// How often a running transfer is reported if there is no terminal.
const TRANSFER_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Shows the progress of any number of VMs or images at once.
#[derive(Clone)]
pub(crate) struct ProgressDisplay {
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

struct ProgressLine {
    display: ProgressDisplay,
    name: String,
    bar: Option<ProgressBar>,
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
        match event {
            _ if self.display.is_quiet => {}
            Progress::Begin(stage) => self.begin(stage),
            // Its time counts for the enclosing stage, `golden`.
            Progress::GoldenStage(stage) => self.announce(stage, "golden: "),
            Progress::Advance { stage, done, total } => self.advance(stage, done, total),
            Progress::Note(text) => self.print_line(&text),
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
        if self.stage.is_some_and(|(now, _)| now == stage) {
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
            bar.enable_steady_tick(Duration::from_millis(100));
            self.bar = Some(bar);
        }
        self.announce(stage, "");
    }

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
        let of_total = total.map_or_else(String::new, |total| format!(" of {}", total >> 20));
        self.print_line(&format!("{}: {}{of_total} MiB", stage.description(), done >> 20));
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

/// Whether a stage deserves a line in a log. The others occur in every warm start, or come with a note when they are slow.
fn is_slow(stage: Stage) -> bool {
    !matches!(
        stage,
        Stage::Image | Stage::Golden | Stage::Prepare | Stage::Pack | Stage::Restore | Stage::Ssh
    )
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner())
}
