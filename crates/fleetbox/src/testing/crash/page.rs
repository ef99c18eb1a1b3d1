//! Owns the page of a finding: its files, and writes, flushes, marks and verdicts on one timeline. Marks and file names stay
//! text.
// Writing to a String cannot fail, so those results are dropped.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;

use super::explain::BlockOwners;
use super::layout::DiskLayout;
use super::record::WorkloadRun;
use super::saved::SavedSetup;
use super::search::PointVerdict;
use super::{CrashReport, DifferingFile};
use crate::base::error::Result;
use crate::model::crash::{CrashState, DiskEvent, RecordingNote};
use crate::testing::bundle;
use crate::testing::bundle::page::{escaped, head};

const EVENTS_BEFORE_CRASH: usize = 300;
const EVENTS_AFTER_CRASH: usize = 60;
/// One write can cover several small files. This many of its blocks are looked up.
const LABELLED_BLOCKS: usize = 4;
const LEFT_PX: usize = 70;
const WIDTH_PX: usize = 1100;
const LANE_PX: usize = 30;

#[derive(Clone, Copy)]
enum TimelineLane {
    Writes,
    Flushes,
    Marks,
    Verdicts,
}

/// A box in the drawing, and a row of the table.
struct TimelineItem {
    lane: TimelineLane,
    box_class: &'static str,
    row_class: &'static str,
    text: String,
}

pub(super) struct FindingPage<'a> {
    pub run: &'a WorkloadRun,
    pub state: &'a CrashState,
    pub verdicts: &'a [PointVerdict],
    pub owners: &'a BlockOwners,
    pub layout: &'a DiskLayout,
}

/// The disk offsets whose owners the page shows.
pub(super) fn labelled_offsets(events: &[DiskEvent], point: usize) -> impl Iterator<Item = u64> {
    events[shown_events(events, point)].iter().flat_map(first_blocks)
}

fn shown_events(events: &[DiskEvent], point: usize) -> Range<usize> {
    let point = point.min(events.len());
    point.saturating_sub(EVENTS_BEFORE_CRASH)..events.len().min(point + EVENTS_AFTER_CRASH)
}

fn first_blocks(event: &DiskEvent) -> impl Iterator<Item = u64> {
    event.range().step_by(4096).take(LABELLED_BLOCKS)
}

impl FindingPage<'_> {
    pub(super) async fn write(&self, saved: &SavedSetup, report: &CrashReport) -> Result<PathBuf> {
        let title = match std::thread::current().name() {
            None | Some("main") => "crash".to_owned(),
            Some(test) => format!("crash::{test}"),
        };
        let mut html = head(&title, SystemTime::now() - report.checking, &report.to_string());
        if let Some(finding) = report.finding.as_ref().filter(|finding| !finding.files.is_empty()) {
            html += &file_table(&finding.files);
        }
        html += &self.timeline();
        let dir =
            bundle::write_finding_page(&title, html, &saved.snapshot.engine, &saved.name).await?;
        Ok(dir.join(bundle::PAGE))
    }

    fn timeline(&self) -> String {
        let events = &self.run.events;
        let shown = shown_events(events, self.state.point);
        let lost: BTreeSet<_> = self.state.lost_pieces(events).map(|piece| piece.event).collect();
        let x_of = |point: usize| LEFT_PX + (point - shown.start) * WIDTH_PX / shown.len().max(1);
        let step_px = x_of(shown.start + 1) - LEFT_PX;
        let box_px = (step_px - 1).min(14);

        let mut shapes = String::new();
        let mut rows = String::new();
        let mut add = |item: TimelineItem, middle_px: usize, number: &str| {
            let TimelineItem { lane, box_class, row_class, text } = item;
            let text = escaped(&text);
            let x = middle_px - box_px / 2;
            let y = 26 + lane as usize * LANE_PX;
            let _ = write!(
                shapes,
                r#"<rect class="{box_class}" x="{x}" y="{y}" width="{box_px}" height="18" rx="2"><title>{text}</title></rect>"#
            );
            let _ = writeln!(
                rows,
                r#"<tr class="{row_class}"><td class="at">{number}</td><td><code>{text}</code></td></tr>"#
            );
        };
        for point in shown.start..=shown.end {
            if let Some(item) = self.power_cut_item(point) {
                add(item, x_of(point), "");
            }
            if point < shown.end {
                add(
                    self.event_item(point, lost.contains(&point)),
                    x_of(point) + step_px / 2,
                    &(point + 1).to_string(),
                );
            }
        }
        for (lane, name) in ["writes", "flushes", "marks", "verdicts"].into_iter().enumerate() {
            let _ = write!(shapes, r#"<text x="8" y="{}">{name}</text>"#, 39 + lane * LANE_PX);
        }
        format!(
            r#"<h2>Timeline</h2><p class="dim">Events {first} to {last} of {all}, in the order that the disk received them.
Lost writes and failed checks are red.</p>
<svg viewBox="0 0 1200 148" role="img"><rect class="lost" x="{cut}" y="20" width="1" height="122"/>
<text class="lost" x="{cut}" y="14" text-anchor="middle">power cut</text>{shapes}</svg>
<table>{rows}</table></html>
"#,
            first = shown.start + 1,
            last = shown.end,
            all = events.len(),
            cut = x_of(self.state.point),
        )
    }

    fn power_cut_item(&self, point: usize) -> Option<TimelineItem> {
        let here = || self.verdicts.iter().filter(|verdict| verdict.point == point);
        let passed = here().filter(|verdict| verdict.has_passed).count();
        let failed = here().count() - passed;
        let name = if point == self.state.point { "power cut (this finding)" } else { "power cut" };
        (passed + failed > 0).then(|| TimelineItem {
            lane: TimelineLane::Verdicts,
            box_class: if failed > 0 { "lost" } else { "passed" },
            row_class: if failed > 0 { "finding" } else { "dim" },
            text: format!("{name}: {passed} passed, {failed} failed"),
        })
    }

    fn event_item(&self, index: usize, is_lost: bool) -> TimelineItem {
        let event = &self.run.events[index];
        let write = |text: String| TimelineItem {
            lane: TimelineLane::Writes,
            box_class: "write",
            row_class: "command",
            text,
        };
        let flush = |text: String| TimelineItem {
            lane: TimelineLane::Flushes,
            box_class: "flush",
            row_class: "",
            text,
        };
        let item = match event {
            DiskEvent::Write(_, bytes) => {
                write(format!("write {bytes} bytes to {}", self.describe_target(event)))
            }
            DiskEvent::Discard(_, bytes) => {
                write(format!("discard {bytes} bytes of {}", self.describe_target(event)))
            }
            DiskEvent::Fua(_, bytes) => {
                flush(format!("write {bytes} bytes to {}, with FUA", self.describe_target(event)))
            }
            DiskEvent::Flush => {
                let number =
                    self.run.events[..=index].iter().filter(|event| event.is_barrier()).count();
                flush(format!("flush {number}"))
            }
            DiskEvent::Mark(text) => TimelineItem {
                lane: TimelineLane::Marks,
                box_class: "mark",
                row_class: "fault",
                text: match event.note() {
                    None => format!("mark {text}"),
                    Some(RecordingNote::WorkloadBegins) => "the workload begins".to_owned(),
                    Some(RecordingNote::FailedWrite { offset }) => {
                        format!(
                            "FAILED: a write to {}",
                            self.describe_target(&DiskEvent::Write(offset, 1))
                        )
                    }
                    Some(RecordingNote::FailedFlush) => "FAILED: a flush".to_owned(),
                    Some(RecordingNote::RecoveryBegins { first_cut }) => {
                        format!(
                            "the recovery begins; the entries above are what the power cut {first_cut} has left"
                        )
                    }
                },
            },
        };
        if is_lost {
            return TimelineItem {
                box_class: "lost",
                row_class: "failed",
                text: item.text + ": fully or partly lost",
                ..item
            };
        }
        item
    }

    fn describe_target(&self, event: &DiskEvent) -> String {
        let owner = |offset| {
            self.owners.get(&offset).map(String::as_str).or_else(|| self.layout.purpose(offset))
        };
        let mut names: Vec<_> = first_blocks(event).filter_map(owner).collect();
        names.dedup();
        if names.is_empty() {
            return format!("a deleted file or metadata (disk offset {})", event.range().start);
        }
        names.join(", ")
    }
}

fn file_table(files: &[DifferingFile]) -> String {
    let mut html = "<h2>Files that differ from the uncrashed disk</h2>\n<table>\
        <tr><th>file</th><th>difference</th><th>bytes after the crash</th><th>bytes without a crash</th></tr>\n"
        .to_owned();
    let size =
        |bytes: Option<u64>| bytes.map_or_else(|| "absent".to_owned(), |bytes| bytes.to_string());
    for file in files {
        let _ = writeln!(
            html,
            "<tr><td><code>{}</code></td><td>{}</td><td>{}</td><td>{}</td></tr>",
            escaped(&file.path),
            file.difference,
            size(file.bytes),
            size(file.uncrashed_bytes)
        );
    }
    html + "</table>\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::crash::CrashModel;

    #[test]
    fn a_long_recording_is_cut_and_its_marks_and_files_stay_text() {
        let mut events = vec![DiskEvent::Write(0, 4096); 5000];
        events[2999] = DiskEvent::Mark("</title><script>\x1b".to_owned());
        let page = FindingPage {
            run: &WorkloadRun::from_events(
                crate::model::crash::RecordingId::of(CrashModel::Lazy),
                events,
            ),
            state: &CrashState::whole(3000, false).losing([2998]),
            verdicts: &[PointVerdict { point: 3000, has_passed: false }],
            owners: &BlockOwners::from([(0, "/data/<script>".to_owned())]),
            layout: &DiskLayout::default(),
        };
        let html = page.timeline();
        assert!(!html.contains("<script") && !html.contains('\x1b'));
        assert!(html.contains("Events 2701 to 3060 of 5000"));
        assert_eq!(html.matches("to /data/&lt;script&gt;: fully or partly lost").count(), 2);
    }
}
