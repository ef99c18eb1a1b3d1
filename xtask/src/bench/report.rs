//! Owns the results of measurements: rows with their bounds, a table for people and JSON for programs. It must not
//! measure.

use std::io::Write;
use std::path::Path;

use serde::Serialize;

use crate::failure::{Failure, Outcome};

/// One result.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Row {
    pub name: String,
    /// The median with fleetbox, in `unit`.
    pub ours: f64,
    /// The same in a debug build, if that was asked for.
    pub debug: Option<f64>,
    /// The median of the tool that `note` names, in `unit`.
    pub peer: Option<f64>,
    /// The ratio of both, in the direction that `bound` defines.
    pub ratio: Option<f64>,
    pub bound: String,
    pub unit: &'static str,
    pub holds: bool,
    pub runs: usize,
    pub note: String,
}

/// The bound that a result must keep.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bound {
    /// The minimum of peer / fleetbox: how many times as fast fleetbox is.
    TimesAsFast(f64),
    /// The maximum of fleetbox / peer: how many times as long fleetbox takes.
    TimesAsLong(f64),
    /// The minimum of fleetbox / peer, for results where more is better.
    ShareOf(f64),
    /// There is no bound. The ratio is fleetbox / peer.
    Stated,
}

impl Row {
    /// Creates a row from a pair of medians. A bound on a ratio needs the peer's median.
    pub(super) fn new(
        name: &str,
        (ours, peer): (f64, Option<f64>),
        unit: &'static str,
        bound: Bound,
        runs: usize,
        note: impl Into<String>,
    ) -> Self {
        let (text, ratio, holds) = match bound {
            Bound::TimesAsFast(least) => {
                let ratio = peer.map(|peer| peer / ours);
                (format!("peer/ours ≥ {least}"), ratio, ratio.is_some_and(|r| r >= least))
            }
            Bound::TimesAsLong(most) => {
                let ratio = peer.map(|peer| ours / peer);
                (format!("ours/peer ≤ {most}"), ratio, ratio.is_some_and(|r| r <= most))
            }
            Bound::ShareOf(least) => {
                let ratio = peer.map(|peer| ours / peer);
                (format!("ours/peer ≥ {least}"), ratio, ratio.is_some_and(|r| r >= least))
            }
            Bound::Stated => ("none".to_owned(), peer.map(|peer| ours / peer), true),
        };
        Self {
            name: name.to_owned(),
            ours,
            debug: None,
            peer,
            ratio,
            bound: text,
            unit,
            holds,
            runs,
            note: note.into(),
        }
    }
}

/// Prints the current step, because measuring takes minutes.
#[expect(clippy::print_stderr, reason = "progress is for whoever waits, the table is the result")]
pub(super) fn progress(text: &str) {
    eprintln!("{text}");
}

/// Prints a row as soon as it is measured.
pub(super) fn announce(row: &Row) {
    let peer = row.peer.map_or(String::new(), |peer| format!(", peer {}", format_number(peer)));
    progress(&format!("  {}: ours {}{peer} {}", row.name, format_number(row.ours), row.unit));
}

pub(super) fn write_json(path: &Path, rows: &[Row]) -> Outcome<()> {
    let json = serde_json::to_vec_pretty(rows)
        .map_err(Failure::context("cannot write the figures as JSON"))?;
    std::fs::write(path, json).map_err(Failure::io("write", path))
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

/// The properties of the host on which the results depend.
fn describe_host() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: Vec<&str> = load.split(' ').take(3).collect();
    format!("{cores} cores, load average at the end {}", load.join(" "))
}

fn format_table(rows: &[Row]) -> String {
    let head = ["figure", "ours", "debug", "peer", "unit", "ratio", "bound", "holds", "runs"];
    let mut cells = vec![head.map(str::to_owned)];
    let number = |value: Option<f64>| value.map_or("–".to_owned(), format_number);
    cells.extend(rows.iter().map(|row| {
        [
            row.name.clone(),
            format_number(row.ours),
            number(row.debug),
            number(row.peer),
            row.unit.to_owned(),
            number(row.ratio),
            row.bound.clone(),
            if row.holds { "yes" } else { "NO" }.to_owned(),
            row.runs.to_string(),
        ]
    }));
    let mut widths = [0; 9];
    for line in &cells {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    for line in cells {
        let padded = line.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}"));
        text.push_str(padded.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Formats a number with three significant digits.
fn format_number(value: f64) -> String {
    let decimals = match value.abs() {
        v if v >= 100.0 || v.fract() == 0.0 => 0,
        v if v >= 10.0 => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}

/// Adds the figures that a debug build has written to the file.
pub(super) fn add_debug(path: &Path, rows: &mut [Row]) -> Outcome<()> {
    let text = std::fs::read(path).map_err(Failure::io("read", path))?;
    let others: Vec<serde_json::Value> = serde_json::from_slice(&text)
        .map_err(Failure::context("cannot read the debug build's figures"))?;
    for row in rows {
        row.debug = others
            .iter()
            .find(|other| other["name"] == row.name)
            .and_then(|other| other["ours"].as_f64());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(pair: (f64, Option<f64>), bound: Bound) -> bool {
        Row::new("x", pair, "ms", bound, 5, "").holds
    }

    #[test]
    fn bounds_judge_and_a_missing_peer_never_holds() {
        assert!(holds((10.0, Some(200.0)), Bound::TimesAsFast(20.0)));
        assert!(!holds((10.0, Some(199.0)), Bound::TimesAsFast(20.0)));
        assert!(holds((105.0, Some(100.0)), Bound::TimesAsLong(1.05)));
        assert!(!holds((106.0, Some(100.0)), Bound::TimesAsLong(1.05)));
        assert!(!holds((1.0, None), Bound::TimesAsFast(1.0)));
        assert!(holds((90.0, Some(100.0)), Bound::ShareOf(0.9)));
        assert!(!holds((89.0, Some(100.0)), Bound::ShareOf(0.9)));
        assert!(!holds((89.0, None), Bound::ShareOf(0.9)));
    }

    #[test]
    fn the_table_lines_up() {
        let rows = [
            Row::new("ls", (4.256, None), "ms", Bound::Stated, 5, ""),
            Row::new("a-long-name", (80.0, Some(1234.5)), "ms", Bound::TimesAsFast(20.0), 5, ""),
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
