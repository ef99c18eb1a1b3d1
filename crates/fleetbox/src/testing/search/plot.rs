//! Draws the SVG chart on a failed run's page, which plots the latency of each operation against the faults.
//!
//! The horizontal axis is the run's time. From top to bottom, the chart contains a row for each fault, a panel for each
//! member, and the time axis. In a panel, each operation is a point at its start time, on a logarithmic latency scale.
//! The colours come from the page's style sheet.

use std::collections::BTreeSet;
// Writing to a `String` cannot fail, so the results of `write!` are dropped.
use std::fmt::Write;
use std::time::Duration;

use super::check::READ;
use super::history::{HistoryLog, LeaderSpan, OperationOutcome, OperationRecord};
use crate::testing::bundle::page::escaped;

/// A history with more operations is sampled evenly.
const POINTS_MAX: usize = 8000;
const FAULT_ROWS_MAX: usize = 40;
const TIME_LABELS_MAX: usize = 15;
/// The labels of the latency scale's grid lines, from the bottom up. Each step is a *decade*, a factor of ten.
const DECADE_LABELS: [&str; 5] = ["1 ms", "10 ms", "100 ms", "1 s", "10 s"];
/// Longer latencies are drawn at this many decades above 1 ms.
const DECADES_MAX: f64 = 5.0;

/// The margin for the latency labels, to the left of the plotting area.
const LEFT_PX: f64 = 60.0;
/// The width of the plotting area.
const WIDTH_PX: f64 = 1120.0;
const PANEL_PX: f64 = 170.0;
const DECADE_PX: f64 = 27.0;
const ROW_PX: f64 = 24.0;
const POINT_RADIUS_PX: u8 = 2;
const EVIDENCE_RADIUS_PX: u8 = 7;
/// A fault that begins to the right of this has a right-aligned label, which would otherwise run off the chart.
const RIGHT_ALIGN_FROM_PX: f64 = WIDTH_PX * 0.7;

/// A chart that is being drawn from top to bottom.
pub(super) struct LatencyPlot {
    /// The time at the left edge of the plotting area.
    start: Duration,
    /// The time at the right edge.
    end: Duration,
    /// The SVG elements so far.
    shapes: String,
    /// The y coordinate of the bottom of what has been drawn.
    bottom: f64,
}

impl LatencyPlot {
    /// Returns the chart as an `<svg>` element. The operations whose indexes are in `evidence` show the failure, and
    /// are circled.
    pub(super) fn draw(log: &HistoryLog, evidence: &BTreeSet<usize>) -> String {
        // A run that was restored from a snapshot inherits the operations from before it. The chart leaves out their
        // time.
        let end = end_time(log);
        let mut plot = Self { start: log.forked_at, end, shapes: String::new(), bottom: 0.0 };

        for fault in log.faults.iter().take(FAULT_ROWS_MAX) {
            let healed = fault.healed.map_or(end, |healed| healed.time);
            plot.add_fault_row(&fault.text, fault.began.time, healed);
        }

        // A fault search does not know where its operations ran, so they share one panel for the member `None`.
        let members: BTreeSet<_> =
            log.operations.iter().map(|operation| operation.member.as_deref()).collect();
        let stride = log.own_operations().len().div_ceil(POINTS_MAX).max(1);
        for member in members {
            plot.add_panel(member.unwrap_or("workload"));

            let leader_spans = log.leaders.iter().filter(|span| Some(&*span.member) == member);
            for span in leader_spans.take(POINTS_MAX) {
                plot.add_leader_bar(span);
            }

            let is_in_panel = |operation: &&OperationRecord| operation.member.as_deref() == member;
            for operation in log.own_operations().iter().filter(is_in_panel).step_by(stride) {
                plot.add_point(operation, css_class(operation), POINT_RADIUS_PX);
            }
            // The evidence is drawn separately, so that the sampling by `stride` cannot leave it out.
            for operation in
                evidence.iter().map(|index| &log.operations[*index]).filter(is_in_panel)
            {
                plot.add_point(operation, "evidence", EVIDENCE_RADIUS_PX);
            }
        }

        plot.add_time_axis();
        format!(
            r#"<svg viewBox="0 0 1200 {}" role="img" aria-label="Latency over time">{}</svg>"#,
            plot.bottom + 10.0,
            plot.shapes
        )
    }

    /// Converts a time to an x coordinate.
    fn x(&self, time: Duration) -> f64 {
        let shown_duration = self.end.saturating_sub(self.start);
        let fraction = time.saturating_sub(self.start).div_duration_f64(shown_duration);
        LEFT_PX + WIDTH_PX * fraction
    }

    fn add_label(&mut self, x: f64, y: f64, anchor: &str, text: &str) {
        let _ = write!(
            self.shapes,
            r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}">{}</text>"#,
            escaped(text)
        );
    }

    /// Draws a labelled bar for the fault's duration, and a shaded band from there down through all panels.
    fn add_fault_row(&mut self, text: &str, began: Duration, healed: Duration) {
        self.bottom += ROW_PX;
        let left = self.x(began);
        let right = self.x(healed).max(left + 1.0);
        let position = format!(r#"x="{left:.0}" y="{}" width="{:.0}""#, self.bottom, right - left);
        let _ = write!(
            self.shapes,
            r#"<rect class="band" {position} height="100%"/><rect class="mark" {position} height="4"/>"#
        );

        let label_y = self.bottom - 4.0;
        if left < RIGHT_ALIGN_FROM_PX {
            self.add_label(left, label_y, "start", text);
        } else {
            self.add_label(right, label_y, "end", text);
        }
    }

    /// Draws the title and the latency scale of a new panel. Later bars and points go into this panel.
    fn add_panel(&mut self, title: &str) {
        self.add_label(8.0, self.bottom + 36.0, "start", title);
        self.bottom += PANEL_PX;
        for (decade, text) in (0..).zip(DECADE_LABELS) {
            let y = self.bottom - f64::from(decade) * DECADE_PX;
            let _ = write!(self.shapes, r#"<path class="grid" d="M{LEFT_PX} {y}h{WIDTH_PX}"/>"#);
            self.add_label(LEFT_PX - 6.0, y + 4.0, "end", text);
        }
    }

    /// Draws a bar at the top of the current panel for a period in which its member claimed to be the leader.
    fn add_leader_bar(&mut self, span: &LeaderSpan) {
        let left = self.x(span.first_seen.min(self.end));
        let right = self.x(span.last_seen.min(self.end));
        let width = (right - left).max(3.0);
        let top = self.bottom - PANEL_PX + 42.0;
        let _ = write!(
            self.shapes,
            r#"<rect class="leader" x="{left:.0}" y="{top}" width="{width:.0}" height="4"/>"#
        );

        let has_room_for_label = width > LEFT_PX;
        if has_room_for_label {
            self.add_label(left + width / 2.0, top - 4.0, "middle", "leader");
        }
    }

    /// Draws an operation in the current panel, with its description as a tooltip.
    fn add_point(&mut self, operation: &OperationRecord, class: &str, radius: u8) {
        let began = operation.invoked.time;
        let ended = operation.completed.map_or(self.end, |completed| completed.time);
        let latency_ms = ended.saturating_sub(began).as_secs_f64() * 1000.0;
        let decades = latency_ms.log10().clamp(0.0, DECADES_MAX);

        let x = self.x(began);
        let y = self.bottom - decades * DECADE_PX;
        let title = escaped(&operation.to_string());
        let _ = write!(
            self.shapes,
            r#"<circle class="{class}" cx="{x:.1}" cy="{y:.1}" r="{radius}"><title>{title}</title></circle>"#
        );
    }

    /// Labels evenly spaced whole seconds.
    fn add_time_axis(&mut self) {
        self.bottom += ROW_PX;
        let first_s = self.start.as_millis().div_ceil(1000) as u64;
        let last_s = self.end.as_secs();
        let step_s = (last_s - first_s) as usize / TIME_LABELS_MAX + 1;
        for second in (first_s..=last_s).step_by(step_s) {
            let x = self.x(Duration::from_secs(second));
            self.add_label(x, self.bottom, "middle", &format!("{second} s"));
        }
    }
}

/// Returns the time of the last event to draw. The chart covers at least one second.
fn end_time(log: &HistoryLog) -> Duration {
    let mut end = log.forked_at + Duration::from_secs(1);
    for operation in &log.operations {
        if let Some(completed) = operation.completed {
            end = end.max(completed.time);
        }
    }
    for fault in &log.faults {
        let last_event = fault.healed.unwrap_or(fault.began);
        end = end.max(last_event.time);
    }
    end
}

fn css_class(operation: &OperationRecord) -> &'static str {
    match operation.outcome {
        OperationOutcome::Ok if operation.function == READ => "read",
        OperationOutcome::Ok => "passed",
        OperationOutcome::Failed => "refused",
        OperationOutcome::Unknown => "unknown",
    }
}
