//! Writes the HTML page of a crash finding: the report, a table of the differing files, and a timeline.
//!
//! The timeline shows the writes, flushes, marks and check results around the power cut, both as an SVG drawing and as
//! a table. Marks and file names come from the guest, so they are always escaped. Writing to a `String` cannot fail, so
//! the results of `write!` are ignored.
//!
//! A finding is a power cut after which the user's check fails. A *mark* is a line with which the workload records that
//! the program has acknowledged a change. A *crash point* is a moment at which the power is cut, given as the number of
//! events before it. The *owner* of a block is the file that it belongs to.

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

/// How many events the timeline shows on each side of the power cut.
const EVENTS_BEFORE_CRASH: usize = 300;
const EVENTS_AFTER_CRASH: usize = 60;
/// One write can cover several small files, so its label names the owners of this many of its blocks.
const LABELLED_BLOCKS: usize = 4;
const LABELLED_BLOCK_BYTES: usize = 4096;

/// The left edge and the width of the drawing's time axis.
const LEFT_PX: usize = 70;
const WIDTH_PX: usize = 1100;
/// The height of a lane, and the positions of the boxes and of the label in the first lane.
const LANE_PX: usize = 30;
const BOX_TOP_PX: usize = 26;
const LABEL_BASELINE_PX: usize = 39;
const BOX_WIDTH_MAX_PX: usize = 14;

/// The horizontal lanes of the drawing, from top to bottom.
#[derive(Clone, Copy)]
enum TimelineLane {
    Writes,
    Flushes,
    Marks,
    Verdicts,
}

/// One entry of the timeline, which appears as a box in the drawing and as a row in the table.
struct TimelineItem {
    lane: TimelineLane,
    /// The CSS classes of the box and of the row. The style sheet is shared with the failure pages of other tests, so a
    /// row borrows a class such as `command` or `fault` just for its appearance.
    box_class: &'static str,
    row_class: &'static str,
    text: String,
}

impl TimelineItem {
    fn write(text: String) -> Self {
        Self { lane: TimelineLane::Writes, box_class: "write", row_class: "command", text }
    }

    fn flush(text: String) -> Self {
        Self { lane: TimelineLane::Flushes, box_class: "flush", row_class: "", text }
    }

    fn mark(text: String) -> Self {
        Self { lane: TimelineLane::Marks, box_class: "mark", row_class: "fault", text }
    }
}

/// The markup of a timeline while it is being built.
struct TimelineMarkup {
    box_px: usize,
    /// The content of the SVG drawing.
    shapes: String,
    /// The content of the table.
    rows: String,
}

impl TimelineMarkup {
    /// Adds a box centred at `middle_px`, and a row with `number` in its first column.
    fn add(&mut self, item: TimelineItem, middle_px: usize, number: &str) {
        let TimelineItem { lane, box_class, row_class, text } = item;
        let text = escaped(&text);
        let box_px = self.box_px;
        let x = middle_px - box_px / 2;
        let y = BOX_TOP_PX + lane as usize * LANE_PX;
        let _ = write!(
            self.shapes,
            r#"<rect class="{box_class}" x="{x}" y="{y}" width="{box_px}" height="18" rx="2"><title>{text}</title></rect>"#
        );
        let _ = writeln!(
            self.rows,
            r#"<tr class="{row_class}"><td class="at">{number}</td><td><code>{text}</code></td></tr>"#
        );
    }
}

pub(super) struct FindingPage<'a> {
    pub run: &'a WorkloadRun,
    pub state: &'a CrashState,
    pub verdicts: &'a [PointVerdict],
    pub owners: &'a BlockOwners,
    pub layout: &'a DiskLayout,
}

/// The disk offsets whose owners must be looked up to label the timeline around this crash point.
pub(super) fn labelled_offsets(events: &[DiskEvent], point: usize) -> impl Iterator<Item = u64> {
    events[shown_events(events, point)].iter().flat_map(first_blocks)
}

fn shown_events(events: &[DiskEvent], point: usize) -> Range<usize> {
    let point = point.min(events.len());
    point.saturating_sub(EVENTS_BEFORE_CRASH)..events.len().min(point + EVENTS_AFTER_CRASH)
}

fn first_blocks(event: &DiskEvent) -> impl Iterator<Item = u64> {
    event.range().step_by(LABELLED_BLOCK_BYTES).take(LABELLED_BLOCKS)
}

impl FindingPage<'_> {
    /// Writes the page into a failure bundle of its own, and returns the path of the page.
    pub(super) async fn write(&self, saved: &SavedSetup, report: &CrashReport) -> Result<PathBuf> {
        // libtest names a test's thread after the test.
        let title = match std::thread::current().name() {
            None | Some("main") => "crash".to_owned(),
            Some(test) => format!("crash::{test}"),
        };

        let mut html = head(&title, SystemTime::now() - report.checking, &report.to_string());
        if let Some(finding) = &report.finding
            && !finding.files.is_empty()
        {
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
        let lost_events: BTreeSet<_> =
            self.state.lost_pieces(events).map(|piece| piece.event).collect();

        // The axis counts events, so each one gets a slot of the same width. A crash point is the left edge of a slot.
        let x_of = |point: usize| LEFT_PX + (point - shown.start) * WIDTH_PX / shown.len().max(1);
        let slot_px = x_of(shown.start + 1) - LEFT_PX;
        let box_px = (slot_px - 1).min(BOX_WIDTH_MAX_PX);

        // The range includes its end, because the power can also be cut after the last event.
        let mut markup = TimelineMarkup { box_px, shapes: String::new(), rows: String::new() };
        for point in shown.start..=shown.end {
            if let Some(item) = self.power_cut_item(point) {
                markup.add(item, x_of(point), "");
            }
            if point < shown.end {
                let item = self.event_item(point, lost_events.contains(&point));
                let event_number = (point + 1).to_string();
                markup.add(item, x_of(point) + slot_px / 2, &event_number);
            }
        }

        let TimelineMarkup { mut shapes, rows, .. } = markup;
        for (lane, name) in ["writes", "flushes", "marks", "verdicts"].into_iter().enumerate() {
            let y = LABEL_BASELINE_PX + lane * LANE_PX;
            let _ = write!(shapes, r#"<text x="8" y="{y}">{name}</text>"#);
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

    /// Sums up the results of the states at this crash point, if any were checked.
    fn power_cut_item(&self, point: usize) -> Option<TimelineItem> {
        let mut passed = 0_usize;
        let mut failed = 0_usize;
        for verdict in self.verdicts.iter().filter(|verdict| verdict.point == point) {
            if verdict.has_passed {
                passed += 1;
            } else {
                failed += 1;
            }
        }
        if passed + failed == 0 {
            return None;
        }

        let name = if point == self.state.point { "power cut (this finding)" } else { "power cut" };
        Some(TimelineItem {
            lane: TimelineLane::Verdicts,
            box_class: if failed > 0 { "lost" } else { "passed" },
            row_class: if failed > 0 { "finding" } else { "dim" },
            text: format!("{name}: {passed} passed, {failed} failed"),
        })
    }

    fn event_item(&self, index: usize, is_lost: bool) -> TimelineItem {
        let event = &self.run.events[index];
        let mut item = match event {
            DiskEvent::Write(_, bytes) => {
                let target = self.describe_target(event);
                TimelineItem::write(format!("write {bytes} bytes to {target}"))
            }
            DiskEvent::Discard(_, bytes) => {
                let target = self.describe_target(event);
                TimelineItem::write(format!("discard {bytes} bytes of {target}"))
            }
            // A write with FUA (force unit access) is durable at once, so it is shown and counted as a flush.
            DiskEvent::Fua(_, bytes) => {
                let target = self.describe_target(event);
                TimelineItem::flush(format!("write {bytes} bytes to {target}, with FUA"))
            }
            DiskEvent::Flush => {
                let number =
                    self.run.events[..=index].iter().filter(|event| event.is_barrier()).count();
                TimelineItem::flush(format!("flush {number}"))
            }
            // fleetbox's own notes are stored as marks too.
            DiskEvent::Mark(text) => match event.note() {
                Some(note) => TimelineItem::mark(self.describe_note(note)),
                None => TimelineItem::mark(format!("mark {text}")),
            },
        };

        if is_lost {
            item.box_class = "lost";
            item.row_class = "failed";
            item.text += ": fully or partly lost";
        }
        item
    }

    fn describe_note(&self, note: RecordingNote) -> String {
        match note {
            RecordingNote::WorkloadBegins => "the workload begins".to_owned(),
            RecordingNote::FailedWrite { offset } => {
                format!("FAILED: a write to {}", self.describe_target(&DiskEvent::Write(offset, 1)))
            }
            RecordingNote::FailedFlush => "FAILED: a flush".to_owned(),
            RecordingNote::RecoveryBegins { first_cut } => format!(
                "the recovery begins; the entries above are what the power cut {first_cut} has left"
            ),
        }
    }

    /// Names the files, or the parts of the file system, that a write or a discard touches.
    fn describe_target(&self, event: &DiskEvent) -> String {
        let mut names = Vec::new();
        for offset in first_blocks(event) {
            if let Some(path) = self.owners.get(&offset) {
                names.push(path.as_str());
            } else if let Some(purpose) = self.layout.purpose(offset) {
                names.push(purpose);
            }
        }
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
