//! Leaves the tests out of a project's sources, so that editing a test does not run its setup again.

use std::io::Read;
use std::path::Path;

use super::listing::ListedFile;
use crate::api::inputs::digests::digest;
use crate::api::inputs::scan::open_nonblocking;

const SOURCE_BYTES_MAX: u64 = 4 << 20;
/// The digest of a file that is left out as a whole.
pub(super) const ONLY_TESTS: &str = "tests";

/// Which sources are the tests that use a setup.
#[derive(Debug, Clone, Default)]
pub enum TestSources {
    /// None are known.
    #[default]
    Unknown,
    /// The test functions in Rust files.
    Rust,
    /// The Python files that contain tests and match one of these patterns from `python_files`.
    Pytest(Vec<String>),
}

impl TestSources {
    pub(super) fn may_be_in(&self, path: &Path) -> bool {
        match self {
            Self::Unknown => false,
            Self::Rust => is_rust(path),
            Self::Pytest(patterns) => patterns.iter().any(|pattern| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                glob::Pattern::new(pattern).is_ok_and(|it| it.matches(&name))
            }),
        }
    }
}

pub(super) fn is_rust(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
}

/// Returns `None` if the file has no tests, or if they cannot be told from the rest.
pub(super) fn digest_without_tests(file: &ListedFile) -> Option<String> {
    let is_python = file.path.extension()? == "py";
    if !is_python && !is_rust(&file.path) || file.metadata.len() > SOURCE_BYTES_MAX {
        return None;
    }
    let mut text = String::new();
    open_nonblocking(&file.path).ok()?.take(SOURCE_BYTES_MAX).read_to_string(&mut text).ok()?;
    if is_python {
        // The plugin itself tracks what a setup function uses from such a module.
        return text.contains("def test").then(|| ONLY_TESTS.to_owned());
    }
    if !text.contains("test]") && !text.contains("test(") {
        return None;
    }
    without_rust_tests(&text).map(digest)
}

/// Removes everything from a test's attribute to the end of its function. Returns `None` for invalid Rust.
fn without_rust_tests(text: &str) -> Option<String> {
    let mut kept = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        if starts_with_test_attribute(rest) {
            kept.truncate(kept.trim_end().len());
            rest = after_function(rest)?;
        } else {
            let (token, after) = rest.split_at_checked(token_length(rest)?)?;
            kept.push_str(token);
            rest = after;
        }
    }
    Some(kept)
}

fn starts_with_test_attribute(text: &str) -> bool {
    let path = text.strip_prefix("#[").and_then(|rest| rest.split(['(', ']']).next());
    matches!(path, Some("test" | "fleetbox::test" | "tokio::test" | "rstest"))
}

fn after_function(mut rest: &str) -> Option<&str> {
    let mut depth = 0_usize;
    loop {
        let (token, after) = rest.split_at_checked(token_length(rest)?)?;
        rest = after;
        match token {
            "(" | "[" | "{" => depth += 1,
            "}" if depth == 1 => return Some(rest),
            ")" | "]" | "}" => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
}

/// The length of the comment or literal that the text starts with, or else of its first character.
fn token_length(text: &str) -> Option<usize> {
    match text.as_bytes() {
        [b'/', b'/', ..] => Some(text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => block_comment_length(text.as_bytes()),
        [b'r', b'#' | b'"', ..] if text[1..].trim_start_matches('#').starts_with('"') => {
            let quote = text.find('"')?;
            let end = format!("\"{}", &text[1..quote]);
            Some(quote + 1 + text[quote + 1..].find(&end)? + end.len())
        }
        [b'"', ..] | [b'\'', b'\\', ..] => quoted_length(text.as_bytes()),
        // Any other single quote begins a lifetime.
        [b'\'', ..] if text.chars().nth(2) == Some('\'') => quoted_length(text.as_bytes()),
        _ => text.chars().next().map(char::len_utf8),
    }
}

fn quoted_length(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    while *text.get(at)? != text[0] {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    Some(at + 1)
}

fn block_comment_length(text: &[u8]) -> Option<usize> {
    let mut depth = 1;
    let mut at = 2;
    while depth > 0 {
        let change = match text.get(at..at + 2)? {
            b"/*" => 1,
            b"*/" => -1,
            _ => 0,
        };
        depth += change;
        at += if change == 0 { 1 } else { 2 };
    }
    Some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brace_in_a_literal_or_comment_hides_no_code_after_a_test() {
        for body in [
            "{ }",
            r#""{\"{""#,
            r##"r#"{"{"#; r"\"; r#type"##,
            r#"'{'; '"'; '\''; 'é'; '\u{7b}'; &'a x; 'b: {}"#,
            "// {\n /* { /* \" */ { */",
        ] {
            let text = format!(
                "fn a() {{}}\n\n#[fleetbox::test(with = |vm| {{ vm }})]\nasync fn t(vm: Vm) {{ {body} }}\nfn b() {{}}"
            );
            assert_eq!(without_rust_tests(&text).unwrap(), "fn a() {}\nfn b() {}", "{body}");
        }
    }

    #[test]
    fn what_only_looks_like_a_test_stays() {
        for text in ["// #[test]\nfn a() {}", "\"#[test] fn a() {}\"", "#[cfg(test)] mod a {}"] {
            assert_eq!(without_rust_tests(text).unwrap(), text);
        }
        assert_eq!(without_rust_tests("m!(#[test]); fn a() {}"), None);
    }
}
