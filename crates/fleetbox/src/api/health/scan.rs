//! Owns collecting findings from the lines of a console or log, in bounded memory. It must not read either.

use std::time::{Duration, SystemTime};

use super::check::AllowedHealth;
use super::{Ailment, Finding, signs};
use crate::base::untrusted::console::{harmless, uncoloured};

/// The most findings that are reported for one VM.
pub(super) const FINDINGS_MAX: usize = 100;
const TRACE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineSource {
    Console,
    /// Only selected lines, so there are no traces.
    Journal,
    KernelLog,
    /// The kernel log including the boot. Only oopses and bugs count: a boot on a busy host often stalls.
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
    zero: Option<SystemTime>,
    found: Vec<ScannedFinding>,
    /// The index of the finding whose trace is being read.
    tracing: Option<usize>,
}

impl HealthScan {
    pub(super) fn new(vm: &str, allowed: AllowedHealth) -> Self {
        Self {
            vm: vm.to_owned(),
            allowed,
            since: None,
            is_dead: false,
            source: LineSource::Console,
            zero: None,
            found: Vec::new(),
            tracing: None,
        }
    }

    /// Says where the next lines come from.
    pub(super) fn begin(&mut self, source: LineSource, zero: Option<SystemTime>) {
        self.source = source;
        self.zero = zero;
        self.is_dead = false;
        self.tracing = None;
    }

    pub(super) fn look(&mut self, line: &str) {
        let line = uncoloured(line);
        if line.contains("] Linux version ") {
            // Another boot counts from another time.
            self.begin(self.source, None);
        }
        if let Some((ailment, essence)) = signs::sign(&line)
            && (self.source != LineSource::BootLog
                || matches!(ailment, Ailment::Oops | Ailment::Bug))
        {
            self.is_dead |= ailment == Ailment::Panic;
            let finding = Finding { at: self.time_of(&line), ..self.finding(ailment, essence) };
            let is_new = self.add(finding);
            // One report often has several lines that are findings. The first gets the trace.
            if is_new && ailment.has_trace() && self.source != LineSource::Journal {
                self.tracing.get_or_insert(self.found.len() - 1);
            }
        }
        self.extend_trace(&line);
    }

    fn time_of(&self, line: &str) -> Option<SystemTime> {
        let at = self.zero?.checked_add(seconds(line)?)?;
        // The guest's clock may have jumped.
        (self.since <= Some(at) && at <= SystemTime::now()).then_some(at)
    }

    fn extend_trace(&mut self, line: &str) {
        let Some(index) = self.tracing else { return };
        let trace = &mut self.found[index].finding.trace;
        trace.extend(harmless(line.trim_end().as_bytes()).chars().take(300));
        trace.push('\n');
        // Sanitizers end their reports with a rule.
        let is_last = line.contains("---[ end ") || line.contains("==========");
        if is_last || trace.len() >= TRACE_BYTES_MAX {
            self.tracing = None;
        }
    }

    fn finding(&self, ailment: Ailment, line: &str) -> Finding {
        let line = harmless(line.as_bytes());
        Finding { vm: self.vm.clone(), ailment, line, at: None, trace: String::new() }
    }

    /// Adds a finding that is not a line of the guest.
    pub(super) fn report(&mut self, ailment: Ailment, text: &str) {
        self.add(self.finding(ailment, text));
    }

    /// Returns whether the finding was added.
    pub(super) fn add(&mut self, finding: Finding) -> bool {
        let is_journal = self.source == LineSource::Journal;
        if let Some(known) = self.found.iter_mut().find(|known| known.finding == finding) {
            // The journal's first time counts: unlike the console's, its clock is set right after a pause.
            if is_journal && !known.has_journal_time {
                known.has_journal_time = true;
                known.finding.at = finding.at.or(known.finding.at);
            }
            return false;
        }
        let class = FindingClass {
            ailment: finding.ailment,
            is_kernel_failure: finding.is_kernel_failure(),
            is_allowed: self.allowed.allows(&finding),
        };
        if self.found.len() >= FINDINGS_MAX {
            let count = |class| self.found.iter().filter(|known| known.class == class).count();
            if count(class) > 0 {
                return false;
            }
            // There are far fewer classes than places, so one of them has a finding to spare.
            if let Some(spare) = self.found.iter().rposition(|known| count(known.class) > 1) {
                self.found.remove(spare);
                self.tracing = None;
            }
        }
        self.found.push(ScannedFinding { finding, class, has_journal_time: is_journal });
        true
    }

    pub(super) fn has(&self, test: impl Fn(&Finding) -> bool) -> bool {
        self.found.iter().any(|known| test(&known.finding))
    }

    pub(super) fn findings(self) -> Vec<Finding> {
        self.found.into_iter().map(|known| known.finding).collect()
    }
}

/// The seconds that a line begins with, in brackets or not.
pub(super) fn seconds(line: &str) -> Option<Duration> {
    let number = line.trim_start_matches(['[', ' ']).split([']', ' ']).next()?;
    Duration::try_from_secs_f64(number.parse().ok()?).ok()
}
