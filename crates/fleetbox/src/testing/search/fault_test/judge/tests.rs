//! Tests the judge on the stored history of a real run that passed, and on copies of it with one problem added or some
//! evidence removed. CONTRIBUTING.md says how to record that history.

use serde_json::{Value, json};

use super::*;

/// `kill-leader` of a correct store, in a fork of three lean guests.
const PASSED: &str = include_str!("../../../../../tests/files/fault-test/passed-log.json");

fn verdict(change: impl FnOnce(&mut HistoryLog)) -> &'static str {
    let history = History::new();
    *history.log() = serde_json::from_str(PASSED).unwrap();
    change(&mut history.log());
    match judge(&history, JudgeSettings { faults: Some(1), ..JudgeSettings::default() }) {
        Ok(RunResult { failure: Some(failure), .. }) => failure.kind.as_str(),
        Ok(RunResult { inconclusive: Some(why), .. }) => why.kind.as_str(),
        Ok(_) => "passed",
        Err(_) => "error",
    }
}

fn event(word: &str) -> RunEvent {
    let trouble = |kind: &str| json!({ "trouble": { "member": "a", "trouble": { kind: "" } } });
    let stall = |awaited| json!({ "stalled": { "awaited": awaited, "why": "" } });
    let lag = |is_required| json!({ "too_few_writes": { "fault": "", "writes": 1, "wanted": 2, "is_required": is_required } });
    let event: Value = match word {
        "oops" => json!({ "health": { "kernel_failures": "" } }),
        "segfault" => json!({ "health": { "crashes": "" } }),
        "silent" => json!({ "health": { "unreadable": "" } }),
        "crashed" | "exited" | "cannot_run" | "agent_lost" => trouble(word),
        "recovery" | "majority_write" => stall(word),
        "inert" => json!({ "effect": { "fault": "", "effect": { "absent": "" } } }),
        "short_lag" => lag(false),
        "unmet_condition" => lag(true),
        _ => json!({ word: "" }),
    };
    serde_json::from_value(event).unwrap()
}

fn empty_a_read(log: &mut HistoryLog, from: usize) {
    let read = log.operations[from..].iter_mut().rfind(|it| it.has_read_a_value()).unwrap();
    read.result = serde_json::from_str("[]").unwrap();
}

#[test]
fn the_likely_cause_is_reported_and_no_doubt_passes() {
    for (words, expected) in [
        ("", "passed"),
        ("short_lag", "passed"),
        ("exited oops", "kernel"),
        ("recovery exited", "crash"),
        ("agent_lost segfault", "crash"),
        ("recovery cannot_run", "error"),
        ("cannot_run oops", "kernel"),
        ("majority_write recovery", "no_recovery"),
        ("late majority_write", "unavailable"),
        ("agent_lost", "unhealthy_guest"),
        ("silent", "unhealthy_guest"),
        ("unmet_condition", "unfinished"),
        ("check_failed", "check"),
        ("late", "late_fault"),
        // Only a late fault is tried again, which must not hide another doubt.
        ("late inert", "fault_not_applied"),
    ] {
        let events = words.split_whitespace().map(event);
        assert_eq!(verdict(|log| log.events.extend(events)), expected, "{words}");
    }
}

#[test]
fn a_crash_or_a_wrong_read_before_the_first_fault_is_a_finding() {
    let before_faults = |word, has_wrong_read| {
        verdict(|log| {
            log.events = vec![event(word), RunEvent::End];
            log.operations.truncate(log.inherited + 20);
            if has_wrong_read {
                empty_a_read(log, 0);
            }
        })
    };
    assert_eq!(before_faults("crashed", false), "crash");
    assert_eq!(before_faults("disturbed", true), "stale");
    assert_eq!(before_faults("exited", true), "stale");
    // The fork may have caused this one.
    assert_eq!(before_faults("exited", false), "no_server");
}

#[test]
fn a_loss_counts_before_and_after_the_restart() {
    for round in [0, 1] {
        let lose = |log: &mut HistoryLog| {
            let rounds = log.events.iter().filter_map(|event| match event {
                RunEvent::FinalReads(operations) => Some(operations.clone()),
                _ => None,
            });
            for index in rounds.collect::<Vec<_>>()[round].clone() {
                log.operations[index].result = serde_json::from_str("[]").unwrap();
            }
        };
        assert_eq!(verdict(lose), "lost");
    }
}

#[test]
fn a_log_that_is_cut_short_never_passes() {
    let whole: HistoryLog = serde_json::from_str(PASSED).unwrap();
    for kept in 0..whole.events.len() {
        assert_ne!(verdict(|log| log.events.truncate(kept)), "passed", "{kept} events");
    }
    for kept in 0..whole.faults.len() {
        assert_ne!(verdict(|log| log.faults.truncate(kept)), "passed", "{kept} faults");
    }
    for kept in 0..whole.operations.len() {
        assert_ne!(verdict(|log| log.operations.truncate(kept)), "passed", "{kept} operations");
    }
}
