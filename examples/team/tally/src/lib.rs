//! Counts.

/// The count after the one in the text. An empty text is 0.
pub fn next(text: &str) -> Option<u64> {
    if text.is_empty() { Some(1) } else { text.trim().parse::<u64>().ok()?.checked_add(1) }
}

#[test]
fn only_numbers_count() {
    assert_eq!(["", "41\n", "x"].map(next), [Some(1), Some(42), None]);
}
