//! Renders the timeline of a failure page, in two forms: an SVG picture to scale with a horizontal *lane* for each VM,
//! and a table with a column for each VM.
//!
//! An event that belongs to no single VM, such as a network fault, spans all lanes or columns. The caller chooses the
//! events. Writing to a `String` cannot fail, so the results of `write!` are ignored.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use super::super::event::{BundleEvent, EventKind};
use super::{PageContent, escaped};

const WIDTH_PX: f64 = 1200.0;
/// The space for the VMs' names, to the left of the lanes.
const LABEL_WIDTH_PX: f64 = 150.0;
const LANE_HEIGHT_PX: f64 = 26.0;
/// The space above the first lane.
const TOP_PX: f64 = 22.0;
/// The space below the last lane, for the labels of the time axis.
const AXIS_HEIGHT_PX: f64 = 24.0;
/// The space to the right of the last event, and to the right of where the last label of the time axis begins.
const RIGHT_MARGIN_PX: f64 = 10.0;
const AXIS_LABEL_WIDTH_PX: f64 = 60.0;
/// The labels of the time axis divide it into this many intervals.
const AXIS_INTERVALS: u32 = 4;
/// Keeps even the shortest command visible.
const BAR_WIDTH_MIN_PX: f64 = 2.0;
/// The time axis is at least this long, because positions are divided by its length.
const LENGTH_MIN_S: f64 = 0.001;
/// The maximum number of rows in the table. The last events are shown, because they are closest to the failure.
const ROWS_MAX: usize = 2000;

pub(super) fn draw(html: &mut String, content: &PageContent<'_>) {
    if content.events.is_empty() {
        html.push_str("<p class=\"dim\">no events</p>\n");
        return;
    }
    let lanes: Vec<&str> = content.evidence.iter().map(|member| member.vm.as_str()).collect();
    write_picture(html, content.events, &lanes, content.record.began);
    write_table(html, content.events, &lanes, content.record.began);
}

/// Maps times to horizontal positions in the picture.
struct TimeScale {
    began: SystemTime,
    length_s: f64,
}

impl TimeScale {
    /// A scale from the start of the test to the end of its last event.
    fn new(began: SystemTime, events: &[BundleEvent]) -> Self {
        let end = events.iter().map(end_time).max().unwrap_or(began);
        Self { began, length_s: seconds_between(began, end).max(LENGTH_MIN_S) }
    }

    fn x(&self, time: SystemTime) -> f64 {
        let fraction = (seconds_between(self.began, time) / self.length_s).min(1.0);
        LABEL_WIDTH_PX + (WIDTH_PX - LABEL_WIDTH_PX - RIGHT_MARGIN_PX) * fraction
    }
}

fn end_time(event: &BundleEvent) -> SystemTime {
    event.at + event.duration.unwrap_or_default()
}

/// Returns 0 if `end` comes before `start`.
fn seconds_between(start: SystemTime, end: SystemTime) -> f64 {
    end.duration_since(start).unwrap_or_default().as_secs_f64()
}

/// The index of the event's lane, or `None` if it belongs to none of these VMs.
fn lane_index(event: &BundleEvent, lanes: &[&str]) -> Option<usize> {
    let vm = event.vm.as_deref()?;
    lanes.iter().position(|lane| *lane == vm)
}

/// The upper edge of a lane. The index after the last lane gives the lower edge of that lane.
fn lane_top(index: usize) -> f64 {
    let index = u32::try_from(index).unwrap_or(u32::MAX);
    TOP_PX + LANE_HEIGHT_PX * f64::from(index)
}

fn write_picture(html: &mut String, events: &[BundleEvent], lanes: &[&str], began: SystemTime) {
    let scale = TimeScale::new(began, events);
    let lanes_bottom = lane_top(lanes.len().max(1));
    let height = lanes_bottom + AXIS_HEIGHT_PX;
    let _ = write!(
        html,
        "<svg viewBox=\"0 0 {WIDTH_PX} {height}\" role=\"img\" aria-label=\"timeline\">"
    );

    // Each lane has the VM's name on its left, and a line below it.
    for (index, name) in lanes.iter().enumerate() {
        let text_y = lane_top(index) + 17.0;
        let line_y = lane_top(index + 1);
        let _ = write!(
            html,
            "<text x=\"6\" y=\"{text_y}\">{}</text><line x1=\"{LABEL_WIDTH_PX}\" x2=\"{WIDTH_PX}\" y1=\"{line_y}\" y2=\"{line_y}\" stroke=\"var(--line)\"/>",
            escaped(&shorten_name(name))
        );
    }

    for event in events {
        write_shape(html, event, &scale, lanes, lanes_bottom);
    }

    // The labels of the time axis.
    let y = height - 8.0;
    for tick in 0..=AXIS_INTERVALS {
        let fraction = f64::from(tick) / f64::from(AXIS_INTERVALS);
        let x = LABEL_WIDTH_PX + (WIDTH_PX - LABEL_WIDTH_PX - AXIS_LABEL_WIDTH_PX) * fraction;
        let seconds = scale.length_s * fraction;
        let _ = write!(html, "<text x=\"{x:.1}\" y=\"{y}\">{seconds:.1} s</text>");
    }
    html.push_str("</svg>\n");
}

/// Draws one event. A command is a bar as long as its duration, and any other event of a VM is a dot. An event without
/// a lane is a vertical line across all lanes.
fn write_shape(
    html: &mut String,
    event: &BundleEvent,
    scale: &TimeScale,
    lanes: &[&str],
    lanes_bottom: f64,
) {
    let x = scale.x(event.at);
    let color = match event.kind {
        _ if event.failed => "var(--bad)",
        EventKind::Command => "var(--command)",
        EventKind::Fault | EventKind::Heal => "var(--fault)",
        EventKind::Vm | EventKind::Finding | EventKind::Failure => "var(--dim)",
    };
    // Browsers show this as a tooltip.
    let title = format!("<title>{}</title>", escaped(&event.text));

    let _ = match lane_index(event, lanes) {
        Some(lane) if event.kind == EventKind::Command => {
            let width = (scale.x(end_time(event)) - x).max(BAR_WIDTH_MIN_PX);
            let y = lane_top(lane) + 6.0;
            write!(
                html,
                "<rect x=\"{x:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"14\" rx=\"2\" fill=\"{color}\">{title}</rect>"
            )
        }
        Some(lane) => {
            let y = lane_top(lane) + LANE_HEIGHT_PX / 2.0;
            write!(
                html,
                "<circle cx=\"{x:.1}\" cy=\"{y}\" r=\"4\" fill=\"{color}\">{title}</circle>"
            )
        }
        None => write!(
            html,
            "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{TOP_PX}\" y2=\"{lanes_bottom}\" stroke=\"{color}\" stroke-width=\"2\">{title}</line>"
        ),
    };
}

fn write_table(html: &mut String, events: &[BundleEvent], lanes: &[&str], began: SystemTime) {
    html.push_str("<table><thead><tr><th class=\"at\">time</th>");
    for lane in lanes {
        let _ = write!(html, "<th>{}</th>", escaped(lane));
    }
    html.push_str("</tr></thead><tbody>\n");

    let first_shown = events.len().saturating_sub(ROWS_MAX);
    for event in &events[first_shown..] {
        write_row(html, event, lanes, began);
    }
    html.push_str("</tbody></table>\n");
}

fn write_row(html: &mut String, event: &BundleEvent, lanes: &[&str], began: SystemTime) {
    let seconds = seconds_between(began, event.at);
    let _ = write!(html, "<tr><td class=\"at\">{seconds:.3} s</td>");

    let failed = if event.failed { " failed" } else { "" };
    let class = format!("{}{failed}", event.kind.as_str());
    let cell = render_cell(event);
    if let Some(column) = lane_index(event, lanes) {
        let cells_before = "<td></td>".repeat(column);
        let cells_after = "<td></td>".repeat(lanes.len() - column - 1);
        let _ = write!(html, "{cells_before}<td class=\"{class}\">{cell}</td>{cells_after}");
    } else {
        // The event spans all columns. If it concerns a VM that has no column, the cell names that VM.
        let prefix = event.vm.as_ref().map_or_else(String::new, |vm| format!("{}: ", escaped(vm)));
        let columns = lanes.len().max(1);
        let _ = write!(html, "<td class=\"{class}\" colspan=\"{columns}\">{prefix}{cell}</td>");
    }
    html.push_str("</tr>\n");
}

/// The content of an event's cell. A command's output is collapsed, unless the command has failed.
fn render_cell(event: &BundleEvent) -> String {
    let text = escaped(&event.text);
    if event.kind != EventKind::Command {
        return format!("<b>{text}</b>");
    }

    let duration = match event.duration {
        Some(duration) => format!(", {}", format_duration(duration)),
        None => String::new(),
    };
    let end = escaped(event.end.as_deref().unwrap_or_default());
    let summary = format!("<code>{text}</code> <span class=\"end\">{end}{duration}</span>");

    let mut output = String::new();
    for stream in [&event.stdout, &event.stderr] {
        if !stream.trim().is_empty() {
            let _ = write!(output, "<pre>{}</pre>", escaped(stream.trim_end()));
        }
    }
    if output.is_empty() {
        return summary;
    }
    let open = if event.failed { " open" } else { "" };
    format!("<details{open}><summary>{summary}</summary>{output}</details>")
}

fn format_duration(duration: Duration) -> String {
    if duration < Duration::from_secs(1) {
        format!("{} ms", duration.as_millis())
    } else {
        format!("{:.2} s", duration.as_secs_f64())
    }
}

/// Shortens a VM's name so that it fits beside its lane.
fn shorten_name(name: &str) -> String {
    const CHARS_MAX: usize = 22;
    let count = name.chars().count();
    if count <= CHARS_MAX {
        return name.to_owned();
    }
    // Keep the end of the name, because it distinguishes the members of a cluster. The ellipsis takes one character.
    let end: String = name.chars().skip(count - CHARS_MAX + 1).collect();
    format!("…{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_what_tells_them_apart() {
        assert_eq!(shorten_name("node-1"), "node-1");
        assert_eq!(
            shorten_name(&format!("{}-2", "x".repeat(60))),
            format!("…{}-2", "x".repeat(19))
        );
    }
}
