//! Owns deciding which failures are alike, so that a test that reports all findings reports each bug once.

use std::cell::RefCell;

use super::CrashFailure;
use super::forks::CheckFailure;

/// More groups than this suggest a message that differs every time.
pub(super) const GROUPS_MAX: usize = 20;
/// A word of hexadecimal digits that is at least this long is taken for a hash or an address.
const HASH_CHARS_MIN: usize = 8;

/// The same message after a power cut and after an I/O error is likely to have two different causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchMode {
    PowerCut,
    Recovery,
    Fault { is_disk_full: bool, page_cache_kept: bool },
}

/// Failures with equal keys are alike.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FindingKey {
    pub mode: SearchMode,
    kind: CrashFailure,
    shape: String,
}

impl FindingKey {
    /// A check that prints nothing says too little, so then the step of the workload tells failures apart.
    pub(super) fn new(
        mode: SearchMode,
        failure: &CheckFailure,
        last_mark: Option<&String>,
    ) -> Self {
        let mut shape = mask_numbers(&failure.message);
        if failure.is_silent {
            // Its exit code is all that it says.
            shape = format!(
                "{} {}",
                failure.message,
                mask_numbers(last_mark.map_or("", String::as_str))
            );
        }
        Self { mode, kind: failure.kind, shape }
    }
}

/// The words and lines of the text, each only once, with numbers and hashes masked. So "lost 3" is like "lost 4, 5".
fn mask_numbers(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()) {
        let digits = word.trim_start_matches("0x");
        let is_hash =
            digits.len() >= HASH_CHARS_MIN && digits.chars().all(|c| c.is_ascii_hexdigit());
        let letters: String = word.chars().filter(|c| !is_hash && !c.is_ascii_digit()).collect();
        if !letters.is_empty() && !words.contains(&letters) {
            words.push(letters);
        }
    }
    words.join(" ")
}

/// The confirmed findings of one test, each with the number of further failures like it.
#[derive(Default)]
pub(super) struct FindingGroups {
    groups: RefCell<Vec<FindingGroup>>,
    /// Failures that found no room.
    overflow: std::cell::Cell<usize>,
}

struct FindingGroup {
    key: FindingKey,
    alike: usize,
}

impl FindingGroups {
    /// Counts the failure, unless it would start a new group.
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

    /// Returns whether the failure has started a new group.
    pub(super) fn add(&self, key: &FindingKey) -> bool {
        let is_new = !self.count_if_known(key);
        self.groups
            .borrow_mut()
            .extend(is_new.then(|| FindingGroup { key: key.clone(), alike: 0 }));
        is_new
    }

    pub(super) fn alike(&self, key: &FindingKey) -> usize {
        self.groups.borrow().iter().find(|group| group.key == *key).map_or(0, |group| group.alike)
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
