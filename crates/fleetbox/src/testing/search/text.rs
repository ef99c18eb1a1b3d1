//! Formats a [`SearchReport`] as text.
//!
//! [`SearchReport::summary`] is the full report for a person to read. The `Display` output of a report with a
//! *finding*, a fault plan that has failed, is a valid plan file, with the details in comment lines.

use std::fmt;

use super::report::{Anomaly, FailingPlan, SearchCoverage, SearchReport};
use crate::base::untrusted::secrets;
use crate::ssh::shell_word;

const TIMELINE_LINES_MAX: usize = 30;
/// With fewer successful operations, the report says that the test was unlikely to find a rare race.
const THIN_EVIDENCE_OPERATIONS: usize = 1000;

impl SearchReport {
    /// Returns the full report: the outcome, the finding, what was covered, and the warnings.
    #[must_use]
    pub fn summary(&self) -> String {
        let headline = match &self.finding {
            Some(finding) => finding.description(),
            None => format!("{}: {self}", self.outcome()),
        };
        let mut lines = vec![headline];
        if self.plans > 0 {
            lines.extend(self.coverage.lines());
        }
        lines.extend(self.inconclusive.iter().map(|reason| format!("no verdict: {reason}")));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));

        if let Some(finding) = &self.finding {
            if let Some(page) = &finding.page {
                lines.push(format!("failure page: {}", page.display()));
            }
            if let Some(file) = &finding.plan_file {
                lines.push(format!(
                    "to test a fix, add: --plan {}",
                    shell_word(&file.to_string_lossy())
                ));
            }
        }
        secrets::redacted(&lines.join("\n"))
    }
}

impl FailingPlan {
    /// Describes the finding: the failure, the operations that show it, the run's timeline and the plan.
    pub(super) fn description(&self) -> String {
        let mut lines = vec![format!("failed: {} in {}", self.kind, self.origin)];
        lines.extend(self.message.lines().map(|line| format!("  {line}")));
        lines.extend(self.operations.iter().map(|line| format!("    {line}")));
        if let Some(option) = self.option_that_allows_it() {
            lines.push(format!("  hint: if your system permits this, use {option}"));
        }

        let timeline = self.history.log().timeline();
        if !timeline.is_empty() {
            lines.push("what happened, on the same clock:".to_owned());
            lines.extend(timeline.iter().take(TIMELINE_LINES_MAX).map(|line| format!("  {line}")));
            if timeline.len() > TIMELINE_LINES_MAX {
                lines.push("  ...".to_owned());
            }
        }

        if self.repeats > 0 {
            lines.push(format!(
                "plan, which failed in {} of {} repeats:",
                self.failures, self.repeats
            ));
        } else if !self.plan.steps().is_empty() {
            lines.push("plan:".to_owned());
        }
        lines.extend(self.plan.steps().iter().map(|step| format!("  {step}")));
        lines.join("\n")
    }

    /// Returns the CLI option that makes a fault test accept this kind of failure, if there is one.
    fn option_that_allows_it(&self) -> Option<&'static str> {
        match self.kind {
            Anomaly::Stale => Some("--allow-stale"),
            Anomaly::Duplicated => Some("--allow-duplicates"),
            Anomaly::Diverged => Some("--allow-divergence"),
            // `Crash` also covers fatal signals and other processes. The hint is only for a server that has chosen to
            // exit, and only the message tells the cases apart.
            Anomaly::Crash if self.message.contains("exited with code") => {
                Some("--allow-exit CODE")
            }
            Anomaly::Unavailable => Some("--availability healed"),
            _ => None,
        }
    }
}

impl SearchCoverage {
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![
            format!("operations: {} ok, {} failed, {} unknown", self.ok, self.failed, self.unknown),
            format!("faults: {}", self.faults),
        ];
        // Only a fault test sets the seed, and a fault search knows none of the remaining figures.
        let Some(seed) = self.seed else { return lines };

        let optional_counts = [
            ("writes preloaded", self.preloaded),
            ("runs forked from the running cluster", self.forked_runs),
            ("faults too short or slight to observe", self.unobserved_faults),
            ("server exits that were allowed or explained", self.server_exits),
            ("members restarted again after catching up", self.restarts),
        ];
        for (label, count) in optional_counts {
            if count > 0 {
                lines.push(format!("{label}: {count}"));
            }
        }
        if let Some(writes) = self.largest_lag {
            lines.push(format!("most writes that a member missed: {writes}"));
        }

        lines.push(format!("leader changes seen: {}", self.leader_changes));
        lines.push(match self.failover {
            Some(time) => format!("failover time: {:.1} s", time.as_secs_f64()),
            None => "failover time: none was measured".to_owned(),
        });
        let availability = if self.requires_majority_progress {
            "whenever a majority could communicate"
        } else {
            "only after healing"
        };
        lines.push(format!("writes had to succeed: {availability}"));

        if !self.scenarios.is_empty() {
            lines.push(format!("scenarios: {}", self.scenarios.join(", ")));
        }
        lines.extend(self.damaged_files.iter().map(|path| format!("damaged: {path}")));
        lines.extend(self.gaps().iter().map(|gap| format!("not tested: {gap}")));
        lines.push(format!("seed: {seed}"));
        lines
    }

    /// Returns everything that a fault test has not tested.
    fn gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        if !self.has_durable_disks {
            gaps.push("lost disk caches and aimed power cuts, which need --durable".to_owned());
        }
        gaps.push("full disks and failed disk writes, which `crash test` can inject".to_owned());
        if self.ok < THIN_EVIDENCE_OPERATIONS {
            gaps.push(format!(
                "rare races, as {} operations are thin evidence; use --client or more plans",
                self.ok
            ));
        }
        gaps.extend(self.not_tested.iter().cloned());
        gaps
    }
}

impl fmt::Display for SearchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(FailingPlan { drawn, plan, message, repeats, failures, origin, .. }) =
            &self.finding
        else {
            return write!(f, "none of the {} fault plans failed", self.plans);
        };
        write!(f, "{plan}# failed in {failures} of {repeats} repeats; shrunk from ")?;
        // `drawn` is the plan before shrinking. Only a random plan has a seed.
        match drawn.seed() {
            Some(seed) => writeln!(f, "plan {}, with seed {seed}", self.plans)?,
            None => writeln!(f, "{origin}")?,
        }
        for line in message.lines() {
            writeln!(f, "# | {line}")?;
        }
        Ok(())
    }
}
