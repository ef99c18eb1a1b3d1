//! Collects the *findings* of a health check, problems such as an oops or a failed unit, from the lines of a guest's
//! logs. Nothing here does I/O.
//!
//! One [`HealthScan`] is given the console, the journal and the kernel log in turn. The same problem usually appears in
//! several of them, so equal findings are merged, and each source adds what it knows best: the time, the full call
//! trace, or the author of a line. A guest can log without end, so the number of findings is bounded.
//!
//! `signs` recognizes a problem by the wording of one line. `reports` groups lines into multi-line kernel reports.

use std::time::SystemTime;

use super::allowed::AllowedHealth;
use super::builds::BuildEvidence;
use super::finding::{Ailment, Finding};
use super::reports::{self, LogLine, ReportTracker};
use super::signs;
use crate::base::untrusted::console::{harmless, uncoloured};

/// The most findings that are reported for one VM.
pub(super) const FINDINGS_MAX: usize = 100;
/// The prefixes of the critical messages with which file systems react to an I/O error.
const FILE_SYSTEMS: [&str; 4] = ["EXT4-fs", "JBD2", "XFS (", "BTRFS"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineSource {
    Console,
    /// The guest only sends the journal lines that match a known wording, so there are no call traces.
    Journal,
    KernelLog,
    /// A log that includes the boot, so only [some findings](Finding::counts_during_boot) count.
    BootLog,
}

/// Everything about a finding that can affect a test's verdict. Even a full list keeps one finding of each class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FindingClass {
    ailment: Ailment,
    is_kernel_failure: bool,
    is_allowed: bool,
}

struct ScannedFinding {
    finding: Finding,
    class: FindingClass,
    /// Whether the journal has shown this finding, and has had its chance to set the time.
    has_journal_time: bool,
    /// The last source from which the finding's call trace was collected.
    trace_source: Option<LineSource>,
}

/// The boot that the guest was in when it answered.
pub(super) struct CurrentBoot {
    pub id: String,
    /// Whether its console's log level is too low to show warnings.
    pub is_quiet: bool,
}

pub(super) struct HealthScan {
    /// The VM's label.
    vm: String,
    /// The user's patterns for expected problems. An *allowed* finding is still collected, but fails no test.
    allowed: AllowedHealth,
    /// The time from which the check counts problems.
    pub since: Option<SystemTime>,
    /// Whether the current source has shown a panic, and no boot after it.
    pub is_dead: bool,
    source: LineSource,
    /// The time from which the current source's timestamps count, if that is known.
    timestamp_origin: Option<SystemTime>,
    entries: Vec<ScannedFinding>,
    reports: ReportTracker,
    /// Whether a line looked like a problem, but may have been written by a program rather than the kernel. Only the
    /// kernel log shows the author, so it must then be read.
    pub has_ambiguous_line: bool,
    pub builds: BuildEvidence,
    /// `None` until the guest has answered.
    pub boot: Option<CurrentBoot>,
}

impl HealthScan {
    pub(super) fn new(vm: &str, allowed: AllowedHealth) -> Self {
        Self {
            vm: vm.to_owned(),
            allowed,
            since: None,
            is_dead: false,
            source: LineSource::Console,
            timestamp_origin: None,
            entries: Vec::new(),
            reports: ReportTracker::default(),
            has_ambiguous_line: false,
            builds: BuildEvidence::default(),
            boot: None,
        }
    }

    /// Sets where the next lines come from, and the time from which their timestamps count.
    pub(super) fn begin_source(
        &mut self,
        source: LineSource,
        timestamp_origin: Option<SystemTime>,
    ) {
        self.source = source;
        self.timestamp_origin = timestamp_origin;
        self.is_dead = false;
        self.end_report();
    }

    /// Processes the next line of the current source.
    pub(super) fn scan_line(&mut self, line: &str) {
        let line = uncoloured(line);
        let line = LogLine::parse(&line);
        if line.text.contains("] Linux version ") {
            // A new boot has begun. Its timestamps start again at zero, at a time that is not known.
            self.begin_source(self.source, None);
        }
        self.builds.note_message(line.message);

        self.reports.advance_to(&line);
        if !line.is_trace_body()
            && let Some(finding) = self.classify(&line)
        {
            self.record_logged_finding(finding, &line);
        }
        self.reports.add(&line);
        self.store_traces();
    }

    /// Returns the problem that this line shows, if any.
    fn classify(&mut self, line: &LogLine<'_>) -> Option<Finding> {
        if let Some((ailment, message)) = signs::recognize(line.text) {
            return self.classify_known_wording(ailment, message, line);
        }
        if line.is_logged() && signs::is_failed_test(line.message) {
            return Some(self.new_finding(Ailment::Bug, line.message));
        }
        // On x86, Linux 6.1 heads an oops with just the exception's name, as in `stack segment: 0000 [#1]`. Such a line
        // also follows a BUG, but it is then part of that report.
        if line.message.contains(": 0000 [#") && !self.reports.awaits_trace() {
            return Some(self.new_finding(Ailment::Oops, line.message));
        }

        let heading = self.reports.unknown_heading(line)?;
        // A file system's reaction to an I/O error is not a second problem.
        let is_from_file_system = FILE_SYSTEMS.iter().any(|prefix| heading.starts_with(prefix));
        if is_from_file_system && self.any_finding(|finding| finding.ailment == Ailment::IoError) {
            return None;
        }
        Some(self.new_finding(Ailment::KernelReport, &heading))
    }

    /// Returns the finding for a message with a known wording, unless a program has written that wording by chance.
    fn classify_known_wording(
        &mut self,
        ailment: Ailment,
        message: &str,
        line: &LogLine<'_>,
    ) -> Option<Finding> {
        // `acme: BUG: no buffer` is a problem if a driver logs it, but `testing BUG: 1234` from a test program is not.
        if signs::is_ambiguous(message) {
            self.has_ambiguous_line = true;
            if line.is_from_program() {
                // Only the kernel log shows this. The console and the journal were scanned before it, so they may have
                // turned the same line into a finding, which is now withdrawn.
                let escaped = harmless(message.as_bytes());
                self.entries.retain(|entry| !entry.finding.line.ends_with(&escaped));
                return None;
            }
            if !line.is_logged() {
                // A program has printed it directly on the console.
                return None;
            }
        }
        Some(self.new_finding(ailment, message))
    }

    /// Adds the finding that `line` shows, and starts collecting its call trace if it has one. The journal's lines are
    /// filtered and contain no traces, so they begin no report.
    fn record_logged_finding(&mut self, mut finding: Finding, line: &LogLine<'_>) {
        finding.at = self.time_of(line);
        let counts = self.source != LineSource::BootLog || finding.counts_during_boot();
        if counts {
            self.is_dead |= finding.ailment == Ailment::Panic;
            self.add(finding.clone());
        }
        if !finding.ailment.has_trace() || self.source == LineSource::Journal {
            return;
        }

        // A report begins even if its lines are not needed. Otherwise its call trace would count as an unknown report.
        let needs_lines = counts && self.claim_trace(&finding);
        let could_hide_another = self.could_hide_another(&finding);
        self.reports.begin(needs_lines.then_some(finding), line);
        if could_hide_another {
            self.reports.end_unless_trace_follows(line);
        }
    }

    /// Returns whether the finding's trace should be collected from the current source, and notes that it has been.
    ///
    /// A quiet console shows only part of a report, so each source gets one chance to provide a longer trace.
    fn claim_trace(&mut self, finding: &Finding) -> bool {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.finding == *finding) else {
            return false;
        };
        let is_new_source = entry.trace_source != Some(self.source);
        entry.trace_source = Some(self.source);
        is_new_source
    }

    /// Whether the user has allowed this finding, and it may consist of just one line. A later call trace or taint flag
    /// may then come from a different problem, which must not be allowed along with it.
    fn could_hide_another(&self, finding: &Finding) -> bool {
        self.allowed.allows(finding) && signs::may_be_one_line(finding.ailment, &finding.line)
    }

    /// Whether a finding that passes `is_cause` accounts for a change in the kernel's state, such as a new taint flag.
    pub(super) fn is_explained_by(&self, is_cause: impl Fn(&Finding) -> bool) -> bool {
        self.any_finding(|finding| is_cause(finding) && !self.could_hide_another(finding))
    }

    /// Converts the line's timestamp to the host's time.
    fn time_of(&self, line: &LogLine<'_>) -> Option<SystemTime> {
        let time = self.timestamp_origin?.checked_add(line.timestamp?)?;
        // The guest's clock may have jumped, so a time outside the period of the check is discarded.
        let is_plausible =
            self.since.is_none_or(|since| since <= time) && time <= SystemTime::now();
        is_plausible.then_some(time)
    }

    /// Attaches the traces of the reports that have ended to their findings. Each finding keeps its longest trace.
    fn store_traces(&mut self) {
        while let Some(ended) = self.reports.ended.pop() {
            if let Some(entry) = self.entries.iter_mut().find(|entry| entry.finding == ended)
                && ended.trace.len() > entry.finding.trace.len()
            {
                entry.finding.trace = ended.trace;
            }
        }
    }

    fn end_report(&mut self) {
        self.reports.end();
        self.store_traces();
        self.reports = ReportTracker::default();
    }

    /// Treats the next call trace as the rest of a known report, rather than as a new finding.
    pub(super) fn expect_trace(&mut self) {
        self.reports.expect_trace();
    }

    /// Makes the list of leaks from debugfs the trace of kmemleak's finding, because kmemleak only logs their number.
    pub(super) fn add_leaks(&mut self, list: &str) {
        self.end_report();
        let mut findings = self.entries.iter_mut().map(|entry| &mut entry.finding);
        if let Some(finding) = findings.find(|finding| finding.line.contains(signs::MEMORY_LEAKS))
            && !list.trim().is_empty()
        {
            finding.trace.clear();
            for line in list.lines() {
                reports::append_trace_line(&mut finding.trace, line);
            }
        }
    }

    fn new_finding(&self, ailment: Ailment, line: &str) -> Finding {
        let line = harmless(line.as_bytes());
        Finding { vm: self.vm.clone(), ailment, line, at: None, trace: String::new() }
    }

    /// Adds a finding with fleetbox's own text, for a problem that is not a line in a log. This is unrelated to the
    /// kernel reports in `reports`.
    pub(super) fn report(&mut self, ailment: Ailment, text: &str) {
        self.add(self.new_finding(ailment, text));
    }

    /// Adds a finding, or merges it with an equal one.
    pub(super) fn add(&mut self, finding: Finding) {
        let is_journal = self.source == LineSource::Journal;
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.finding == finding) {
            // The time of its first occurrence in the journal is preferred. The journal uses the wall clock, which is
            // corrected after the VM has been paused, whereas the console's timestamps are not.
            if is_journal && !entry.has_journal_time {
                entry.has_journal_time = true;
                entry.finding.at = finding.at.or(entry.finding.at);
            }
            return;
        }

        let class = FindingClass {
            ailment: finding.ailment,
            is_kernel_failure: finding.is_kernel_failure(),
            is_allowed: self.allowed.allows(&finding),
        };
        // A flood of allowed or minor findings must not crowd out one that would change the verdict. So a full list
        // still accepts the first finding of a class, and drops the last one whose class has another.
        if self.entries.len() >= FINDINGS_MAX {
            if self.count_of(class) > 0 {
                return;
            }
            // There are fewer classes than `FINDINGS_MAX`, so this always finds one.
            let spare = self.entries.iter().rposition(|entry| self.count_of(entry.class) > 1);
            if let Some(index) = spare {
                self.entries.remove(index);
            }
        }
        self.entries.push(ScannedFinding {
            finding,
            class,
            has_journal_time: is_journal,
            trace_source: None,
        });
    }

    fn count_of(&self, class: FindingClass) -> usize {
        self.entries.iter().filter(|entry| entry.class == class).count()
    }

    pub(super) fn any_finding(&self, predicate: impl Fn(&Finding) -> bool) -> bool {
        self.entries.iter().any(|entry| predicate(&entry.finding))
    }

    /// Ends the scan. The result includes the allowed findings.
    pub(super) fn findings(mut self) -> Vec<Finding> {
        self.end_report();
        self.entries.into_iter().map(|entry| entry.finding).collect()
    }
}
