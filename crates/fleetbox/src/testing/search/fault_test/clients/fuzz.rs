//! Fuzzes the parsing of a long-lived client's reply together with the checkers, so that no malformed reply can pass a
//! test, cause a panic, or put unsafe text into a report.
//!
//! A *long-lived client* is a program of the user's that answers each request with a line such as `ID ok VALUE...`.

use std::time::{Duration, Instant};

use super::operations::{answer_to_output, describe_reply_code, parse_read_reply};
use crate::base::untrusted::console::assert_harmless;
use crate::testing::search::History;
use crate::testing::search::check::register::{self, RegisterVerdict};
use crate::testing::search::check::set::{self, SetRules};
use crate::testing::search::check::{ADD, READ, WRITE};
use crate::testing::search::replies::parse_reply;

/// A round of final reads that covers the whole history.
const EVERY_READ: std::ops::Range<usize> = 0..usize::MAX;
const WRITTEN: [u32; 3] = [1, 2, 3];

/// Treats the first line of `data` as the reply to a read that follows three acknowledged writes. The set checker may
/// only accept a reply with exactly those three values, and the register checker only a reply with the last one.
pub(crate) fn replies(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let line = text.lines().next().unwrap_or_default();
    let Some(answer) = parse_reply(line) else { return };
    let output = match answer_to_output(Ok(answer), describe_reply_code) {
        Ok(output) => output,
        Err(error) => return assert_harmless(&error.text),
    };

    // Parse the reply a second time, independently of the code under test.
    let words: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(words[1], "ok");
    let mut values: Vec<Option<u32>> = words[2..].iter().map(|word| word.parse().ok()).collect();
    values.sort_unstable();

    match set::check(&history(ADD, &output).log(), &[EVERY_READ], SetRules::default()) {
        Ok(()) => assert_eq!(values, WRITTEN.map(Some)),
        Err(failure) => assert_harmless(&failure.message),
    }
    let deadline = Instant::now() + Duration::from_mins(1);
    match register::check(&history(WRITE, &output).log().operations, deadline) {
        RegisterVerdict::Linearizable => assert_eq!(values, [WRITTEN.last().copied()]),
        RegisterVerdict::Violation(failure) => assert_harmless(&failure.message),
        RegisterVerdict::Undecided => panic!("four operations were too many for the checker"),
    }
}

/// Returns a history of the three writes, followed by a read with this output.
fn history(write_function: &str, read_output: &str) -> History {
    let history = History::new();
    for value in WRITTEN {
        history.invoke(0, write_function, value).ok();
    }
    history.invoke(0, READ, ()).returns(parse_read_reply(read_output, write_function == WRITE));
    history
}
