//! Checks the benchmarks' results against their bounds, and presents them as a table and as JSON.

use std::io::Write;
use std::path::Path;

use serde::Serialize;

use super::sample::Figures;
use crate::failure::{Failure, Outcome};
use crate::fs;

const COLUMNS: [&str; 9] =
    ["figure", "ours", "debug", "peer", "unit", "ratio", "bound", "holds", "runs"];

/// One result, as it is stored in `target/bench.json`.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Row {
    pub name: String,
    /// fleetbox's figure, in `unit`.
    pub ours: f64,
    /// The same figure for a debug build, with `--debug`.
    pub debug: Option<f64>,
    /// The figure of the peer that `note` names, in `unit`.
    pub peer: Option<f64>,
    /// The ratio of the two figures, in the direction that `bound` shows.
    pub ratio: Option<f64>,
    pub bound: String,
    pub unit: &'static str,
    /// Whether the result is within its bound.
    pub holds: bool,
    pub runs: usize,
    /// What exactly was measured.
    pub note: String,
}

/// The goal for a result. Missing it makes `bench` exit with 1.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bound {
    /// fleetbox is at least this many times as fast: a minimum of peer / fleetbox.
    TimesAsFast(f64),
    /// fleetbox takes at most this many times as long: a maximum of fleetbox / peer.
    TimesAsLong(f64),
    /// fleetbox reaches at least this share of the peer's rate: a minimum of fleetbox / peer.
    ShareOf(f64),
    /// The result is only reported. Its ratio is fleetbox / peer.
    None,
}

impl Bound {
    fn ratio(self, figures: Figures) -> Option<f64> {
        let peer = figures.peer?;
        match self {
            Self::TimesAsFast(_) => Some(peer / figures.ours),
            _ => Some(figures.ours / peer),
        }
    }

    /// A bound is missed if there is no peer, and therefore no ratio.
    fn holds(self, ratio: Option<f64>) -> bool {
        match self {
            Self::TimesAsFast(min) | Self::ShareOf(min) => ratio.is_some_and(|ratio| ratio >= min),
            Self::TimesAsLong(max) => ratio.is_some_and(|ratio| ratio <= max),
            Self::None => true,
        }
    }

    fn describe(self) -> String {
        match self {
            Self::TimesAsFast(min) => format!("peer/ours ≥ {min}"),
            Self::TimesAsLong(max) => format!("ours/peer ≤ {max}"),
            Self::ShareOf(min) => format!("ours/peer ≥ {min}"),
            Self::None => "none".to_owned(),
        }
    }
}

impl Row {
    pub(super) fn new(
        name: &str,
        figures: Figures,
        unit: &'static str,
        bound: Bound,
        runs: usize,
        note: impl Into<String>,
    ) -> Self {
        let ratio = bound.ratio(figures);
        Self {
            name: name.to_owned(),
            ours: figures.ours,
            debug: None,
            peer: figures.peer,
            ratio,
            bound: bound.describe(),
            unit,
            holds: bound.holds(ratio),
            runs,
            note: note.into(),
        }
    }

    /// The row's text for each of the [`COLUMNS`].
    fn cells(&self) -> [String; COLUMNS.len()] {
        let optional = |value: Option<f64>| value.map_or("–".to_owned(), format_number);
        [
            self.name.clone(),
            format_number(self.ours),
            optional(self.debug),
            optional(self.peer),
            self.unit.to_owned(),
            optional(self.ratio),
            self.bound.clone(),
            if self.holds { "yes" } else { "NO" }.to_owned(),
            self.runs.to_string(),
        ]
    }
}

/// Prints the current step, because measuring takes minutes.
#[expect(clippy::print_stderr, reason = "standard output is for the table")]
pub(super) fn progress(text: &str) {
    eprintln!("{text}");
}

/// Prints a row as soon as it is measured.
pub(super) fn announce(row: &Row) {
    let ours = format_number(row.ours);
    let peer = match row.peer {
        Some(peer) => format!(", peer {}", format_number(peer)),
        None => String::new(),
    };
    progress(&format!("  {}: ours {ours}{peer} {}", row.name, row.unit));
}

pub(super) fn write_json(path: &Path, rows: &[Row]) -> Outcome<()> {
    let json = serde_json::to_vec_pretty(rows)
        .map_err(Failure::context("cannot write the figures as JSON"))?;
    fs::write(path, json)
}

/// Fills the `debug` column from the JSON file that a debug build has written.
pub(super) fn add_debug_figures(path: &Path, rows: &mut [Row]) -> Outcome<()> {
    let debug_rows: Vec<serde_json::Value> = serde_json::from_slice(&fs::read_bytes(path)?)
        .map_err(Failure::context("cannot read the debug build's figures"))?;
    for row in rows {
        let debug_row = debug_rows.iter().find(|debug_row| debug_row["name"] == row.name);
        row.debug = debug_row.and_then(|debug_row| debug_row["ours"].as_f64());
    }
    Ok(())
}

/// Prints the table, the notes and the failures to standard output.
pub(super) fn print(rows: &[Row], failures: &[String]) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}\n\n{}", describe_host(), format_table(rows))?;
    for row in rows.iter().filter(|row| !row.note.is_empty()) {
        writeln!(out, "{}: {}", row.name, row.note)?;
    }
    for failure in failures {
        writeln!(out, "error: {failure}")?;
    }
    Ok(())
}

/// Gives the number of cores and the load, which the results depend on.
fn describe_host() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let loadavg = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let averages: Vec<&str> = loadavg.split(' ').take(3).collect();
    format!("{cores} cores, load average at the end {}", averages.join(" "))
}

fn format_table(rows: &[Row]) -> String {
    let mut lines = vec![COLUMNS.map(str::to_owned)];
    lines.extend(rows.iter().map(Row::cells));

    let mut widths = [0; COLUMNS.len()];
    for line in &lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let mut text = String::new();
    for line in lines {
        let padded: Vec<_> =
            line.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        text.push_str(padded.join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Formats a number with about three significant digits. A whole number gets no decimals.
fn format_number(value: f64) -> String {
    let decimals = if value.abs() >= 100.0 || value.fract() == 0.0 {
        0
    } else if value.abs() >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(figures: Figures, bound: Bound) -> bool {
        Row::new("x", figures, "ms", bound, 5, "").holds
    }

    #[test]
    fn bounds_judge_and_a_missing_peer_never_holds() {
        assert!(holds(Figures::pair(10.0, 200.0), Bound::TimesAsFast(20.0)));
        assert!(!holds(Figures::pair(10.0, 199.0), Bound::TimesAsFast(20.0)));
        assert!(holds(Figures::pair(105.0, 100.0), Bound::TimesAsLong(1.05)));
        assert!(!holds(Figures::pair(106.0, 100.0), Bound::TimesAsLong(1.05)));
        assert!(!holds(Figures::without_peer(1.0), Bound::TimesAsFast(1.0)));
        assert!(holds(Figures::pair(90.0, 100.0), Bound::ShareOf(0.9)));
        assert!(!holds(Figures::pair(89.0, 100.0), Bound::ShareOf(0.9)));
        assert!(!holds(Figures::without_peer(89.0), Bound::ShareOf(0.9)));
    }

    #[test]
    fn the_table_lines_up() {
        let rows = [
            Row::new("ls", Figures::without_peer(4.256), "ms", Bound::None, 5, ""),
            Row::new(
                "a-long-name",
                Figures::pair(80.0, 1234.5),
                "ms",
                Bound::TimesAsFast(20.0),
                5,
                "",
            ),
        ];
        let text = format_table(&rows);
        let column: Vec<usize> = text
            .lines()
            .map(|line| {
                let at = line.find("ms").or_else(|| line.find("unit")).unwrap();
                line[..at].chars().count()
            })
            .collect();
        assert!(column.windows(2).all(|pair| pair[0] == pair[1]), "{text}");
        assert!(text.contains("NO") && text.contains("4.26") && text.contains("1234"), "{text}");
    }
}
