//! `fleetbox fault timeline` prints a cluster's history: its faults, boots, stops, power cuts and so on.
//!
//! The history is read from the state directory rather than from the cluster's *holder*, the background process that
//! runs its VMs. So no VM needs to be running.

use std::time::{Duration, SystemTime};

use fleetbox::{TimelineEntry, TimelineEvent};
use serde::Serialize;

use crate::args::{Format, Output};
use crate::commands::{finish_output, net};
use crate::{Outcome, render, report};

/// A row of `fault timeline -o json`. Fields that an event does not have are left out.
#[derive(Debug, Default, Serialize)]
struct Row {
    /// When the event happened, as RFC 3339 in UTC.
    at: String,
    /// The time since the cluster's holder started, which was at `holder_started`.
    since_start_us: u64,
    holder_started: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    vm: Option<String>,
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lasted_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    grace_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    balloon_mib: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    by_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// The event as one line of text.
    summary: String,
}

impl Row {
    fn new(entry: TimelineEntry) -> Self {
        let row = Self {
            at: format_time(entry.at),
            since_start_us: micros(entry.since_start),
            holder_started: format_time(entry.holder_started),
            vm: entry.vm,
            event: entry.event.word(),
            summary: entry.event.to_string(),
            ..Self::default()
        };
        match entry.event {
            TimelineEvent::HolderStarted { version, .. } => Self { version: Some(version), ..row },
            TimelineEvent::End { why, .. } | TimelineEvent::Unreadable { why, .. } => {
                Self { why: Some(why), ..row }
            }
            TimelineEvent::StopAsked { grace, .. } => {
                let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
                Self { grace_ms: Some(grace_ms), ..row }
            }
            TimelineEvent::Balloon { mib, .. } => Self { balloon_mib: Some(mib), ..row },
            TimelineEvent::ClockJump { by_ms, .. } => Self { by_ms: Some(by_ms), ..row },
            TimelineEvent::Fault { id, what, .. } => {
                Self { fault_id: Some(id), fault: Some(what), ..row }
            }
            TimelineEvent::Heal { id, what, lasted, .. } => {
                let lasted_us = Some(micros(lasted));
                Self { fault_id: Some(id), fault: Some(what), lasted_us, ..row }
            }
            _ => row,
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_micros(time).to_string()
}

pub(super) async fn run(name: &str, output: &Output) -> Outcome {
    let entries = net::find_cluster(name).await?.timeline()?;
    let is_empty = entries.is_empty();
    if is_empty {
        report::note("the cluster has no history yet");
    }
    let rows = entries.into_iter().map(Row::new);
    Ok(finish_output(match output.output {
        Format::Json => render::json(&rows.collect::<Vec<_>>()),
        Format::Text if is_empty => Ok(()),
        Format::Text => render::rows(
            &["TIME", "SINCE START", "VM", "EVENT"],
            rows.map(|row| {
                let since = Duration::from_micros(row.since_start_us).as_secs_f64();
                let vm = row.vm.unwrap_or_else(|| "-".to_owned());
                // An event can quote the last output of a VMM, which may contain control characters.
                let event = fleetbox::harmless(row.summary.as_bytes());
                vec![row.at, format!("{since:.6} s"), vm, event]
            }),
        ),
    }))
}
