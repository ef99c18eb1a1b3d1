//! Builds the timeline of a failed test: one chronological list of its commands, the events of its VMs and network, its
//! health problems, and the failure itself.
//!
//! The failure page draws this list, and `timeline.jsonl` stores it. It is made from what has already been recorded, so
//! nothing here contacts a guest or a holder, the process that runs a cluster's VMs and network.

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
use crate::ssh::{End, TranscriptEntry};

words! {
    /// The kind of an event. Its name appears in `timeline.jsonl`, and as a CSS class on the page.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum EventKind {
        Command = "command",
        Vm = "machine",
        Fault = "fault",
        Heal = "heal",
        /// A health problem, or a failed boot.
        Finding = "finding",
        /// The failure of the test's body.
        Failure = "failure",
    }

    pub(super) fn as_str;
}

/// One entry of the timeline. Control characters in its texts are already escaped, so they are safe to print.
#[derive(Debug, Clone)]
pub(super) struct BundleEvent {
    pub at: SystemTime,
    /// The VM's label, if the event concerns a single VM.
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

/// Lists all events of the test, oldest first.
pub(super) fn list_events(record: &TestRecord, evidence: &[VmEvidence]) -> Vec<BundleEvent> {
    let mut events: Vec<BundleEvent> =
        record.transcript.commands().into_iter().map(command_event).collect();
    events.extend(cluster_events(record));
    if let Some((failed_at, message)) = &record.body_failure {
        events.push(BundleEvent {
            text: harmless(without_credentials(message).as_bytes()),
            failed: true,
            ..BundleEvent::new(*failed_at, None, EventKind::Failure)
        });
    }

    // A problem whose time is not known gets the current time, so that it is listed last.
    let now = SystemTime::now();
    for finding in &record.findings {
        let text = format!("{}: {}", finding.ailment, finding.line);
        events.push(finding_event(finding.at.unwrap_or(now), &finding.vm, &text));
    }
    for member in evidence {
        if let Some(boot) = &member.boot
            && let Some(cause) = boot.cause
        {
            events.push(finding_event(now, &member.vm, &format!("the boot failed: {cause}")));
        }
    }
    events.order_by_key(|event| event.at);

    // Mask secrets now. They would no longer be recognized once a text is shortened, or escaped for JSON.
    for event in &mut events {
        event.redact_secrets();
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

    fn redact_secrets(&mut self) {
        self.text = secrets::redacted(&self.text);
        self.stdout = secrets::redacted(&self.stdout);
        self.stderr = secrets::redacted(&self.stderr);
        if let Some(end) = &mut self.end {
            *end = secrets::redacted(end);
        }
    }
}

/// The event for a health problem or a failed boot. "Finding" means only that here, not the saved failure of a crash
/// test.
fn finding_event(time: SystemTime, vm: &str, text: &str) -> BundleEvent {
    BundleEvent {
        text: harmless(text.as_bytes()),
        failed: true,
        ..BundleEvent::new(time, Some(vm.to_owned()), EventKind::Finding)
    }
}

fn command_event(entry: TranscriptEntry) -> BundleEvent {
    let (end, failed) = match &entry.end {
        End::None => ("it runs".to_owned(), false),
        End::Done => ("done".to_owned(), false),
        End::Status(status) => (status.to_string(), !status.success()),
        End::Error(error) => (harmless(error.as_bytes()), true),
    };
    BundleEvent {
        text: harmless(entry.label.as_bytes()),
        duration: entry.took,
        end: Some(end),
        failed,
        stdout: harmless(&entry.stdout),
        stderr: harmless(&entry.stderr),
        ..BundleEvent::new(entry.began, Some(entry.vm), EventKind::Command)
    }
}

/// The events that the holders have logged for the test's clusters since the test began.
fn cluster_events(record: &TestRecord) -> Vec<BundleEvent> {
    let mut clusters: Vec<_> =
        record.members.iter().map(|vm| (vm.engine(), &vm.record().cluster)).collect();
    clusters.dedup();

    // A holder refers to VMs by their unique names, but the user knows them by their labels, the short names in the
    // test. One name may be a prefix of another, so the longest names are replaced first.
    let mut members: Vec<_> = record.members.iter().collect();
    members.order_by_key(|vm| std::cmp::Reverse(vm.name().len()));
    let with_labels = |mut text: String| {
        for vm in &members {
            text = text.replace(vm.name(), vm.label());
        }
        text
    };

    let mut events = Vec::new();
    for (engine, name) in clusters {
        // `now` blocks on the request. If it fails, the rest of the bundle is still worth writing.
        let entries = now(engine.timeline(name.clone()));
        let entries = entries.unwrap_or_else(|e| {
            log::debug!("no timeline of {name}: {}", e.report());
            Vec::new()
        });
        // A timeline covers the cluster's whole life, which may have begun before this test.
        for entry in entries.into_iter().filter(|entry| entry.at >= record.began) {
            let kind = match &entry.event {
                TimelineEvent::Fault { .. } => EventKind::Fault,
                TimelineEvent::Heal { .. } => EventKind::Heal,
                _ => EventKind::Vm,
            };
            let text = harmless(with_labels(entry.event.to_string()).as_bytes());
            let vm = entry.vm.map(with_labels);
            events.push(BundleEvent { text, ..BundleEvent::new(entry.at, vm, kind) });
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
