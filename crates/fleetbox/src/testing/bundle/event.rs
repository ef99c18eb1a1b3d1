//! Owns the list of events of a failed test, ordered by time: commands, events of VMs and network, findings. It
//! must not ask guests or holders.

use std::time::{Duration, SystemTime};

use super::TestRecord;
use super::gather::VmEvidence;
use crate::base::erased::sort::Sort;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::credentials::without_credentials;
use crate::base::untrusted::secrets;
use crate::base::words::words;
use crate::engine::now;
use crate::model::timeline::TimelineEvent;
use crate::ssh::End;

words! {
    /// The kind of an event.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum EventKind {
        Command = "command",
        Vm = "machine",
        Fault = "fault",
        Heal = "heal",
        Finding = "finding",
        Failure = "failure",
    }

    pub(super) fn as_str;
}

/// One event. All its text is harmless.
#[derive(Debug, Clone)]
pub(super) struct BundleEvent {
    pub at: SystemTime,
    /// The member, if the event concerns only one.
    pub vm: Option<String>,
    pub kind: EventKind,
    pub text: String,
    pub duration: Option<Duration>,
    /// How a command ended.
    pub end: Option<String>,
    pub failed: bool,
    pub stdout: String,
    pub stderr: String,
}

/// All events, the oldest first.
pub(super) fn list_events(record: &TestRecord, evidence: &[VmEvidence]) -> Vec<BundleEvent> {
    let mut events: Vec<BundleEvent> =
        record.transcript.commands().into_iter().map(command_event).collect();
    events.extend(cluster_events(record));
    events.extend(record.body_failure.iter().map(|(at, text)| BundleEvent {
        text: harmless(without_credentials(text).as_bytes()),
        failed: true,
        ..BundleEvent::new(*at, None, EventKind::Failure)
    }));
    // A finding without a time is listed last.
    let now = SystemTime::now();
    let finding = |vm: &str, text: String| BundleEvent {
        text: harmless(text.as_bytes()),
        failed: true,
        ..BundleEvent::new(now, Some(vm.to_owned()), EventKind::Finding)
    };
    let found = record.findings.iter();
    events.extend(found.map(|it| BundleEvent {
        at: it.at.unwrap_or(now),
        ..finding(&it.vm, format!("{}: {}", it.ailment, it.line))
    }));
    events.extend(evidence.iter().filter_map(|member| {
        Some(finding(&member.vm, format!("the boot failed: {}", member.boot.as_ref()?.cause?)))
    }));
    events.order_by_key(|event| event.at);
    // A secret would no longer be recognised once the text is shortened or escaped for JSON.
    for event in &mut events {
        for text in [&mut event.text, &mut event.stdout, &mut event.stderr]
            .into_iter()
            .chain(&mut event.end)
        {
            *text = secrets::redacted(text);
        }
    }
    events
}

impl BundleEvent {
    fn new(at: SystemTime, vm: Option<String>, kind: EventKind) -> Self {
        Self {
            at,
            vm,
            kind,
            text: String::new(),
            duration: None,
            end: None,
            failed: false,
            stdout: String::new(),
            stderr: String::new(),
        }
    }
}

fn command_event(spoken: crate::ssh::TranscriptEntry) -> BundleEvent {
    let (end, failed) = match &spoken.end {
        End::None => ("it runs".to_owned(), false),
        End::Done => ("done".to_owned(), false),
        End::Status(status) => (status.to_string(), !status.success()),
        End::Error(error) => (harmless(error.as_bytes()), true),
    };
    BundleEvent {
        text: harmless(spoken.label.as_bytes()),
        duration: spoken.took,
        end: Some(end),
        failed,
        stdout: harmless(&spoken.stdout),
        stderr: harmless(&spoken.stderr),
        ..BundleEvent::new(spoken.began, Some(spoken.vm), EventKind::Command)
    }
}

/// The events in the clusters' timelines since the test began.
fn cluster_events(record: &TestRecord) -> Vec<BundleEvent> {
    let mut clusters: Vec<_> =
        record.members.iter().map(|vm| (vm.engine(), &vm.record().cluster)).collect();
    clusters.dedup();
    // The holder knows the members by their names, of which one may begin another.
    let mut members: Vec<_> = record.members.iter().collect();
    members.order_by_key(|vm| std::cmp::Reverse(vm.name().len()));
    let labelled =
        |text: String| members.iter().fold(text, |text, vm| text.replace(vm.name(), vm.label()));
    let mut events = Vec::new();
    for (engine, name) in clusters {
        let entries = now(engine.timeline(name.clone()));
        let entries = entries.unwrap_or_else(|e| {
            log::debug!("no timeline of {name}: {}", e.report());
            Vec::new()
        });
        for entry in entries.into_iter().filter(|entry| entry.at >= record.began) {
            let kind = match &entry.event {
                TimelineEvent::Fault { .. } => EventKind::Fault,
                TimelineEvent::Heal { .. } => EventKind::Heal,
                _ => EventKind::Vm,
            };
            let text = harmless(labelled(entry.event.to_string()).as_bytes());
            events.push(BundleEvent {
                text,
                ..BundleEvent::new(entry.at, entry.vm.map(labelled), kind)
            });
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_that_an_assertion_has_quoted_stays_out_of_the_timeline() {
        let secret = "event\"secret-4417";
        secrets::remember(secret.as_bytes());
        let mut record = TestRecord::new("it::x");
        record.body_failure = Some((SystemTime::now(), format!("it is {secret:?}")));
        let timeline = super::super::to_json_lines(&list_events(&record, &[]));
        assert!(timeline.contains("[secret]") && !timeline.contains("4417"), "{timeline}");
    }
}
