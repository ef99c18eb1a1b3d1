//! Groups the lines of a kernel log into reports, and recognizes a report of an unknown kind by its structure.
//!
//! The kernel marks neither the beginning nor the end of most reports. But nearly all have a call trace. So each trace
//! either belongs to the heading that awaits one, or reveals a report whose heading is among the lines before it.

use std::collections::VecDeque;
use std::time::Duration;

use super::finding::Finding;
use super::signs;
use crate::base::untrusted::console::harmless;

pub(super) const TRACE_BYTES_MAX: usize = 24 << 10;
const LINE_CHARS_MAX: usize = 300;
const RECENT_LINES: usize = 24;
/// The kernel prints a report in one go, so such a pause ends it.
const PAUSE: Duration = Duration::from_secs(1);
/// Before the trace, only a longer one does: a busy host can stop a guest between two lines.
const PAUSE_BEFORE_TRACE: Duration = Duration::from_secs(10);
/// `KERN_CRIT`. Drivers log ordinary errors one level below.
const CRITICAL: u32 = 2;

/// After these comes a trace that somebody has asked for, or that is part of a problem with a heading of its own.
const EXPECTED_TRACES: [&str; 6] = [
    "FAULT_INJECTION: forcing a failure",
    " invoked oom-killer: ",
    "NMI backtrace for cpu ",
    "Task dump for CPU ",
    "Stack dump where RCU GP kthread last ran",
    "sysrq: CPU",
];

/// A line of a console, a journal or `dmesg --raw`.
pub(super) struct LogLine<'a> {
    /// Without the priority.
    pub text: &'a str,
    /// Without the timestamp, too.
    pub message: &'a str,
    pub timestamp: Option<Duration>,
    /// The facility times eight, plus the level (syslog(2)). Only dmesg shows it.
    priority: Option<u32>,
}

impl<'a> LogLine<'a> {
    pub(super) fn parse(line: &'a str) -> Self {
        let parts = line.strip_prefix('<').and_then(|rest| rest.split_once('>'));
        let (priority, text) =
            parts.and_then(|(number, text)| Some((number.parse().ok()?, text))).unzip();
        let text = text.unwrap_or(line);
        // On a console, a kernel message may follow a program's unfinished line.
        let timestamp = parse_seconds(text).or_else(|| {
            let bracketed = text.split('[').skip(1).filter_map(|rest| rest.split_once(']'));
            bracketed
                .filter(|(inner, _)| inner.contains('.'))
                .find_map(|(inner, _)| parse_seconds(inner))
        });
        Self { text, message: signs::strip_prefixes(text), timestamp, priority }
    }

    /// Whether a program has written it to `/dev/kmsg`. The kernel lets none use its own facility.
    pub(super) fn is_from_program(&self) -> bool {
        self.priority.is_some_and(|priority| priority >= 8)
    }

    /// Whether it went through the kernel's log, and was not just printed on the console.
    pub(super) fn is_logged(&self) -> bool {
        self.timestamp.is_some() || self.priority.is_some()
    }

    /// Whether it is a frame or a row of registers. Most lines of a flood are, and none of them is a sign.
    pub(super) fn is_trace_body(&self) -> bool {
        let mut words = self.message.trim_start_matches("? ").split(' ');
        let first = words.next().unwrap_or_default();
        if matches!(first, "RAX:" | "RDX:" | "RBP:" | "R10:" | "R13:" | "<TASK>") {
            return true;
        }
        first.contains("+0x") && words.count() <= 2
    }

    fn is_separator(&self) -> bool {
        self.message.starts_with("==========")
    }
}

/// The seconds that a line begins with, in brackets or not.
pub(super) fn parse_seconds(line: &str) -> Option<Duration> {
    let number = line.trim_start_matches(['[', ' ']).split([']', ' ']).next()?;
    Duration::try_from_secs_f64(number.parse().ok()?).ok()
}

struct OpenReport {
    /// Collects the lines. `None` if nobody needs them.
    finding: Option<Finding>,
    awaits_trace: bool,
    /// Unless the next line begins its trace, the report has ended.
    ends_without_trace: bool,
}

#[derive(Default)]
pub(super) struct ReportTracker {
    open: Option<OpenReport>,
    /// The last lines since a pause, a rule or a trace.
    recent: VecDeque<String>,
    /// Whether `recent` still begins with the line after a rule, which is where a heading is.
    follows_separator: bool,
    last_timestamp: Option<Duration>,
    /// Findings with their whole traces, for the caller to take.
    pub ended: Vec<Finding>,
}

impl ReportTracker {
    /// The first step for each line.
    pub(super) fn advance_to(&mut self, line: &LogLine<'_>) {
        let pause = if self.awaits_trace() { PAUSE_BEFORE_TRACE } else { PAUSE };
        if line
            .timestamp
            .zip(self.last_timestamp)
            .is_some_and(|(now, last)| now.abs_diff(last) > pause)
        {
            self.end();
            self.forget_recent();
        } else if line.timestamp.is_some() && self.last_timestamp.is_none() {
            // This kernel stamps its lines, so the earlier ones were a program's.
            self.forget_recent();
        }
        self.last_timestamp = line.timestamp.or(self.last_timestamp);
        if let Some(report) = self.open.as_mut().filter(|_| line.is_logged())
            && std::mem::take(&mut report.ends_without_trace)
            && !line.message.starts_with("CPU: ")
            && !is_trace_start(line)
        {
            self.end();
        }
    }

    /// Keeps the report that has just begun from taking in the lines of another one.
    pub(super) fn end_unless_trace_follows(&mut self, heading: &LogLine<'_>) {
        if let Some(report) = &mut self.open {
            report.ends_without_trace = !is_trace_start(heading);
        }
    }

    pub(super) fn awaits_trace(&self) -> bool {
        self.open.as_ref().is_some_and(|report| report.awaits_trace)
    }

    /// The heading of an unknown report, if this line reveals one.
    pub(super) fn unknown_heading(&self, line: &LogLine<'_>) -> Option<String> {
        if self.awaits_trace() {
            return None;
        }
        if is_trace_start(line) {
            // `dump_stack` begins with the CPU, the task and the hardware.
            let messages = self.recent.iter().map(|text| signs::strip_prefixes(text));
            let mut said =
                messages.filter(|it| !it.is_empty()).take_while(|it| !it.starts_with("CPU: "));
            let heading = if self.follows_separator { said.next() } else { said.last() };
            return Some(heading.unwrap_or("a call trace without a message").to_owned());
        }
        let level = line.priority.filter(|_| !line.is_from_program())?;
        let is_urgent = level <= CRITICAL || line.message.starts_with("WARNING: ");
        (is_urgent && self.open.is_none() && !line.message.is_empty())
            .then(|| line.message.to_owned())
    }

    /// Begins a report at this line, unless it is a further heading of the open one, as an oops has.
    pub(super) fn begin(&mut self, mut finding: Option<Finding>, line: &LogLine<'_>) {
        if self.open.as_ref().is_some_and(|report| report.awaits_trace && report.finding.is_some())
        {
            return;
        }
        self.end();
        let is_failed_test = signs::is_failed_test(line.message);
        let first = if is_failed_test || is_trace_start(line) {
            Some(0)
        } else {
            // The explanation of a WARN follows this mark, and that of a BUG precedes it.
            self.recent
                .iter()
                .rposition(|text| text.contains("[ cut here ]"))
                .map(|at| at.saturating_sub(1))
        };
        if let Some((finding, first)) = finding.as_mut().zip(first) {
            self.recent.range(first..).for_each(|text| append_trace_line(&mut finding.trace, text));
        }
        self.forget_recent();
        let awaits_trace = !is_failed_test && !line.message.contains(signs::MEMORY_LEAKS);
        self.open = Some(OpenReport { finding, awaits_trace, ends_without_trace: false });
    }

    /// The last step for each line.
    pub(super) fn add(&mut self, line: &LogLine<'_>) {
        if let Some(finding) = self.open.as_mut().and_then(|report| report.finding.as_mut()) {
            append_trace_line(&mut finding.trace, line.text);
        }
        if line.is_trace_body() {
            self.forget_recent();
        } else if line.is_separator() || line.message.starts_with("---[ end ") {
            self.end();
            self.forget_recent();
            self.follows_separator = line.is_separator();
        } else if is_trace_start(line) || line.message == "</TASK>" {
            self.open.iter_mut().for_each(|report| report.awaits_trace = false);
            self.open.take_if(|report| report.finding.is_none() && !is_trace_start(line));
            self.forget_recent();
        } else if self.announces_trace(line.message) {
            self.expect_trace();
        } else if line.is_logged() || self.last_timestamp.is_none() {
            if self.recent.len() == RECENT_LINES {
                self.recent.pop_front();
                self.follows_separator = false;
            }
            self.recent.push_back(line.text.to_owned());
        }
    }

    pub(super) fn expect_trace(&mut self) {
        let finding = self.open.take().and_then(|report| report.finding);
        self.open = Some(OpenReport { finding, awaits_trace: true, ends_without_trace: false });
    }

    fn announces_trace(&self, message: &str) -> bool {
        // Hung tasks, stalls and SysRq keys list tasks in this form.
        let is_task = message.starts_with("task:") && message.contains(" state:");
        // A stock kernel probes registers that a VMM may lack. A module's function has the module's name in brackets.
        let is_probe =
            message.starts_with("unchecked MSR access error") && !message.ends_with("])");
        let is_of_lockdep = message == "stack backtrace:" && self.open.is_some();
        let is_expected = EXPECTED_TRACES.iter().any(|text| message.contains(text));
        is_task || is_probe || is_of_lockdep || is_expected && !message.contains("skipped")
    }

    pub(super) fn end(&mut self) {
        self.ended.extend(self.open.take().and_then(|report| report.finding));
    }

    fn forget_recent(&mut self) {
        self.recent.clear();
        self.follows_separator = false;
    }
}

fn is_trace_start(line: &LogLine<'_>) -> bool {
    matches!(line.message, "Call Trace:" | "Call trace:")
}

pub(super) fn append_trace_line(trace: &mut String, line: &str) {
    if trace.len() < TRACE_BYTES_MAX {
        trace.extend(harmless(line.trim_end().as_bytes()).chars().take(LINE_CHARS_MAX));
        trace.push('\n');
        if trace.len() >= TRACE_BYTES_MAX {
            trace.push_str("[the rest is in the console log]\n");
        }
    }
}
