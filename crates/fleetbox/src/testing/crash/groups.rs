//! Groups similar failures, so that a crash test that reports all its findings reports each bug only once.
//!
//! One bug usually makes many crash states (the disks that a power cut could leave) fail, with messages that differ
//! only in numbers. So each failure is reduced to a [`FindingKey`]. The first confirmed failure with a key becomes a
//! finding, and later ones are only counted.

use std::cell::{Cell, RefCell};

use super::CrashFailure;
use super::forks::CheckFailure;

/// The most findings that a test reports. More groups than this suggest a message that differs every time.
pub(super) const GROUPS_MAX: usize = 20;
/// A word of at least this many hexadecimal digits is assumed to be a hash or an address.
const HASH_CHARS_MIN: usize = 8;

/// How a failure was provoked. It is part of the key, because the same message after a power cut and after an I/O error
/// is likely to have two different causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchMode {
    /// A power cut during the workload.
    PowerCut,
    /// A second power cut, while the program was recovering from the first.
    Recovery,
    /// An I/O error. With `page_cache_kept`, the check failed right after the workload, without a power cut.
    Fault { is_disk_full: bool, page_cache_kept: bool },
}

/// Failures with equal keys are assumed to show the same bug.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FindingKey {
    pub mode: SearchMode,
    kind: CrashFailure,
    /// The message without the parts that vary from state to state.
    shape: String,
}

impl FindingKey {
    pub(super) fn new(
        mode: SearchMode,
        failure: &CheckFailure,
        last_mark: Option<&String>,
    ) -> Self {
        let shape = if failure.is_silent {
            // The message of a check that prints nothing is only its exit code, so that number is kept. This alone
            // tells too little, so the key also includes the last mark, the workload's note of the last change that it
            // had completed.
            let last_mark = last_mark.map_or("", String::as_str);
            format!("{} {}", failure.message, mask_numbers(last_mark))
        } else {
            mask_numbers(&failure.message)
        };
        Self { mode, kind: failure.kind, shape }
    }
}

/// Reduces a text to its distinct words, without digits and hashes. So "lost 3" and "lost 4, lost 5" both become
/// "lost".
fn mask_numbers(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in text.split(|c: char| !c.is_alphanumeric()) {
        if looks_like_hash(word) {
            continue;
        }
        let letters: String = word.chars().filter(|c| !c.is_ascii_digit()).collect();
        if !letters.is_empty() && !words.contains(&letters) {
            words.push(letters);
        }
    }
    words.join(" ")
}

fn looks_like_hash(word: &str) -> bool {
    let digits = word.trim_start_matches("0x");
    digits.len() >= HASH_CHARS_MIN && digits.chars().all(|c| c.is_ascii_hexdigit())
}

/// The keys of one test's confirmed findings, each with the number of its duplicates.
#[derive(Default)]
pub(super) struct FindingGroups {
    groups: RefCell<Vec<FindingGroup>>,
    /// The number of failures that matched no group after [`GROUPS_MAX`] was reached.
    overflow: Cell<usize>,
}

struct FindingGroup {
    key: FindingKey,
    /// The number of failures with this key, apart from the finding itself.
    alike: usize,
}

impl FindingGroups {
    /// Counts the failure as a duplicate or as overflow, and returns true. If it could start a new group instead, this
    /// changes nothing and returns false, so that the caller can confirm the failure first.
    pub(super) fn count_if_known(&self, key: &FindingKey) -> bool {
        let mut groups = self.groups.borrow_mut();
        let is_full = groups.len() >= GROUPS_MAX;
        match groups.iter_mut().find(|group| group.key == *key) {
            Some(group) => group.alike += 1,
            None if is_full => self.overflow.update(|count| count + 1),
            None => return false,
        }
        true
    }

    /// Adds a confirmed failure, and returns whether it has started a new group.
    pub(super) fn add(&self, key: &FindingKey) -> bool {
        if self.count_if_known(key) {
            return false;
        }
        self.groups.borrow_mut().push(FindingGroup { key: key.clone(), alike: 0 });
        true
    }

    /// The number of duplicates of the finding with this key.
    pub(super) fn alike(&self, key: &FindingKey) -> usize {
        let groups = self.groups.borrow();
        let group = groups.iter().find(|group| group.key == *key);
        group.map_or(0, |group| group.alike)
    }

    pub(super) fn overflow(&self) -> usize {
        self.overflow.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(message: &str, mark: &str) -> FindingKey {
        let failure = CheckFailure::new(CrashFailure::Check, message.to_owned());
        FindingKey::new(SearchMode::PowerCut, &failure, Some(&mark.to_owned()))
    }

    #[test]
    fn numbers_hashes_and_repeats_do_not_tell_failures_apart_but_words_do() {
        assert_eq!(
            key("lost key3 at 0xdeadbeef01", "a"),
            key("lost key4\nlost key15 at 0x12345678ab", "b")
        );
        assert_ne!(key("lost key3", "a"), key("corrupt key3", "a"));
    }

    #[test]
    fn a_silent_check_is_grouped_by_its_exit_code_and_the_last_mark() {
        let key = |message: &str, mark: &str| {
            let failure = CheckFailure {
                kind: CrashFailure::Check,
                message: message.to_owned(),
                is_silent: true,
            };
            FindingKey::new(SearchMode::PowerCut, &failure, Some(&mark.to_owned()))
        };
        let silent = "the command ended with exit code 1";
        assert_eq!(key(silent, "row 1"), key(silent, "row 2"));
        assert_ne!(key(silent, "row 1"), key(silent, "index 1"));
        assert_ne!(key(silent, "row 1"), key("the command ended with exit code 2", "row 1"));
    }

    #[test]
    fn failures_beyond_the_last_group_are_counted() {
        let groups = FindingGroups::default();
        let added = (1..=GROUPS_MAX + 2)
            .filter(|length| groups.add(&key(&"z".repeat(*length), "")))
            .count();
        assert!(!groups.add(&key("z", "")));
        assert_eq!((added, groups.overflow(), groups.alike(&key("z", ""))), (GROUPS_MAX, 2, 1));
    }
}
