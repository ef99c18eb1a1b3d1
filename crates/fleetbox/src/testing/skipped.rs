//! Reports skipped tests. libtest counts them as passed, so each one prints its reason, and the process prints a
//! summary when it exits.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Mutex;

use super::Outcome;
use crate::base::env;
use crate::base::mutex::unpoisoned;
use crate::sys::at_exit;

/// The tests skipped so far, grouped by reason.
static SKIPPED: Mutex<BTreeMap<String, Vec<String>>> = Mutex::new(BTreeMap::new());

/// Prints why the test is skipped, and returns a passing value.
pub(super) fn skip<T: Outcome>(test: &str, why: &str) -> T {
    // Unlike `eprintln!`, a direct write is not captured by libtest. If it fails, there is nowhere to report that.
    let _ = writeln!(std::io::stderr(), "{test} skipped: {why}");
    let mut skipped = unpoisoned(&SKIPPED);
    // The first skipped test registers the summary. Under nextest each test has a process of its own, so a summary
    // would only repeat the line above.
    if skipped.is_empty() && env::os(env::NEXTEST).is_none() {
        at_exit::call(print_summary);
    }
    let reason = why.lines().next().unwrap_or_default().to_owned();
    skipped.entry(reason).or_default().push(test.to_owned());
    T::skipped()
}

fn print_summary() {
    let summary = summary(&unpoisoned(&SKIPPED));
    let _ = std::io::stderr().write_all(summary.as_bytes());
}

fn summary(skipped: &BTreeMap<String, Vec<String>>) -> String {
    let count: usize = skipped.values().map(Vec::len).sum();
    let tests = if count == 1 { "test was" } else { "tests were" };
    let head = format!("\n{count} {tests} skipped (cargo counts skipped tests as passed):\n");
    let reasons = skipped.iter().map(|(why, tests)| format!("  {why}\n    {}\n", tests.join(", ")));
    std::iter::once(head).chain(reasons).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_each_reason_once_with_its_tests() {
        let tests = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let skipped = BTreeMap::from([
            ("no KVM".to_owned(), tests(&["a", "b"])),
            ("no image".to_owned(), tests(&["c"])),
        ]);
        let summary = summary(&skipped);
        assert!(summary.starts_with("\n3 tests were skipped"), "{summary}");
        assert!(summary.ends_with("\n  no KVM\n    a, b\n  no image\n    c\n"), "{summary}");
    }
}
