//! Owns the page of a crash test's finding: writes, flushes, marks and verdicts on one timeline. Marks and file names stay text.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::PathBuf;
use std::time::SystemTime;

use super::CrashReport;
use crate::base::error::Result;
use crate::model::crash::{CrashState, DiskEvent};
use crate::testing::bundle;
use crate::testing::bundle::page::{escaped, head};

/// So many events before and after the crash are shown.
const BEFORE: usize = 300;
const AFTER: usize = 60;
/// Measures of the drawing.
const LEFT: usize = 70;
const WIDTH: usize = 1100;
const LANE: usize = 30;

/// `verdicts` has the point of each checked state, and whether it has passed.
pub(super) fn write(
    report: &CrashReport,
    events: &[DiskEvent],
    state: &CrashState,
    verdicts: &[(usize, bool)],
) -> Result<PathBuf> {
    let thread = std::thread::current();
    let title = thread
        .name()
        .filter(|name| *name != "main")
        .map_or_else(|| "crash".to_owned(), |test| format!("crash::{test}"));
    let html = head(&title, SystemTime::now() - report.checking, &report.to_string());
    bundle::write_page(&title, html + &timeline(events, state, verdicts))
        .map(|dir| dir.join(bundle::PAGE))
}

// Writing to a String cannot fail, so its results are dropped.
fn timeline(events: &[DiskEvent], state: &CrashState, verdicts: &[(usize, bool)]) -> String {
    let (first, last) = (state.point.saturating_sub(BEFORE), events.len().min(state.point + AFTER));
    let lost: BTreeSet<_> = state
        .unflushed(events)
        .enumerate()
        .filter(|(piece, _)| state.loses(*piece))
        .map(|(_, (event, _))| event)
        .collect();
    let x = |point: usize| LEFT + (point - first) * WIDTH / (last - first).max(1);
    let step = x(first + 1) - LEFT;
    let (mut shapes, mut rows, width) = (String::new(), String::new(), (step - 1).min(14));
    let mut shape = |middle: usize, lane: usize, class: &str, text: &str| {
        let (x, y) = (middle - width / 2, 26 + lane * LANE);
        let _ = write!(
            shapes,
            r#"<rect class="{class}" x="{x}" y="{y}" width="{width}" height="18" rx="2"><title>{text}</title></rect>"#
        );
    };
    for point in first..=last {
        let count = |passed| verdicts.iter().filter(|verdict| **verdict == (point, passed)).count();
        let (passed, failed) = (count(true), count(false));
        if passed + failed > 0 || point == state.point {
            let cut =
                if point == state.point { "the power cut of this finding" } else { "power cut" };
            let (class, row) = if failed > 0 || point == state.point {
                ("lost", "finding")
            } else {
                ("passed", "dim")
            };
            let text = format!("{cut}: {passed} passed, {failed} failed");
            shape(x(point), 3, class, &text);
            let _ = writeln!(rows, r#"<tr class="{row}"><td class="at"></td><td>{text}</td></tr>"#);
        }
        let Some(event) = events[..last].get(point) else { break };
        let (lane, class, text) = match event {
            DiskEvent::Write(at, bytes) => (0, "write", format!("write {bytes} bytes at {at}")),
            DiskEvent::Discard(at, bytes) => (0, "write", format!("discard {bytes} bytes at {at}")),
            DiskEvent::Fua(at, bytes) => {
                (1, "write", format!("write {bytes} bytes at {at}, with FUA"))
            }
            DiskEvent::Flush => (1, "flush", "flush".to_owned()),
            DiskEvent::Mark(text) => (2, "mark", format!("mark {}", escaped(text))),
        };
        let (class, row, text) = if lost.contains(&point) {
            ("lost", "failed", text + ": lost, whole or in part")
        } else {
            (class, ["command", "", "fault"][lane], text)
        };
        shape(x(point) + step / 2, lane, class, &text);
        let _ = writeln!(
            rows,
            r#"<tr class="{row}"><td class="at">{}</td><td><code>{text}</code></td></tr>"#,
            point + 1
        );
    }
    for (lane, name) in ["writes", "flushes", "marks", "verdicts"].into_iter().enumerate() {
        let _ = write!(shapes, r#"<text x="8" y="{}">{name}</text>"#, 39 + lane * LANE);
    }
    let (cut, first, all) = (x(state.point), first + 1, events.len());
    format!(
        r#"<h2>Timeline</h2><p class="dim">Events {first} to {last} of {all}, in the disk's order. Red is lost or failed.
A state that passed stands at the last point that has it.</p>
<svg viewBox="0 0 1200 148" role="img"><rect class="lost" x="{cut}" y="20" width="1" height="122"/>
<text class="lost" x="{cut}" y="14" text-anchor="middle">power cut</text>{shapes}</svg>
<table>{rows}</table></html>
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_recording_is_cut_and_its_marks_stay_text() {
        let mut events = vec![DiskEvent::Write(0, 4096); 5000];
        events[2999] = DiskEvent::Mark("</title><script>\x1b".to_owned());
        let page =
            timeline(&events, &CrashState::whole(3000, false).losing([2998]), &[(3000, false)]);
        assert!(
            page.contains("&lt;script&gt;") && !page.contains("<script") && !page.contains('\x1b')
        );
        assert!(
            page.contains("Events 2701 to 3060 of 5000")
                && page.matches("lost, whole").count() == 2
        );
    }
}
