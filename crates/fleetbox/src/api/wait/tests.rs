//! Tests how conditions are described and validated, and how their last observation is stored.

use super::poll::{LAST_SEEN_CHARS_MAX, LastSeen};
use super::*;

#[test]
fn conditions_say_themselves_in_words() {
    let all = all([unit("nginx").active(), port(80), http(80, "/x").status(204).into()]);
    assert_eq!(all.to_string(), "unit nginx active and port 80 and status 204 of http port 80 /x");
    assert_eq!(any([file("/a"), socket("/b")]).to_string(), "file /a or socket /b");
    assert_eq!(command("a\nb").succeeds().to_string(), "success of `a\\nb`");
}

#[test]
fn what_cannot_be_is_refused_before_any_work() {
    let none: [Condition; 0] = [];
    for condition in [
        unit("").active(),
        unit("-x").active(),
        port(0),
        file("relative"),
        socket("x\0"),
        all(none.clone()),
        any([port(1), all(none)]),
        http(80, "no-slash").into(),
        http(80, "/a b\r\nX: y").into(),
        http(0, "/").into(),
    ] {
        let error = condition.validate().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSpec, "{condition}");
        assert!(error.hint_text().is_some());
    }
    assert_eq!(console("(").unwrap_err().kind(), ErrorKind::InvalidSpec);
}

#[test]
fn what_was_seen_last_is_bounded_and_harmless() {
    let seen = LastSeen::default();
    assert_eq!(seen.last(), None);
    seen.set(&format!("{}\x1b[2J", "ä".repeat(10_000)));
    let last = seen.last().unwrap();
    assert!(last.chars().count() <= LAST_SEEN_CHARS_MAX + 1 && last.ends_with("^[[2J"));
}
