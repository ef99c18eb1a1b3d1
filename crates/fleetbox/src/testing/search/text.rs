//! The text of a [`SearchReport`].

use std::fmt;

use super::report::{Anomaly, FailingPlan, SearchCoverage, SearchReport};
use crate::base::untrusted::secrets;
use crate::ssh::shell_word;

const TIMELINE_LINES_MAX: usize = 30;
/// A test with fewer successful operations is called thin.
const THIN_EVIDENCE_OPERATIONS: usize = 1000;

impl SearchReport {
    /// Returns the full report: the outcome, the finding, what was covered, and the warnings.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut lines = vec![match &self.finding {
            Some(finding) => finding.description(),
            None => format!("{}: {self}", self.outcome()),
        }];
        if self.plans > 0 {
            lines.extend(self.coverage.lines());
        }
        lines.extend(self.inconclusive.iter().map(|reason| format!("no verdict: {reason}")));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        if let Some(FailingPlan { page, plan_file, .. }) = &self.finding {
            lines.extend(page.iter().map(|page| format!("failure page: {}", page.display())));
            lines.extend(plan_file.iter().map(|file| {
                format!("to test a fix, add: --plan {}", shell_word(&file.to_string_lossy()))
            }));
        }
        secrets::redacted(&lines.join("\n"))
    }
}

impl FailingPlan {
    pub(super) fn description(&self) -> String {
        let mut lines = vec![format!("failed: {} in {}", self.kind, self.origin)];
        lines.extend(self.message.lines().map(|line| format!("  {line}")));
        lines.extend(self.operations.iter().map(|line| format!("    {line}")));
        let option = match self.kind {
            Anomaly::Stale => Some("--allow-stale"),
            Anomaly::Duplicated => Some("--allow-duplicates"),
            Anomaly::Diverged => Some("--allow-divergence"),
            Anomaly::Crash if self.message.contains("exited with code") => {
                Some("--allow-exit CODE")
            }
            Anomaly::Unavailable => Some("--availability healed"),
            _ => None,
        };
        lines.extend(
            option.map(|option| format!("  hint: if your system permits this, use {option}")),
        );
        let timeline = self.history.log().timeline();
        if !timeline.is_empty() {
            lines.push("what happened, on the same clock:".to_owned());
            lines.extend(timeline.iter().take(TIMELINE_LINES_MAX).map(|line| format!("  {line}")));
            lines.extend((timeline.len() > TIMELINE_LINES_MAX).then(|| "  ...".to_owned()));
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
}

impl SearchCoverage {
    fn lines(&self) -> Vec<String> {
        let Self { ok, failed, unknown, faults, leader_changes, .. } = self;
        let mut lines = vec![
            format!("operations: {ok} ok, {failed} failed, {unknown} unknown"),
            format!("faults: {faults}"),
        ];
        // The rest is only known in a fault test.
        let Some(seed) = self.seed else { return lines };
        if self.preloaded > 0 {
            lines.push(format!("writes preloaded: {}", self.preloaded));
        }
        if self.forked_runs > 0 {
            lines.push(format!("runs forked from the running cluster: {}", self.forked_runs));
        }
        if self.unobserved_faults > 0 {
            lines
                .push(format!("faults too short or slight to observe: {}", self.unobserved_faults));
        }
        if self.server_exits > 0 {
            lines.push(format!(
                "server exits that were allowed or explained: {}",
                self.server_exits
            ));
        }
        if self.restarts > 0 {
            lines.push(format!("members restarted again after catching up: {}", self.restarts));
        }
        lines.extend(
            self.largest_lag.map(|writes| format!("most writes that a member missed: {writes}")),
        );
        lines.push(format!("leader changes seen: {leader_changes}"));
        lines.push(match self.failover {
            Some(time) => format!("failover time: {:.1} s", time.as_secs_f64()),
            None => "failover time: none was measured".to_owned(),
        });
        let when = if self.requires_majority_progress {
            "whenever a majority could communicate"
        } else {
            "only after healing"
        };
        lines.push(format!("writes had to succeed: {when}"));
        if !self.scenarios.is_empty() {
            lines.push(format!("scenarios: {}", self.scenarios.join(", ")));
        }
        lines.extend(self.damaged_files.iter().map(|path| format!("damaged: {path}")));
        if !self.has_durable_disks {
            lines.push(
                "not tested: lost disk caches and aimed power cuts, which need --durable"
                    .to_owned(),
            );
        }
        lines.push(
            "not tested: full disks and failed disk writes, which `crash test` can inject"
                .to_owned(),
        );
        if *ok < THIN_EVIDENCE_OPERATIONS {
            lines.push(format!("not tested: rare races, as {ok} operations are thin evidence; use --client or more plans"));
        }
        lines.extend(self.not_tested.iter().map(|what| format!("not tested: {what}")));
        lines.push(format!("seed: {seed}"));
        lines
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
        match drawn.seed() {
            Some(seed) => writeln!(f, "plan {}, with seed {seed}", self.plans)?,
            None => writeln!(f, "{origin}")?,
        }
        message.lines().try_for_each(|line| writeln!(f, "# | {line}"))
    }
}
