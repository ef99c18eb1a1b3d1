//! Leaves the tests out of a project's source files, so that editing a test does not make its setup run again.
//!
//! A Python test module is left out as a whole. Rust tests often share a file with other code, so a small lexer removes
//! just the test functions, and the rest of the file is hashed. If the lexer cannot follow a file, all of it counts.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::io::Read;
use std::path::Path;

use super::listing::ListedFile;
use crate::api::inputs::digests::{digest, open_nonblocking};

const SOURCE_BYTES_MAX: u64 = 4 << 20;
/// Takes the place of the digest of a file that is left out as a whole.
pub(super) const ONLY_TESTS: &str = "tests";

/// Where a project has the code of the tests that use a setup.
#[derive(Debug, Clone, Default)]
pub enum TestSources {
    /// That is not known, so nothing is left out.
    #[default]
    Unknown,
    /// The test functions in Rust files.
    Rust,
    /// The Python files that contain tests and match one of these patterns from pytest's `python_files` setting.
    Pytest(Vec<String>),
}

impl TestSources {
    /// Whether a file with this name may contain such tests.
    pub(super) fn may_be_in(&self, path: &Path) -> bool {
        match self {
            Self::Unknown => false,
            Self::Rust => is_rust(path),
            Self::Pytest(patterns) => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                patterns.iter().any(|pattern| {
                    glob::Pattern::new(pattern).is_ok_and(|pattern| pattern.matches(&name))
                })
            }
        }
    }
}

pub(super) fn is_rust(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
}

/// The digest of a file without its tests. Returns `None` if it has none, or they cannot be separated from the rest.
pub(super) fn digest_without_tests(file: &ListedFile) -> Option<String> {
    let is_python = file.path.extension()? == "py";
    let is_known_language = is_python || is_rust(&file.path);
    if !is_known_language || file.metadata.len() > SOURCE_BYTES_MAX {
        return None;
    }
    let mut text = String::new();
    open_nonblocking(&file.path).ok()?.take(SOURCE_BYTES_MAX).read_to_string(&mut text).ok()?;

    if is_python {
        // The whole module can go, because the pytest plugin itself tracks what a setup function uses from it.
        return text.contains("def test").then(|| ONLY_TESTS.to_owned());
    }
    // Every test attribute contains one of these, so most files need no lexing.
    if !text.contains("test]") && !text.contains("test(") {
        return None;
    }
    without_rust_tests(&text).map(digest)
}

/// Removes everything from a test attribute to the end of its function. Returns `None` if the text is not valid Rust.
/// The rest of a test module stays, because a setup and its helpers may be defined there.
fn without_rust_tests(text: &str) -> Option<String> {
    let mut kept = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        if starts_with_test_attribute(rest) {
            // The white space before a test goes too, so that adding or removing a test leaves the result unchanged.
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
    let Some(attribute) = text.strip_prefix("#[") else { return false };
    let name = attribute.split(['(', ']']).next();
    matches!(name, Some("test" | "fleetbox::test" | "tokio::test" | "rstest"))
}

/// Skips a function and its attributes, and returns the text after its closing brace.
fn after_function(mut rest: &str) -> Option<&str> {
    // All kinds of brackets are counted, because an attribute can contain braces too, as in `with = |vm| { vm }`. Only
    // the function's body is in braces at the outermost level.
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

/// The length in bytes of the next token. A comment or a quoted literal is one token, so that a brace or attribute
/// inside it is not taken for code. Any other character is a token by itself.
///
/// Returns `None` at the end of the text, or if the comment or literal is not closed.
fn token_length(text: &str) -> Option<usize> {
    match text.as_bytes() {
        [b'/', b'/', ..] => Some(text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => block_comment_length(text.as_bytes()),
        // The guard rules out a raw identifier such as `r#type`.
        [b'r', b'#' | b'"', ..] if text[1..].trim_start_matches('#').starts_with('"') => {
            raw_string_length(text)
        }
        // A string, or a character literal with an escape.
        [b'"', ..] | [b'\'', b'\\', ..] => quoted_length(text.as_bytes()),
        // A plain character literal. Any other single quote begins a lifetime or a label.
        [b'\'', ..] if text.chars().nth(2) == Some('\'') => quoted_length(text.as_bytes()),
        _ => text.chars().next().map(char::len_utf8),
    }
}

/// The length of a raw string, which ends with a quote and as many `#` as it began with.
fn raw_string_length(text: &str) -> Option<usize> {
    let quote_offset = text.find('"')?;
    let hashes = &text[1..quote_offset];
    let terminator = format!("\"{hashes}");
    let content_start = quote_offset + 1;
    let content_length = text[content_start..].find(&terminator)?;
    Some(content_start + content_length + terminator.len())
}

/// The length of a literal that begins and ends with the same quote, and may contain backslash escapes.
fn quoted_length(text: &[u8]) -> Option<usize> {
    let quote = text[0];
    let mut offset = 1;
    loop {
        match *text.get(offset)? {
            byte if byte == quote => return Some(offset + 1),
            b'\\' => offset += 2,
            _ => offset += 1,
        }
    }
}

/// The length of a block comment, including the comments that are nested in it.
fn block_comment_length(text: &[u8]) -> Option<usize> {
    let mut depth = 1;
    let mut offset = 2;
    while depth > 0 {
        match text.get(offset..offset + 2)? {
            b"/*" => {
                depth += 1;
                offset += 2;
            }
            b"*/" => {
                depth -= 1;
                offset += 2;
            }
            _ => offset += 1,
        }
    }
    Some(offset)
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
