//! Compares the checker with a brute-force search, and with the known verdicts on real histories.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::testing::search::check::WRITE;
use crate::testing::search::{History, Operation};

fn violation(history: &History) -> Option<RunFailure> {
    match check(&history.log().operations, Instant::now() + Duration::from_mins(10)) {
        RegisterVerdict::Linearizable => None,
        RegisterVerdict::Violation(failure) => Some(failure),
        RegisterVerdict::Undecided => panic!("undecided"),
    }
}

/// Tries every order, straight from the definition.
fn has_order(left: &[&OperationRecord], value: &Value) -> bool {
    let goes_first = |at: usize| {
        let first = left[at];
        let next = match (first.function.as_str(), &first.result) {
            _ if first.outcome == OperationOutcome::Failed => return false,
            (WRITE, _) => &first.argument,
            (CAS, _) if first.argument[0] == *value => &first.argument[1],
            (READ, Some(ReadResult::Json(read))) if read == value => value,
            _ => return false,
        };
        !left.iter().any(|other| other.is_ok() && other.end_index() < first.invoked.index)
            && has_order(&[&left[..at], &left[at + 1..]].concat(), next)
    };
    !left.iter().any(|operation| operation.is_ok()) || (0..left.len()).any(goes_first)
}

#[test]
fn random_histories_get_the_verdict_of_a_brute_force_search() {
    let mut linearizable = 0;
    for seed in 0..4000 {
        let mut draws = 0..;
        let mut below = |limit: u64| splitmix::after(seed, draws.next().unwrap()) % limit;
        let history = History::new();
        let mut running: BTreeMap<u32, (&str, Operation)> = BTreeMap::new();
        for _ in 0..14 {
            let client = below(3) as u32;
            match (running.remove(&client), below(6)) {
                (Some((_, operation)), 0) => operation.fail(),
                (Some(_), 1) => {}
                (Some((READ, operation)), _) => operation.ok_with(below(3).checked_sub(1)),
                (Some((_, operation)), _) => operation.ok(),
                (None, kind) => {
                    let (function, argument) = match kind {
                        0 => (CAS, json!([below(2), below(3)])),
                        1 | 2 => (READ, Value::Null),
                        _ => (WRITE, json!(below(3))),
                    };
                    running.insert(client, (function, history.invoke(client, function, argument)));
                }
            }
        }
        let expected =
            has_order(&history.log().operations.iter().collect::<Vec<_>>(), &Value::Null);
        assert_eq!(violation(&history).is_none(), expected, "{}", history.to_json());
        linearizable += usize::from(expected);
    }
    assert!((800..3200).contains(&linearizable), "{linearizable}");
}

#[test]
fn a_stale_read_is_explained_among_thousands_of_unknown_writes() {
    let history = History::new();
    history.invoke(0, WRITE, 1).ok();
    history.invoke(0, WRITE, 2).ok();
    (3..=5000).for_each(|value| drop(history.invoke(0, WRITE, value)));
    history.invoke(0, READ, ()).ok_with(1);
    assert_eq!(violation(&history).unwrap().evidence, [0, 1, 5000].into());
    let past = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
    assert!(matches!(check(&history.log().operations, past), RegisterVerdict::Undecided));
}

/// Reads lines such as `INFO  jepsen.util - 2 :ok :cas [3 0]`.
fn read_jepsen_log(text: &str) -> History {
    let history = History::new();
    let mut running = BTreeMap::new();
    for line in text.lines() {
        let words: Vec<_> = line.split_whitespace().skip(3).collect();
        let client: u32 = words[0].parse().unwrap();
        let value: Value = serde_json::from_str(&words[3..].join(",")).unwrap_or_default();
        let function = &words[2][1..];
        match (words[1], running.remove(&client)) {
            (":invoke", _) => drop(running.insert(client, history.invoke(client, function, value))),
            (":ok", Some(operation)) if function == READ => operation.ok_with(value),
            (":ok", Some(operation)) => operation.ok(),
            (":fail", Some(operation)) => operation.fail(),
            (kind, _) => assert_eq!(kind, ":info"),
        }
    }
    history
}

#[test]
#[ignore = "needs a checkout of github.com/anishathalye/porcupine in target/tools/porcupine"]
fn the_verdicts_on_jepsens_histories_of_etcd_are_porcupines() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools/porcupine");
    let read = |path: &str| std::fs::read_to_string(format!("{root}/{path}")).unwrap();
    let tests = read("porcupine_test.go");
    let cases: Vec<_> = tests
        .lines()
        .filter_map(|line| line.trim().strip_prefix("checkJepsen(t, ")?.split_once(", "))
        .collect();
    assert!(cases.len() > 100);
    for (number, verdict) in cases {
        let history = read_jepsen_log(&read(&format!("test_data/jepsen/etcd_{number:0>3}.log")));
        assert_eq!(violation(&history).is_none(), verdict == "true)", "history {number}");
    }
}
