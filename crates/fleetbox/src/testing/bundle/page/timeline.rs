//! Owns the timeline of a page: a picture to scale with a lane per member, and a table with a column per member. It
//! must not choose the events.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use super::super::event::{BundleEvent, EventKind};
use super::{PageContent, escaped};

const WIDTH_PX: f64 = 1200.0;
const LABEL_WIDTH_PX: f64 = 150.0;
const LANE_HEIGHT_PX: f64 = 26.0;
const TOP_PX: f64 = 22.0;
/// The maximum number of rows in the table. The last events are shown, because they are closest to the failure.
const ROWS_MAX: usize = 2000;

pub(super) fn draw(html: &mut String, told: &PageContent<'_>) {
    if told.events.is_empty() {
        html.push_str("<p class=\"dim\">no events</p>\n");
        return;
    }
    let lanes: Vec<&str> = told.evidence.iter().map(|member| member.vm.as_str()).collect();
    write_picture(html, told.events, &lanes, told.record.began);
    write_table(html, told.events, &lanes, told.record.began);
}

struct TimeScale {
    began: SystemTime,
    length_s: f64,
}

impl TimeScale {
    fn x(&self, at: SystemTime) -> f64 {
        let since = at.duration_since(self.began).unwrap_or_default().as_secs_f64();
        LABEL_WIDTH_PX + (WIDTH_PX - LABEL_WIDTH_PX - 10.0) * (since / self.length_s).min(1.0)
    }
}

fn write_picture(html: &mut String, events: &[BundleEvent], lanes: &[&str], began: SystemTime) {
    let end = events.iter().map(|event| event.at + event.duration.unwrap_or_default()).max();
    let length = end.unwrap_or(began).duration_since(began).unwrap_or_default().as_secs_f64();
    let scale = TimeScale { began, length_s: length.max(0.001) };
    let count = u32::try_from(lanes.len().max(1)).unwrap_or(u32::MAX);
    let height = TOP_PX + LANE_HEIGHT_PX * f64::from(count) + 24.0;
    let _ = write!(
        html,
        "<svg viewBox=\"0 0 {WIDTH_PX} {height}\" role=\"img\" aria-label=\"timeline\">"
    );
    for (number, lane) in (0u32..).zip(lanes) {
        let y = TOP_PX + LANE_HEIGHT_PX * f64::from(number);
        let (text, line) = (y + 17.0, y + LANE_HEIGHT_PX);
        let _ = write!(
            html,
            "<text x=\"6\" y=\"{text}\">{}</text><line x1=\"{LABEL_WIDTH_PX}\" x2=\"{WIDTH_PX}\" y1=\"{line}\" y2=\"{line}\" stroke=\"var(--line)\"/>",
            escaped(&shorten_name(lane))
        );
    }
    for event in events {
        write_shape(html, event, &scale, lanes, height);
    }
    let floor = height - 8.0;
    for tick in 0..=4u32 {
        let share = f64::from(tick) / 4.0;
        let x = LABEL_WIDTH_PX + (WIDTH_PX - LABEL_WIDTH_PX - 60.0) * share;
        let _ =
            write!(html, "<text x=\"{x:.1}\" y=\"{floor}\">{:.1} s</text>", scale.length_s * share);
    }
    html.push_str("</svg>\n");
}

fn write_shape(
    html: &mut String,
    event: &BundleEvent,
    scale: &TimeScale,
    lanes: &[&str],
    height: f64,
) {
    let place = event.vm.as_ref().and_then(|vm| lanes.iter().position(|lane| lane == vm));
    let lane = place.and_then(|place| u32::try_from(place).ok());
    let x = scale.x(event.at);
    let color = match event.kind {
        _ if event.failed => "var(--bad)",
        EventKind::Command => "var(--command)",
        EventKind::Fault | EventKind::Heal => "var(--fault)",
        EventKind::Vm | EventKind::Finding | EventKind::Failure => "var(--dim)",
    };
    let title = format!("<title>{}</title>", escaped(&event.text));
    let top = lane.map(|lane| TOP_PX + LANE_HEIGHT_PX * f64::from(lane));
    let _ = match (top, event.kind) {
        (Some(top), EventKind::Command) => {
            let width = (scale.x(event.at + event.duration.unwrap_or_default()) - x).max(2.0);
            let y = top + 6.0;
            write!(
                html,
                "<rect x=\"{x:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"14\" rx=\"2\" fill=\"{color}\">{title}</rect>"
            )
        }
        (Some(top), _) => {
            let y = top + 13.0;
            write!(
                html,
                "<circle cx=\"{x:.1}\" cy=\"{y}\" r=\"4\" fill=\"{color}\">{title}</circle>"
            )
        }
        (None, _) => {
            let foot = height - 24.0;
            write!(
                html,
                "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{TOP_PX}\" y2=\"{foot}\" stroke=\"{color}\" stroke-width=\"2\">{title}</line>"
            )
        }
    };
}

fn write_table(html: &mut String, events: &[BundleEvent], lanes: &[&str], began: SystemTime) {
    html.push_str("<table><thead><tr><th class=\"at\">time</th>");
    for lane in lanes {
        let _ = write!(html, "<th>{}</th>", escaped(lane));
    }
    html.push_str("</tr></thead><tbody>\n");
    for event in &events[events.len().saturating_sub(ROWS_MAX)..] {
        write_row(html, event, lanes, began);
    }
    html.push_str("</tbody></table>\n");
}

fn write_row(html: &mut String, event: &BundleEvent, lanes: &[&str], began: SystemTime) {
    let after = event.at.duration_since(began).unwrap_or_default().as_secs_f64();
    let failed = if event.failed { " failed" } else { "" };
    let class = format!("{}{failed}", event.kind.as_str());
    let _ = write!(html, "<tr><td class=\"at\">{after:.3} s</td>");
    let place = event.vm.as_ref().and_then(|vm| lanes.iter().position(|lane| lane == vm));
    if let Some(place) = place {
        let after = "<td></td>".repeat(lanes.len() - place - 1);
        html.push_str(&"<td></td>".repeat(place));
        let _ = write!(html, "<td class=\"{class}\">{}</td>{after}", render_cell(event));
    } else {
        let of = event.vm.as_ref().map_or_else(String::new, |vm| format!("{}: ", escaped(vm)));
        let columns = lanes.len().max(1);
        let _ = write!(
            html,
            "<td class=\"{class}\" colspan=\"{columns}\">{of}{}</td>",
            render_cell(event)
        );
    }
    html.push_str("</tr>\n");
}

fn render_cell(event: &BundleEvent) -> String {
    let text = escaped(&event.text);
    if event.kind != EventKind::Command {
        return format!("<b>{text}</b>");
    }
    let took =
        event.duration.map_or_else(String::new, |took| format!(", {}", format_duration(took)));
    let end = escaped(event.end.as_deref().unwrap_or_default());
    let head = format!("<code>{text}</code> <span class=\"end\">{end}{took}</span>");
    let mut streams = String::new();
    for stream in [&event.stdout, &event.stderr] {
        if !stream.trim().is_empty() {
            let _ = write!(streams, "<pre>{}</pre>", escaped(stream.trim_end()));
        }
    }
    if streams.is_empty() {
        return head;
    }
    let open = if event.failed { " open" } else { "" };
    format!("<details{open}><summary>{head}</summary>{streams}</details>")
}

fn format_duration(took: Duration) -> String {
    if took < Duration::from_secs(1) {
        format!("{} ms", took.as_millis())
    } else {
        format!("{:.2} s", took.as_secs_f64())
    }
}

/// Shortens a name so that it fits beside a lane.
fn shorten_name(name: &str) -> String {
    const CHARS: usize = 22;
    let count = name.chars().count();
    if count <= CHARS {
        return name.to_owned();
    }
    // The end of the name is kept, because it distinguishes the members.
    let end: String = name.chars().skip(count - CHARS + 1).collect();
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
