//! Groups the lines of a kernel log into *reports*, such as an oops or a warning. This gives each finding its call
//! trace, and it detects reports whose wording fleetbox does not know. A typical report looks like this:
//!
//! ```text
//! WARNING: CPU: 0 PID: 7 at acme.c:12     the heading
//! CPU: 0 PID: 7 Comm: insmod
//! Call Trace:                             the start of the trace
//!  <TASK>
//!  start+0x1/0x2 [acme]                   the body of the trace
//!  </TASK>
//! ---[ end trace 0 ]---
//! ```
//!
//! The kernel marks neither the beginning nor the end of most reports, but nearly all contain a call trace. After a
//! known heading, [`ReportTracker`] *awaits* that trace. A trace that is not awaited reveals a report of an unknown
//! kind, and its heading must be among the lines just before it.

use std::collections::VecDeque;
use std::time::Duration;

use super::finding::Finding;
use super::signs;
use crate::base::untrusted::console::harmless;

pub(super) const TRACE_BYTES_MAX: usize = 24 << 10;
const LINE_CHARS_MAX: usize = 300;
/// How many lines before a call trace are kept, to find its heading.
const RECENT_LINES: usize = 24;
/// The kernel prints a report all at once, so a pause of this length between two lines ends it.
const PAUSE: Duration = Duration::from_secs(1);
/// While a report awaits its trace, it takes a longer pause to end it. A busy host can stall a guest between two lines,
/// and the trace would then count as a second report.
const PAUSE_BEFORE_TRACE: Duration = Duration::from_secs(10);
/// `KERN_CRIT`. Lower numbers are more severe, and drivers log ordinary errors at 3.
const CRITICAL: u32 = 2;
/// The lowest priority with a facility other than the kernel's.
const FIRST_USER_PRIORITY: u32 = 8;

/// Messages that announce a call trace which is not a problem of its own. Either the trace was asked for, or it is part
/// of a problem that has its own heading.
const EXPECTED_TRACES: [&str; 6] = [
    "FAULT_INJECTION: forcing a failure",
    " invoked oom-killer: ",
    "NMI backtrace for cpu ",
    "Task dump for CPU ",
    "Stack dump where RCU GP kthread last ran",
    "sysrq: CPU",
];

/// A line from a console, a journal or `dmesg --raw`, such as `<4>[   12.345678] message`.
pub(super) struct LogLine<'a> {
    /// The line without the priority.
    pub text: &'a str,
    /// The line without the priority, the timestamp and any other prefix.
    pub message: &'a str,
    pub timestamp: Option<Duration>,
    /// The facility times eight, plus the level (syslog(2)). Only lines from the kernel log have one.
    priority: Option<u32>,
}

impl<'a> LogLine<'a> {
    pub(super) fn parse(line: &'a str) -> Self {
        let (priority, text) = match split_priority(line) {
            Some((priority, text)) => (Some(priority), text),
            None => (None, line),
        };
        let timestamp = parse_seconds(text).or_else(|| find_inner_timestamp(text));
        Self { text, message: signs::strip_prefixes(text), timestamp, priority }
    }

    /// Whether a program has written the line to `/dev/kmsg`. The kernel lets no program use the kernel's facility, 0.
    pub(super) fn is_from_program(&self) -> bool {
        self.priority.is_some_and(|priority| priority >= FIRST_USER_PRIORITY)
    }

    /// Whether the line went through the kernel's log, and was not just printed on the console by a program.
    pub(super) fn is_logged(&self) -> bool {
        self.timestamp.is_some() || self.priority.is_some()
    }

    /// Whether this is a stack frame or a row of registers. Such a line never shows a problem by itself, and a flood of
    /// reports consists mostly of them, so they are not searched for known wordings.
    pub(super) fn is_trace_body(&self) -> bool {
        // The kernel puts a question mark before a frame that it is not sure of.
        let mut words = self.message.trim_start_matches("? ").split(' ');
        let first = words.next().unwrap_or_default();
        if matches!(first, "RAX:" | "RDX:" | "RBP:" | "R10:" | "R13:" | "<TASK>") {
            return true;
        }
        // A frame has the form `function+0x1/0x2 [module]`.
        first.contains("+0x") && words.count() <= 2
    }

    fn is_trace_start(&self) -> bool {
        matches!(self.message, "Call Trace:" | "Call trace:")
    }

    /// Whether this is a line of equals signs, with which sanitizers and lockdep frame their reports.
    fn is_separator(&self) -> bool {
        self.message.starts_with("==========")
    }
}

/// Splits `<4>text` into the priority and the text.
fn split_priority(line: &str) -> Option<(u32, &str)> {
    let (number, text) = line.strip_prefix('<')?.split_once('>')?;
    Some((number.parse().ok()?, text))
}

/// Parses the number of seconds that a line begins with, in brackets or not.
pub(super) fn parse_seconds(line: &str) -> Option<Duration> {
    let number = line.trim_start_matches(['[', ' ']).split([']', ' ']).next()?;
    Duration::try_from_secs_f64(number.parse().ok()?).ok()
}

/// Finds a timestamp such as `[ 12.3]` in the middle of a line. On a console, a kernel message may follow a program's
/// unfinished line, such as a login prompt.
fn find_inner_timestamp(text: &str) -> Option<Duration> {
    for after_bracket in text.split('[').skip(1) {
        // Without a decimal point, the number could be a process ID, as in `systemd[1]`.
        if let Some((inner, _)) = after_bracket.split_once(']')
            && inner.contains('.')
            && let Some(timestamp) = parse_seconds(inner)
        {
            return Some(timestamp);
        }
    }
    None
}

/// The report that the current lines belong to.
struct OpenReport {
    /// The finding whose trace collects the lines. `None` if the lines are not needed.
    finding: Option<Finding>,
    /// Whether the report's call trace is still to come.
    awaits_trace: bool,
    /// Whether the report ends at the next kernel message, unless that message begins its call trace.
    ends_without_trace: bool,
}

/// Follows the reports in one log. For each line, the caller calls [`Self::advance_to`], then [`Self::begin`] if the
/// line has produced a finding, and then [`Self::add`].
#[derive(Default)]
pub(super) struct ReportTracker {
    open: Option<OpenReport>,
    /// The last lines since a pause, a separator or a trace. If a trace comes next, they contain its heading.
    recent: VecDeque<String>,
    /// Whether `recent` begins directly after a separator. Its first line is then the heading.
    follows_separator: bool,
    last_timestamp: Option<Duration>,
    /// The findings whose reports have ended, with their traces, for the caller to take.
    pub ended: Vec<Finding>,
}

impl ReportTracker {
    /// Ends the open report if this line cannot be part of it.
    pub(super) fn advance_to(&mut self, line: &LogLine<'_>) {
        if let Some(timestamp) = line.timestamp {
            let longest_pause = if self.awaits_trace() { PAUSE_BEFORE_TRACE } else { PAUSE };
            match self.last_timestamp {
                Some(last) if timestamp.abs_diff(last) > longest_pause => {
                    self.end();
                    self.forget_recent();
                }
                Some(_) => {}
                // This kernel puts timestamps on its messages, so the earlier lines came from programs.
                None => self.forget_recent(),
            }
            self.last_timestamp = Some(timestamp);
        }

        if line.is_logged()
            && let Some(report) = &mut self.open
            && report.ends_without_trace
        {
            report.ends_without_trace = false;
            // The kernel's `dump_stack` prints a line about the CPU before the trace itself.
            let begins_trace = line.message.starts_with("CPU: ") || line.is_trace_start();
            if !begins_trace {
                self.end();
            }
        }
    }

    /// Makes the report that has just begun at `heading` end there, unless its call trace follows directly. It then
    /// cannot swallow the lines of a later report.
    pub(super) fn end_unless_trace_follows(&mut self, heading: &LogLine<'_>) {
        if let Some(report) = &mut self.open {
            report.ends_without_trace = !heading.is_trace_start();
        }
    }

    pub(super) fn awaits_trace(&self) -> bool {
        self.open.as_ref().is_some_and(|report| report.awaits_trace)
    }

    /// If this line reveals a report of an unknown kind, returns that report's heading.
    pub(super) fn unknown_heading(&self, line: &LogLine<'_>) -> Option<String> {
        if self.awaits_trace() {
            return None;
        }
        if line.is_trace_start() {
            let heading = self.recent_heading().unwrap_or("a call trace without a message");
            return Some(heading.to_owned());
        }

        // Without a trace, only a severe message from the kernel itself counts. Its priority is then just its level.
        // While a report is open, such a message is taken as part of it.
        let level = line.priority?;
        if line.is_from_program() || self.open.is_some() || line.message.is_empty() {
            return None;
        }
        let is_severe = level <= CRITICAL || line.message.starts_with("WARNING: ");
        is_severe.then(|| line.message.to_owned())
    }

    /// Picks the heading for a call trace from the lines before it: the first one after a separator, or else the last.
    fn recent_heading(&self) -> Option<&str> {
        let messages = self.recent.iter().map(|text| signs::strip_prefixes(text));
        // From the line about the CPU on, `dump_stack` only describes the task and the hardware.
        let mut candidates = messages
            .filter(|message| !message.is_empty())
            .take_while(|message| !message.starts_with("CPU: "));
        if self.follows_separator { candidates.next() } else { candidates.last() }
    }

    /// Begins a report at this line. If a `finding` is given, the report's lines are collected in its trace.
    pub(super) fn begin(&mut self, mut finding: Option<Finding>, line: &LogLine<'_>) {
        // An oops has several headings before its trace. The later ones belong to the report that is being collected.
        if let Some(report) = &self.open
            && report.awaits_trace
            && report.finding.is_some()
        {
            return;
        }
        self.end();

        if let Some(finding) = &mut finding
            && let Some(first) = self.first_recent_line_of_report(line)
        {
            for text in self.recent.range(first..) {
                append_trace_line(&mut finding.trace, text);
            }
        }
        self.forget_recent();

        // No trace follows a failed test or kmemleak's count of leaks. If the report awaited one, it would swallow the
        // trace of the next problem.
        let has_no_trace =
            signs::is_failed_test(line.message) || line.message.contains(signs::MEMORY_LEAKS);
        self.open =
            Some(OpenReport { finding, awaits_trace: !has_no_trace, ends_without_trace: false });
    }

    /// A report can begin before the line that reveals it. Returns the index in `recent` at which it does.
    fn first_recent_line_of_report(&self, line: &LogLine<'_>) -> Option<usize> {
        // A KUnit test explains its failure before its result, and an unknown report is only revealed by its trace.
        if signs::is_failed_test(line.message) || line.is_trace_start() {
            return Some(0);
        }
        // A WARN has its explanation after the line `cut here`, but a BUG has it in the line before.
        let cut_here = self.recent.iter().rposition(|text| text.contains("[ cut here ]"))?;
        Some(cut_here.saturating_sub(1))
    }

    /// Appends the line to the open report, and updates what is expected next.
    pub(super) fn add(&mut self, line: &LogLine<'_>) {
        if let Some(report) = &mut self.open
            && let Some(finding) = &mut report.finding
        {
            append_trace_line(&mut finding.trace, line.text);
        }

        if line.is_trace_body() {
            self.forget_recent();
        } else if line.is_separator() || line.message.starts_with("---[ end ") {
            self.end();
            self.forget_recent();
            self.follows_separator = line.is_separator();
        } else if line.is_trace_start() {
            // The awaited trace has come. Another one would be a new report.
            if let Some(report) = &mut self.open {
                report.awaits_trace = false;
            }
            self.forget_recent();
        } else if line.message == "</TASK>" {
            self.end_trace();
        } else if self.announces_trace(line.message) {
            self.expect_trace();
        } else if line.is_logged() || self.last_timestamp.is_none() {
            // Any kernel message may turn out to be a heading. In a log without timestamps, any line may be one.
            self.remember(line);
        }
    }

    /// Handles the end of a call trace. A report whose lines are collected stays open, since more of it may follow.
    fn end_trace(&mut self) {
        if let Some(report) = &mut self.open {
            report.awaits_trace = false;
            if report.finding.is_none() {
                self.open = None;
            }
        }
        self.forget_recent();
    }

    /// Makes the next call trace part of the open report, or ignores that trace if no report is open.
    pub(super) fn expect_trace(&mut self) {
        let finding = self.open.take().and_then(|report| report.finding);
        self.open = Some(OpenReport { finding, awaits_trace: true, ends_without_trace: false });
    }

    /// Whether this message is followed by a call trace that is not a new problem.
    fn announces_trace(&self, message: &str) -> bool {
        // Hung task reports, stall reports and SysRq keys list tasks in this form, each with its trace.
        let is_task = message.starts_with("task:") && message.contains(" state:");
        // A stock kernel probes registers that a VMM may lack. If a module does so, the line ends with the module's
        // name in brackets, and it does count.
        let is_register_probe =
            message.starts_with("unchecked MSR access error") && !message.ends_with("])");
        // One lockdep report can contain several traces.
        let continues_lockdep = message == "stack backtrace:" && self.open.is_some();
        // No trace follows a line such as `NMI backtrace for cpu 1 skipped`.
        let is_expected = EXPECTED_TRACES.iter().any(|text| message.contains(text))
            && !message.contains("skipped");
        is_task || is_register_probe || continues_lockdep || is_expected
    }

    /// Ends the open report, and moves its finding to `ended`.
    pub(super) fn end(&mut self) {
        if let Some(report) = self.open.take()
            && let Some(finding) = report.finding
        {
            self.ended.push(finding);
        }
    }

    fn remember(&mut self, line: &LogLine<'_>) {
        if self.recent.len() == RECENT_LINES {
            self.recent.pop_front();
            self.follows_separator = false;
        }
        self.recent.push_back(line.text.to_owned());
    }

    fn forget_recent(&mut self) {
        self.recent.clear();
        self.follows_separator = false;
    }
}

/// Appends a line to a trace, with control characters escaped. Both the line and the whole trace are limited in length.
pub(super) fn append_trace_line(trace: &mut String, line: &str) {
    if trace.len() >= TRACE_BYTES_MAX {
        return;
    }
    trace.extend(harmless(line.trim_end().as_bytes()).chars().take(LINE_CHARS_MAX));
    trace.push('\n');
    if trace.len() >= TRACE_BYTES_MAX {
        trace.push_str("[the rest is in the console log]\n");
    }
}
