//! Owns collecting findings from the lines of a console or log, in bounded memory. It must not read either.

use std::time::SystemTime;

use super::allowed::AllowedHealth;
use super::builds::BuildEvidence;
use super::finding::{Ailment, Finding};
use super::reports::{self, LogLine, ReportTracker};
use super::signs;
use crate::base::untrusted::console::{harmless, uncoloured};

/// The most findings that are reported for one VM.
pub(super) const FINDINGS_MAX: usize = 100;
/// How file systems begin the critical messages with which they react to an I/O error.
const FILE_SYSTEMS: [&str; 4] = ["EXT4-fs", "JBD2", "XFS (", "BTRFS"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineSource {
    Console,
    /// Only selected lines, so there are no traces.
    Journal,
    KernelLog,
    /// A log that includes the boot, so only [some findings](Finding::counts_during_boot) count.
    BootLog,
}

/// What a verdict can depend on. A flood of one class must not crowd out another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FindingClass {
    ailment: Ailment,
    is_kernel_failure: bool,
    is_allowed: bool,
}

struct ScannedFinding {
    finding: Finding,
    class: FindingClass,
    has_journal_time: bool,
    trace_source: Option<LineSource>,
}

pub(super) struct CurrentBoot {
    pub id: String,
    /// Whether its console leaves out warnings.
    pub is_quiet: bool,
}

pub(super) struct HealthScan {
    vm: String,
    allowed: AllowedHealth,
    /// The time of the mark.
    pub since: Option<SystemTime>,
    /// Whether the console ends with a panic that no boot has followed.
    pub is_dead: bool,
    source: LineSource,
    /// The time from which the stamps of the lines count.
    timestamp_origin: Option<SystemTime>,
    entries: Vec<ScannedFinding>,
    reports: ReportTracker,
    /// Whether a line may be a program's rather than the kernel's, which only dmesg can tell.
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

    /// Says where the next lines come from.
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

    pub(super) fn scan_line(&mut self, line: &str) {
        let line = uncoloured(line);
        let line = LogLine::parse(&line);
        if line.text.contains("] Linux version ") {
            // Another boot counts from another time.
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

    fn classify(&mut self, line: &LogLine<'_>) -> Option<Finding> {
        if let Some((ailment, message)) = signs::recognize(line.text) {
            if signs::is_ambiguous(message) {
                self.has_ambiguous_line = true;
                if line.is_from_program() {
                    // The console and the journal were read first, and do not show who wrote a line.
                    let shown = harmless(message.as_bytes());
                    self.entries.retain(|known| !known.finding.line.ends_with(&shown));
                }
                if line.is_from_program() || !line.is_logged() {
                    return None;
                }
            }
            return Some(self.new_finding(ailment, message));
        }
        if line.is_logged() && signs::is_failed_test(line.message) {
            return Some(self.new_finding(Ailment::Bug, line.message));
        }
        // In Linux 6.1, x86 names only the exception. After a BUG, that line is no second finding.
        if line.message.contains(": 0000 [#") && !self.reports.awaits_trace() {
            return Some(self.new_finding(Ailment::Oops, line.message));
        }
        let heading = self.reports.unknown_heading(line)?;
        let is_of_file_system = FILE_SYSTEMS.iter().any(|prefix| heading.starts_with(prefix));
        let is_explained =
            is_of_file_system && self.any_finding(|it| it.ailment == Ailment::IoError);
        (!is_explained).then(|| self.new_finding(Ailment::KernelReport, &heading))
    }

    fn record_logged_finding(&mut self, mut finding: Finding, line: &LogLine<'_>) {
        finding.at = self.time_of(line);
        let counts = self.source != LineSource::BootLog || finding.counts_during_boot();
        if counts {
            self.is_dead |= finding.ailment == Ailment::Panic;
            self.add(finding.clone());
        }
        if finding.ailment.has_trace() && self.source != LineSource::Journal {
            // A quiet console shows only a part of a report, so each source gets one chance to complete it.
            let known = self.entries.iter_mut().find(|known| counts && known.finding == finding);
            let is_wanted =
                known.is_some_and(|it| it.trace_source.replace(self.source) != Some(self.source));
            let could_hide_another = self.could_hide_another(&finding);
            self.reports.begin(is_wanted.then_some(finding), line);
            if could_hide_another {
                self.reports.end_unless_trace_follows(line);
            }
        }
    }

    /// Whether the finding is allowed, and may be just one line. A later trace or a taint may then come from another problem,
    /// which must not be allowed along with it.
    fn could_hide_another(&self, finding: &Finding) -> bool {
        self.allowed.allows(finding) && signs::may_be_one_line(finding.ailment, &finding.line)
    }

    /// Whether a finding of this kind can account for a change in the kernel's state.
    pub(super) fn is_explained_by(&self, kind: impl Fn(&Finding) -> bool) -> bool {
        self.any_finding(|finding| kind(finding) && !self.could_hide_another(finding))
    }

    fn time_of(&self, line: &LogLine<'_>) -> Option<SystemTime> {
        let at = self.timestamp_origin?.checked_add(line.timestamp?)?;
        // The guest's clock may have jumped.
        (self.since <= Some(at) && at <= SystemTime::now()).then_some(at)
    }

    fn store_traces(&mut self) {
        while let Some(ended) = self.reports.ended.pop() {
            if let Some(known) = self.entries.iter_mut().find(|known| known.finding == ended)
                && ended.trace.len() > known.finding.trace.len()
            {
                known.finding.trace = ended.trace;
            }
        }
    }

    fn end_report(&mut self) {
        self.reports.end();
        self.store_traces();
        self.reports = ReportTracker::default();
    }

    /// Takes the next call trace for the rest of a known report.
    pub(super) fn expect_trace(&mut self) {
        self.reports.expect_trace();
    }

    /// Gives kmemleak's finding the list of leaks.
    pub(super) fn add_leaks(&mut self, list: &str) {
        self.end_report();
        let mut findings = self.entries.iter_mut().map(|known| &mut known.finding);
        if let Some(finding) = findings.find(|it| it.line.contains(signs::MEMORY_LEAKS))
            && !list.trim().is_empty()
        {
            finding.trace.clear();
            list.lines().for_each(|line| reports::append_trace_line(&mut finding.trace, line));
        }
    }

    fn new_finding(&self, ailment: Ailment, line: &str) -> Finding {
        let line = harmless(line.as_bytes());
        Finding { vm: self.vm.clone(), ailment, line, at: None, trace: String::new() }
    }

    /// Adds a finding that is not a line of the guest.
    pub(super) fn report(&mut self, ailment: Ailment, text: &str) {
        self.add(self.new_finding(ailment, text));
    }

    pub(super) fn add(&mut self, finding: Finding) {
        let is_journal = self.source == LineSource::Journal;
        if let Some(known) = self.entries.iter_mut().find(|known| known.finding == finding) {
            // The journal's first time counts: unlike the console's, its clock is set right after a pause.
            if is_journal && !known.has_journal_time {
                known.has_journal_time = true;
                known.finding.at = finding.at.or(known.finding.at);
            }
            return;
        }
        let class = FindingClass {
            ailment: finding.ailment,
            is_kernel_failure: finding.is_kernel_failure(),
            is_allowed: self.allowed.allows(&finding),
        };
        if self.entries.len() >= FINDINGS_MAX {
            let count = |class| self.entries.iter().filter(|known| known.class == class).count();
            if count(class) > 0 {
                return;
            }
            // There are far fewer classes than places, so one of them has a finding to spare.
            if let Some(spare) = self.entries.iter().rposition(|known| count(known.class) > 1) {
                self.entries.remove(spare);
            }
        }
        self.entries.push(ScannedFinding {
            finding,
            class,
            has_journal_time: is_journal,
            trace_source: None,
        });
    }

    pub(super) fn any_finding(&self, test: impl Fn(&Finding) -> bool) -> bool {
        self.entries.iter().any(|known| test(&known.finding))
    }

    pub(super) fn findings(mut self) -> Vec<Finding> {
        self.end_report();
        self.entries.into_iter().map(|known| known.finding).collect()
    }
}
