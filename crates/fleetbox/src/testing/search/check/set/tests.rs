//! Runs the set checker on small scripted histories, and on a very large one.

use super::*;
use crate::testing::search::History;
use crate::testing::search::check::READ;

const STRICT: SetRules =
    SetRules { allows_stale: false, allows_duplicates: false, allows_divergence: false };
const EVENTUAL: SetRules = SetRules { allows_stale: true, ..STRICT };
const AT_LEAST_ONCE: SetRules = SetRules { allows_duplicates: true, ..STRICT };

/// `+1` is acknowledged, `-1` failed and `?1` unknown. `r12` reads 1 and 2. The final reads follow `|`.
fn run(script: &str) -> (History, Range<usize>) {
    let history = History::new();
    let mut final_from = usize::MAX;
    for word in script.split(' ') {
        let values: Vec<_> = word.chars().filter_map(|c| c.to_digit(10)).collect();
        match &word[..1] {
            "+" => history.invoke(0, ADD, values[0]).ok(),
            "-" => history.invoke(0, ADD, values[0]).fail(),
            "?" => drop(history.invoke(0, ADD, values[0])),
            "r" => history.invoke(0, READ, ()).returns(ReadResult::Set(values)),
            _ => final_from = history.log().operations.len(),
        }
    }
    let final_round = final_from..history.log().operations.len();
    (history, final_round)
}

fn failure(script: &str, rules: SetRules) -> Option<RunFailure> {
    let (history, final_round) = run(script);
    check(&history.log(), &[final_round], rules).err()
}

#[test]
fn only_a_certain_value_is_missing_and_only_if_it_can_still_come() {
    for (script, expected) in [
        ("+1 ?2 | r1 r12", SetState::Unsettled),
        ("+1 +2 | r1 r12", SetState::CatchingUp),
        ("+1 +2 | r1 r1", SetState::Wrong),
    ] {
        let (history, final_round) = run(script);
        assert_eq!(classify_round(&history.log(), final_round, STRICT), expected, "{script}");
    }
}

#[test]
fn a_loss_is_shown_by_what_made_the_value_certain() {
    assert_eq!(failure("?1 r1 +2 | r", STRICT).unwrap().evidence, [2, 3].into());
    let message = failure("?1 r1 | r", STRICT).unwrap().message;
    assert!(message.contains("1 was never acknowledged, but this read returned it"), "{message}");
}

#[test]
fn each_anomaly_is_told_from_the_others() {
    for (script, rules, expected) in [
        ("+1 -2 ?3 ?4 r1 | r31", STRICT, None),
        ("+1 +2 r12 | r1 r1", STRICT, Some(Anomaly::Lost)),
        ("?1 r1 | r", STRICT, Some(Anomaly::Lost)),
        ("?1 r1 | r", EVENTUAL, None),
        ("+1 r | r1", STRICT, Some(Anomaly::Stale)),
        ("+1 ?2 r2 | r12", STRICT, Some(Anomaly::Stale)),
        ("+1 | r r1", STRICT, Some(Anomaly::Lost)),
        ("+1 r | r1", EVENTUAL, None),
        ("+1 | r1 r", EVENTUAL, Some(Anomaly::Lost)),
        ("?1 | r1 r", EVENTUAL, Some(Anomaly::Diverged)),
        ("?1 | r1 r", SetRules { allows_divergence: true, ..EVENTUAL }, None),
        ("?1 | r r1", STRICT, Some(Anomaly::Diverged)),
        ("?1 ?2 r1 r2 | r12 r21", EVENTUAL, None),
        ("?1 | r11", STRICT, Some(Anomaly::Duplicated)),
        ("+1 | r11", AT_LEAST_ONCE, None),
        ("+1 +2 r11 | r12", AT_LEAST_ONCE, Some(Anomaly::Stale)),
        ("-1 | r1", STRICT, Some(Anomaly::Unexpected)),
        ("+1 | r19", STRICT, Some(Anomaly::Unexpected)),
        ("r1 +1 | r1", STRICT, Some(Anomaly::Unexpected)),
    ] {
        assert_eq!(failure(script, rules).map(|it| it.kind), expected, "{script} with {rules:?}");
    }
}

#[test]
fn a_read_may_or_may_not_see_a_concurrent_write() {
    let history = History::new();
    let read = history.invoke(1, READ, ());
    history.invoke(0, ADD, 1).ok();
    history.invoke(0, ADD, 2).ok();
    read.returns(ReadResult::Set(vec![2]));
    assert!(check(&history.log(), &[], STRICT).is_ok());
}

#[test]
fn a_million_operations_are_checked() {
    time_set_check(1_000_000);
}
