//! Stores a finding: its plans, history and logs, and a page that plots the operations against the faults.
// Writing to a String cannot fail, so those results are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::check::READ;
use super::forks::{MemberLog, SERVER_OUTPUT};
use super::history::{History, HistoryLog, LeaderSpan, OperationOutcome, OperationRecord};
use super::report::{FailingPlan, RunFailure};
use crate::api::cluster::FaultPlan;
use crate::base::error::Result;
use crate::base::untrusted::secrets::redacted;
use crate::ssh::shell_word;
use crate::testing::bundle::page::{escaped, head};
use crate::testing::bundle::{self, PAGE};

const PLAN: &str = "plan.txt";
/// A longer log is folded.
const OPEN_LINES_MAX: usize = 40;
const POINTS_MAX: usize = 8000;
const FAULT_ROWS_MAX: usize = 40;
const LEFT_PX: f64 = 60.0;
const WIDTH_PX: f64 = 1120.0;
const PANEL_PX: f64 = 170.0;
const DECADE_PX: f64 = 27.0;
const ROW_PX: f64 = 24.0;

pub(super) struct TestDescription {
    pub title: String,
    pub commands: BTreeMap<String, String>,
    pub command_line: Option<String>,
    /// Whether it was given its plan.
    pub has_plan: bool,
    pub measurements: Option<Value>,
}

pub(super) struct StoredFinding {
    test: TestDescription,
    name: String,
    pub finding: FailingPlan,
    evidence: BTreeSet<usize>,
    logs: Vec<MemberLog>,
}

impl StoredFinding {
    pub(super) fn new(test: TestDescription, name: String, finding: FailingPlan) -> Self {
        Self { test, name, finding, evidence: BTreeSet::new(), logs: Vec::new() }
    }

    pub(super) fn set_failing_run(
        &mut self,
        failure: RunFailure,
        history: History,
        logs: Vec<MemberLog>,
    ) {
        self.finding.operations = failure
            .evidence
            .iter()
            .map(|index| history.log().operations[*index].to_string())
            .collect();
        self.finding.message = failure.message;
        self.finding.history = history;
        self.evidence = failure.evidence;
        self.logs = logs;
    }

    pub(super) fn write(&mut self) -> Result<()> {
        // The page names the plan's file, whose place is only known once it has been written.
        if self.finding.page.is_none() {
            self.write_files()?;
        }
        self.write_files()
    }

    fn rerun_line(&self) -> Option<String> {
        let file = self.finding.plan_file.as_ref().filter(|_| !self.test.has_plan);
        let Some(file) = file.map(|it| it.to_string_lossy()) else {
            return self.test.command_line.clone();
        };
        Some(match &self.test.command_line {
            Some(line) => format!("{line} --plan {}", shell_word(&file)),
            None => format!(
                "Rust:   .plan(FaultPlan::from_file({file:?})?)\npytest: plan={file:?}\nshell:  --plan {}",
                shell_word(&file)
            ),
        })
    }

    /// `fault_test/rerun.rs` reads the measurements.
    fn plan_text(&self) -> String {
        let plan = &self.finding.plan;
        let Some(system) = &self.test.measurements else { return plan.to_string() };
        let stored = json!({ "finding": self.finding.kind.as_str(), "system": system });
        format!("{plan}{}{stored}\n", FaultPlan::MEASUREMENTS_PREFIX)
    }

    fn write_files(&mut self) -> Result<()> {
        let logs: Vec<_> =
            self.logs.iter().map(|log| format!("== {}\n{}\n", log.title, log.text)).collect();
        let mut files = vec![
            (PLAN, self.plan_text()),
            ("original-plan.txt", self.finding.drawn.to_string()),
            ("history.json", redacted(&self.finding.history.to_json())),
            ("logs.txt", redacted(&logs.concat())),
        ];
        let page = self.page(files.iter().map(|(name, _)| *name));
        files.extend([("failure.txt", redacted(&self.finding.description())), (PAGE, page)]);
        let directory = bundle::write_named(&self.test.title, &self.name, files)?;
        self.finding.page = Some(directory.join(PAGE));
        self.finding.plan_file =
            (!self.finding.plan.steps().is_empty()).then(|| directory.join(PLAN));
        Ok(())
    }

    fn page<'a>(&self, files: impl Iterator<Item = &'a str>) -> String {
        let description = self.finding.description();
        let log = self.finding.history.log();
        let mut html = head(&self.test.title, SystemTime::now() - log.elapsed(), &description);
        html.push_str("<nav>");
        for file in files {
            let _ = write!(html, r#"<a href="{file}">{file}</a>"#);
        }
        html.push_str(
            "</nav>\n<h2>Operations and faults</h2>\n<p class=\"dim\">Each point shows when an operation began and how long it \
             took. Green is an acknowledged write, blue a successful read, grey a failure and red an unknown outcome. \
             The operations listed above are circled. A bar shows when a member claimed to be the leader.</p>\n",
        );
        html += &LatencyPlot::draw(&log, &self.evidence);
        if !self.test.commands.is_empty() {
            let lines: Vec<_> =
                self.test.commands.iter().map(|(name, line)| format!("{name:6} {line}")).collect();
            let _ = writeln!(html, "<h2>Commands</h2>\n<pre>{}</pre>", escaped(&lines.join("\n")));
        }
        if let Some(line) = self.rerun_line() {
            let _ = writeln!(html, "<h2>Run it again</h2>\n<pre>{}</pre>", escaped(&line));
        }
        html.push_str("<h2>Logs</h2>\n");
        for MemberLog { title, text } in &self.logs {
            let open = if title.ends_with(SERVER_OUTPUT) && text.lines().count() <= OPEN_LINES_MAX {
                " open"
            } else {
                ""
            };
            let _ = writeln!(
                html,
                "<details{open}><summary>{}</summary><pre>{}</pre></details>",
                escaped(title),
                escaped(text)
            );
        }
        html + "</html>\n"
    }
}

/// A row for each fault, and below them a panel for each member.
struct LatencyPlot {
    start: Duration,
    span: Duration,
    shapes: String,
    /// The bottom of what has been drawn.
    bottom: f64,
}

impl LatencyPlot {
    fn draw(log: &HistoryLog, evidence: &BTreeSet<usize>) -> String {
        let ends = log.operations.iter().filter_map(|operation| operation.completed);
        let ends = ends.chain(log.faults.iter().map(|fault| fault.healed.unwrap_or(fault.began)));
        let span =
            ends.map(|at| at.time).fold(log.forked_at + Duration::from_secs(1), Duration::max);
        let mut plot = Self { start: log.forked_at, span, shapes: String::new(), bottom: 0.0 };
        for fault in log.faults.iter().take(FAULT_ROWS_MAX) {
            plot.fault(&fault.text, fault.began.time, fault.healed.map_or(span, |at| at.time));
        }
        let members: BTreeSet<_> =
            log.operations.iter().map(|operation| operation.member.as_deref()).collect();
        let stride = log.own_operations().len().div_ceil(POINTS_MAX).max(1);
        for member in members {
            plot.panel(member.unwrap_or("workload"));
            for span in
                log.leaders.iter().filter(|span| Some(&*span.member) == member).take(POINTS_MAX)
            {
                plot.leader(span);
            }
            let is_here = |operation: &&OperationRecord| operation.member.as_deref() == member;
            for operation in log.own_operations().iter().filter(is_here).step_by(stride) {
                plot.point(operation, css_class(operation), 2);
            }
            for operation in evidence.iter().map(|index| &log.operations[*index]).filter(is_here) {
                plot.point(operation, "evidence", 7);
            }
        }
        plot.time_axis();
        format!(
            r#"<svg viewBox="0 0 1200 {}" role="img" aria-label="Latency over time">{}</svg>"#,
            plot.bottom + 10.0,
            plot.shapes
        )
    }

    fn x(&self, time: Duration) -> f64 {
        LEFT_PX
            + WIDTH_PX
                * time
                    .saturating_sub(self.start)
                    .div_duration_f64(self.span.saturating_sub(self.start))
    }

    fn label(&mut self, x: f64, y: f64, anchor: &str, text: &str) {
        let _ = write!(
            self.shapes,
            r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}">{}</text>"#,
            escaped(text)
        );
    }

    fn fault(&mut self, text: &str, began: Duration, healed: Duration) {
        self.bottom += ROW_PX;
        let left = self.x(began);
        let right = self.x(healed).max(left + 1.0);
        let place = format!(r#"x="{left:.0}" y="{}" width="{:.0}""#, self.bottom, right - left);
        let _ = write!(
            self.shapes,
            r#"<rect class="band" {place} height="100%"/><rect class="mark" {place} height="4"/>"#
        );
        if left < WIDTH_PX * 0.7 {
            self.label(left, self.bottom - 4.0, "start", text);
        } else {
            self.label(right, self.bottom - 4.0, "end", text);
        }
    }

    fn panel(&mut self, title: &str) {
        self.label(8.0, self.bottom + 36.0, "start", title);
        self.bottom += PANEL_PX;
        for (decade, text) in (0..).zip(["1 ms", "10 ms", "100 ms", "1 s", "10 s"]) {
            let y = self.bottom - f64::from(decade) * DECADE_PX;
            let _ = write!(self.shapes, r#"<path class="grid" d="M{LEFT_PX} {y}h{WIDTH_PX}"/>"#);
            self.label(LEFT_PX - 6.0, y + 4.0, "end", text);
        }
    }

    /// Draws a bar at the top of the current panel.
    fn leader(&mut self, span: &LeaderSpan) {
        let left = self.x(span.first_seen.min(self.span));
        let width = (self.x(span.last_seen.min(self.span)) - left).max(3.0);
        let top = self.bottom - PANEL_PX + 42.0;
        let _ = write!(
            self.shapes,
            r#"<rect class="leader" x="{left:.0}" y="{top}" width="{width:.0}" height="4"/>"#
        );
        if width > LEFT_PX {
            self.label(left + width / 2.0, top - 4.0, "middle", "leader");
        }
    }

    fn point(&mut self, operation: &OperationRecord, class: &str, radius: u8) {
        let began = operation.invoked.time;
        let latency = operation.completed.map_or(self.span, |at| at.time).saturating_sub(began);
        let x = self.x(began);
        let y = self.bottom - (latency.as_secs_f64() * 1000.0).log10().clamp(0.0, 5.0) * DECADE_PX;
        let title = escaped(&operation.to_string());
        let _ = write!(
            self.shapes,
            r#"<circle class="{class}" cx="{x:.1}" cy="{y:.1}" r="{radius}"><title>{title}</title></circle>"#
        );
    }

    fn time_axis(&mut self) {
        self.bottom += ROW_PX;
        let first = self.start.as_millis().div_ceil(1000) as u64;
        let last = self.span.as_secs();
        for second in (first..=last).step_by((last - first) as usize / 15 + 1) {
            self.label(
                self.x(Duration::from_secs(second)),
                self.bottom,
                "middle",
                &format!("{second} s"),
            );
        }
    }
}

fn css_class(operation: &OperationRecord) -> &'static str {
    match operation.outcome {
        OperationOutcome::Ok if operation.function == READ => "read",
        OperationOutcome::Ok => "passed",
        OperationOutcome::Failed => "refused",
        OperationOutcome::Unknown => "unknown",
    }
}
