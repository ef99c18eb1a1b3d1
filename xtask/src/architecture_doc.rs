//! Checks that `ARCHITECTURE.md` only refers to files and names that exist, as part of `tidy`.

use std::path::Path;

use crate::fs;
use crate::source::Source;

const FILE: &str = "ARCHITECTURE.md";
/// The heading of the last table, which answers questions such as "Where are timeouts defined?".
const ANSWERS_HEADING: &str = "\n## Ten questions\n";
/// The table's column titles, and the line of dashes below them.
const TABLE_HEADER_ROWS: usize = 2;

/// Describes each outdated reference. A missing document is not reported here, because `tidy` checks for that.
pub(crate) fn check(root: &Path, sources: &[Source]) -> Vec<String> {
    let Ok(text) = fs::read_text(&root.join(FILE)) else { return Vec::new() };
    let mut violations = check_mentioned_paths(&text, sources, root);
    violations.extend(check_answers(&text, root));
    violations
}

/// Checks that each path in backticks exists.
fn check_mentioned_paths(text: &str, sources: &[Source], root: &Path) -> Vec<String> {
    let mut violations = Vec::new();
    for path in code_spans(text).filter(|span| looks_like_path(span)) {
        // Most paths are given relative to the library or to another directory. So it is enough if a Rust file's path
        // ends with this one, or leads through it.
        let as_file = format!("/{path}");
        let as_dir = format!("/{}/", path.strip_suffix('/').unwrap_or(path));
        let matches =
            |source: &Source| source.path.ends_with(&as_file) || source.path.contains(&as_dir);
        if !root.join(path).exists() && !sources.iter().any(matches) {
            violations.push(format!("{FILE}: there is no {path}"));
        }
    }
    violations
}

/// Whether the text is a relative path in the repository: a `.rs` or `.md` file, or anything with a slash.
fn looks_like_path(text: &str) -> bool {
    let has_only_path_characters =
        text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-".contains(&b));
    let is_file =
        fs::has_extension(Path::new(text), "rs") || fs::has_extension(Path::new(text), "md");
    has_only_path_characters
        && !text.starts_with(['/', '.', '~'])
        && (is_file || text.contains('/'))
}

/// Checks the table of questions. Each answer must begin with a file and a name that occurs in that file, both in
/// backticks.
fn check_answers(text: &str, root: &Path) -> Vec<String> {
    let Some((_, table)) = text.split_once(ANSWERS_HEADING) else { return Vec::new() };
    let mut violations = Vec::new();
    for row in table.lines().filter(|line| line.starts_with('|')).skip(TABLE_HEADER_ROWS) {
        let spans: Vec<&str> = code_spans(row).collect();
        let [file, name, ..] = spans[..] else {
            violations.push(format!("{FILE}: an answer without a file and a word: {row}"));
            continue;
        };
        match std::fs::read_to_string(root.join(file)) {
            Ok(code) if contains_word(&code, name) => {}
            Ok(_) => violations.push(format!("{FILE}: {file} does not have the word {name}")),
            Err(e) => violations.push(format!("{FILE}: an answer names {file}: {e}")),
        }
    }
    violations
}

/// Returns the pieces of Markdown that are between backticks.
fn code_spans(markdown: &str) -> impl Iterator<Item = &str> {
    markdown.split('`').skip(1).step_by(2)
}

/// Whether `word` occurs in `text` other than as a part of a longer identifier.
fn contains_word(text: &str, word: &str) -> bool {
    let is_identifier_char = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(start, _)| {
        let before = &text[..start];
        let after = &text[start + word.len()..];
        !before.ends_with(is_identifier_char) && !after.starts_with(is_identifier_char)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_map_names_only_what_exists() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("docs")).unwrap();
        let sources = [Source {
            path: "crates/fleetbox/src/holder/net/plan.rs".to_owned(),
            text: String::new(),
        }];
        let map = "`docs/`, `net/`, `net/plan.rs`, `plan.rs`, `Vm`, `/proc/self`, `web-1`: there. \
                   `lost.rs`, `gone/`, `net/away.rs`: not.";
        let violations = check_mentioned_paths(map, &sources, root.path());
        assert_eq!(violations.len(), 3, "{violations:?}");
    }

    #[test]
    fn an_answer_names_a_file_and_a_word_that_is_in_it() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("place.rs"), "pub fn place_of() {}\nfn place() {}\n")
            .unwrap();
        let table = "`x` above\n## Ten questions\n\n| question | answer |\n|---|---|\n";
        for (answer, expected) in [
            ("`place.rs` `place`", 0),
            ("`place.rs` `place_of`, see `nowhere.rs`", 0),
            ("`place.rs` `lace`", 1),
            ("`place.rs` `place_`", 1),
            ("`lost.rs` `place`", 1),
            ("`place.rs`", 1),
            ("nobody knows", 1),
        ] {
            let text = format!("{table}| Where is it? | {answer} |\n");
            let violations = check_answers(&text, root.path());
            assert_eq!(violations.len(), expected, "{answer}: {violations:?}");
        }
    }
}
