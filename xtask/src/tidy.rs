//! `cargo xtask tidy`: checks the rules about the source that neither the compiler nor clippy can check.
//!
//! The rules in this file are plain text searches, so they catch mistakes but prove nothing. Each has a list of the
//! files to which it applies, or of its exceptions. `layers` checks the imports, and `architecture_doc` checks
//! `ARCHITECTURE.md`.

use std::collections::BTreeMap;
use std::path::Path;

use crate::failure::Outcome;
use crate::process::print_line;
use crate::source::{CodeLine, LIBRARY_DIR, Source};
use crate::{architecture_doc, layers};

const LINES_WARN: usize = 500;
const LINES_MAX: usize = 600;
/// A file's name must not contain these, because they do not say what the file does.
const VAGUE_WORDS: [&str; 4] = ["manager", "util", "helper", "handler"];
const REQUIRED_DOCUMENTS: [&str; 5] =
    ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];

/// The only file that may name fleetbox's environment variables.
const VARIABLES_FILE: &str = "crates/fleetbox/src/base/env.rs";
/// The only directory whose code may be `unsafe`. It may also read the environment, and change files by their paths.
const SYSTEM_DIR: &str = "crates/fleetbox/src/sys/";
/// What follows the word `unsafe` where it is a keyword.
const UNSAFE_FOLLOWERS: [&str; 5] = ["{", "fn ", "impl ", "extern ", "trait "];

// The following lists contain files and directories below the library's source directory.

/// The only files that may test `target_os`.
const TARGET_OS_FILES: [&str; 6] = [
    "holder/backend/mod.rs",
    "holder/mod.rs",
    "engine/doctor/mod.rs",
    "lib.rs",
    "holder/net/mod.rs",
    "sys/",
];
/// These files replace Linux-only files on other systems, so they may define types with the same names.
const NON_LINUX_FILES: [&str; 5] = [
    "holder/backend/unconfined.rs",
    "holder/no_privileges.rs",
    "engine/doctor/macos.rs",
    "holder/net/no_kernel.rs",
    "sys/macos/",
];

/// The files that handle text from guests. A guest must never choose a host file (decision 0021), so they must not
/// build a path from anything but literals, nor create files.
const HANDLES_GUEST_TEXT: [&str; 11] = [
    "testing/bundle/",
    "base/untrusted/console.rs",
    "api/derive/guest.rs",
    "engine/diagnose/",
    "base/untrusted/guest_text.rs",
    "api/health/",
    "base/http.rs",
    "store/logs.rs",
    "ssh/",
    "api/vm/evidence.rs",
    "api/wait/",
];
/// The first two only use names that come from the host. `ssh/copy/` takes names from archives, and checks them.
const GUEST_TEXT_EXCEPTIONS: [&str; 3] =
    ["testing/bundle/place.rs", "testing/bundle/tree.rs", "ssh/copy/"];
/// Code that builds a path or creates a file. [`makes_path`] also looks for `join`.
const MAKES_PATHS: [&str; 9] = [
    "PathBuf::from(",
    "with_file_name(",
    "fs::write(",
    "File::create",
    "OpenOptions",
    "create_dir",
    "rename(",
    "symlink(",
    ".push(Path",
];
/// The file that defines `GuestText`. That type may only be stored and shown, so nothing may give access to its
/// content.
const GUEST_TEXT_FILE: &str = "crates/fleetbox/src/base/untrusted/guest_text.rs";
const GUEST_TEXT_ACCESSORS: [&str; 6] =
    ["AsRef", "Deref", "Borrow", "fn as_", "fn into_", "pub(crate) Vec"];

/// Calls that change a file by its path, and follow every symbolic link in that path. The library may run as root in a
/// directory of another user, who could plant such a link. So it must use `sys/nofollow/` instead.
const FOLLOWS_LINKS: [&str; 10] = [
    "File::create",
    "File::options",
    "OpenOptions",
    "fs::copy(",
    "fs::create_dir",
    "fs::hard_link(",
    "fs::remove_",
    "fs::rename(",
    "fs::set_permissions(",
    "fs::write(",
];
/// These only make such calls in code for tests, or for settings in `/proc`.
const FOLLOWS_LINKS_EXCEPTIONS: [&str; 4] =
    ["holder/backend/fake/", "disk/qcow2/mod.rs", "holder/net/linux/", "ssh/copy/mod.rs"];

/// Violations fail the task. Warnings are only printed.
#[derive(Debug, Default)]
struct Findings {
    violations: Vec<String>,
    warnings: Vec<String>,
}

/// Checks the workspace at `root` and prints the findings. Returns false if there is a violation.
pub(crate) fn run(root: &Path) -> Outcome<bool> {
    let sources = Source::read_all(root)?;
    let mut findings = Findings::default();
    for source in &sources {
        check_source(source, &mut findings);
        // `name.rs` must not have a directory `name/` beside it.
        if root.join(&source.path).with_extension("").is_dir() {
            let path = &source.path;
            findings
                .violations
                .push(format!("{path}: a module with a directory belongs in its mod.rs"));
        }
    }
    check_expected_files(root, &mut findings);
    findings.violations.extend(architecture_doc::check(root, &sources));
    findings.violations.extend(layers::check(root)?);
    check_type_names(&sources, &mut findings);

    for warning in &findings.warnings {
        print_line(&format!("warning: {warning}"))?;
    }
    for violation in &findings.violations {
        print_line(&format!("error: {violation}"))?;
    }
    print_line(&format!("{} files, {} violations", sources.len(), findings.violations.len()))?;
    Ok(findings.violations.is_empty())
}

fn check_expected_files(root: &Path, findings: &mut Findings) {
    for document in REQUIRED_DOCUMENTS {
        if !root.join(document).is_file() {
            findings.violations.push(format!("{document}: missing"));
        }
    }

    // Without this check, moving a file would silently take it out of its list.
    let lists: [&[&str]; 5] = [
        &HANDLES_GUEST_TEXT,
        &GUEST_TEXT_EXCEPTIONS,
        &FOLLOWS_LINKS_EXCEPTIONS,
        &TARGET_OS_FILES,
        &NON_LINUX_FILES,
    ];
    for path in lists.concat() {
        if !root.join(LIBRARY_DIR).join(path).exists() {
            findings.violations.push(format!("xtask/src/tidy.rs: there is no {path}"));
        }
    }
}

/// Applies the rules that only need one file.
fn check_source(source: &Source, findings: &mut Findings) {
    let Source { path, text } = source;
    let Findings { violations, warnings } = findings;

    if let Some(problem) = check_opening_comment(text) {
        violations.push(format!("{path}: {problem}"));
    }
    let file_name = path.rsplit('/').next().unwrap_or(path);
    if let Some(word) = VAGUE_WORDS.iter().find(|word| file_name.contains(**word)) {
        violations
            .push(format!("{path}: \"{word}\" in a file's name says nothing about its contents"));
    }

    for line in source.code_lines() {
        for problem in check_line(source, line.text) {
            violations.push(format!("{path}:{}: {problem}", line.number));
        }
    }

    let line_count = text.lines().count();
    if line_count > LINES_MAX {
        violations.push(format!("{path}: {line_count} lines, {LINES_MAX} at most"));
    } else if line_count > LINES_WARN {
        warnings.push(format!("{path}: {line_count} lines, {LINES_WARN} are plenty"));
    }
}

/// Every file must begin with a `//!` comment that says what it does. "Owns ..." only names a topic.
fn check_opening_comment(text: &str) -> Option<&'static str> {
    let Some(comment) = text.strip_prefix("//!") else {
        return Some("does not open with a `//!` comment that says what it does");
    };
    let first_word = comment.split(|c: char| !c.is_alphanumeric()).find(|word| !word.is_empty());
    if first_word == Some("Owns") {
        return Some("the opening comment starts with \"Owns\"; say what the file does instead");
    }
    None
}

/// Describes each rule that a line of code breaks.
fn check_line(source: &Source, line: &str) -> Vec<String> {
    let path = source.path.as_str();
    let is_system_code = path.starts_with(SYSTEM_DIR);
    let mut problems = Vec::new();

    if !is_system_code && has_unsafe_keyword(line) {
        problems.push(format!("unsafe code belongs in {SYSTEM_DIR}"));
    }
    if path == GUEST_TEXT_FILE && GUEST_TEXT_ACCESSORS.iter().any(|word| line.contains(word)) {
        problems.push("GuestText may only be stored and shown".to_owned());
    }

    if let Some(file) = source.library_path() {
        if line.contains("target_os") && !is_listed(file, &TARGET_OS_FILES) {
            problems.push(format!("only {} may choose a system", TARGET_OS_FILES.join(", ")));
        }
        let handles_guest_text =
            is_listed(file, &HANDLES_GUEST_TEXT) && !is_listed(file, &GUEST_TEXT_EXCEPTIONS);
        if handles_guest_text && makes_path(line) {
            problems
                .push("this file handles text from guests, so it must not make a path".to_owned());
        }
        if !is_system_code && !is_listed(file, &FOLLOWS_LINKS_EXCEPTIONS) && follows_links(line) {
            problems.push("use sys/nofollow/, which follows no link of another user".to_owned());
        }
    }

    let may_use_variables = path == VARIABLES_FILE || is_system_code || path.contains("/tests/");
    if !may_use_variables {
        if path.starts_with(LIBRARY_DIR) && line.contains("env::var") {
            problems.push(format!("reading the environment belongs in {VARIABLES_FILE}"));
        } else if path.starts_with("crates/") && names_variable(line) {
            problems.push(format!("the name of a variable belongs in {VARIABLES_FILE}"));
        }
    }
    problems
}

/// Whether the library's file is in the list, or in one of its directories.
fn is_listed(file: &str, list: &[&str]) -> bool {
    list.iter().any(|entry| file.starts_with(entry))
}

/// The word alone is not enough, because it also occurs in strings and trailing comments.
fn has_unsafe_keyword(line: &str) -> bool {
    line.match_indices("unsafe ").any(|(start, keyword)| {
        let rest = line[start + keyword.len()..].trim_start();
        UNSAFE_FOLLOWERS.iter().any(|follower| rest.starts_with(follower))
    })
}

/// Whether the line creates a file, or builds a path from something that is not a literal.
fn makes_path(line: &str) -> bool {
    // A `join` with a literal is harmless, whether it joins a path or text. One without an argument joins a thread.
    let joins_variable =
        line.split(".join(").skip(1).any(|rest| !rest.starts_with(['"', '\'', ')']));
    joins_variable || MAKES_PATHS.iter().any(|code| line.contains(code))
}

fn follows_links(line: &str) -> bool {
    for call in FOLLOWS_LINKS {
        for (start, _) in line.match_indices(call) {
            // The same text also ends longer names, such as `PendingFile::create`.
            if !line[..start].ends_with(char::is_alphanumeric) {
                return true;
            }
        }
    }
    false
}

/// Whether a whole string literal is the name of one of fleetbox's variables. A name inside a longer text, such as a
/// hint, is fine.
fn names_variable(line: &str) -> bool {
    let mut literals = line.split('"').skip(1).step_by(2);
    literals.any(|literal| {
        let Some(rest) = literal.strip_prefix("FLEETBOX_") else { return false };
        !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')
    })
}

/// Checks that no two types of the library have the same name, so that a name alone identifies a type.
fn check_type_names(sources: &[Source], findings: &mut Findings) {
    let mut locations_by_name: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for source in sources {
        if source.library_path().is_none_or(|file| is_listed(file, &NON_LINUX_FILES)) {
            continue;
        }
        for line in source.code_lines() {
            if let Some(name) = defined_type(&line) {
                let location = format!("{}:{}", source.path, line.number);
                locations_by_name.entry(name).or_default().push(location);
            }
        }
    }

    for (name, locations) in locations_by_name {
        if locations.len() > 1 {
            let locations = locations.join(", ");
            findings.violations.push(format!("{locations}: another type is called {name}"));
        }
    }
}

/// Returns the name of the type whose definition begins on this line.
fn defined_type<'a>(line: &CodeLine<'a>) -> Option<&'a str> {
    // A deprecated alias keeps a released name, which may belong to another type by now.
    if line.previous.starts_with("#[deprecated") {
        return None;
    }
    // Indented definitions are skipped, because associated types such as `type Output` repeat. Enums still count,
    // because the library defines many of them inside its `words!` macro.
    if line.is_indented && !line.text.contains("enum ") {
        return None;
    }

    let is_visibility =
        |word: &&str| word.starts_with("pub") || *word == "in" || word.ends_with(')');
    let mut words = line.text.split_whitespace().skip_while(is_visibility);
    if !matches!(words.next()?, "struct" | "enum" | "trait" | "type" | "union") {
        return None;
    }
    // The name may be followed by generics, a parenthesis or a semicolon.
    let name = words.next()?.split(|c: char| !c.is_alphanumeric() && c != '_').next()?;
    if name.is_empty() { None } else { Some(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, text: &str) -> Findings {
        let mut findings = Findings::default();
        let source = Source { path: path.to_owned(), text: text.to_owned() };
        check_source(&source, &mut findings);
        findings
    }

    fn count(path: &str, text: &str) -> usize {
        found(path, text).violations.len()
    }

    #[test]
    fn a_header_is_required() {
        assert_eq!(count("crates/a/src/x.rs", "//! Parses x.\n"), 0);
        assert_eq!(count("crates/a/src/x.rs", "use y;\n//! late\n"), 1);
    }

    #[test]
    fn an_opening_comment_must_not_start_with_owns() {
        assert_eq!(count("crates/a/src/x.rs", "//! Owns x.\n"), 1);
        assert_eq!(count("crates/a/src/x.rs", "//!\n//! Owns `x`.\n"), 1);
        assert_eq!(count("crates/a/src/x.rs", "//! Ownership of x.\n"), 0);
        assert_eq!(count("crates/a/src/x.rs", "//! Parses x.\n//! Owns its buffer.\n"), 0);
    }

    #[test]
    fn long_files_are_warned_of_and_then_refused() {
        let lines = |n: usize| format!("//! x\n{}", "x;\n".repeat(n - 1));
        assert!(found("crates/a/src/x.rs", &lines(500)).warnings.is_empty());
        assert_eq!(found("crates/a/src/x.rs", &lines(600)).warnings.len(), 1);
        assert_eq!(count("crates/a/src/x.rs", &lines(600)), 0);
        assert_eq!(count("crates/a/src/x.rs", &lines(601)), 1);
    }

    #[test]
    fn vague_file_names_are_refused() {
        assert_eq!(count("crates/a/src/vm_manager.rs", "//! x\n"), 1);
        assert_eq!(count("crates/manager/src/vm.rs", "//! x\n"), 0);
    }

    #[test]
    fn unsafe_code_has_its_place_and_the_word_is_free() {
        let code = "//! x\nlet a = unsafe { b };\n";
        assert_eq!(count("crates/fleetbox/src/vm.rs", code), 1);
        assert_eq!(count("crates/fleetbox/src/sys/fd.rs", code), 0);
        let words = "//! x\n// unsafe { }\nlet cache = \"unsafe\"; // unsafe for\n";
        assert_eq!(count("crates/fleetbox/src/vm.rs", words), 0);
    }

    #[test]
    fn few_files_choose_a_system() {
        let code = "//! x\n#[cfg(target_os = \"linux\")]\nmod a;\n";
        assert_eq!(count("crates/fleetbox/src/vm.rs", code), 1);
        assert_eq!(count("crates/fleetbox/src/holder/net/mod.rs", code), 0);
    }

    #[test]
    fn variables_are_named_and_read_in_one_file() {
        let named = "//! x\nlet home = os(\"FLEETBOX_HOME\");\n";
        let read = "//! x\nlet home = std::env::var_os(name);\n";
        for text in [named, read] {
            assert_eq!(count("crates/fleetbox/src/vm.rs", text), 1);
            assert_eq!(count(VARIABLES_FILE, text), 0);
            assert_eq!(count("crates/fleetbox/tests/it/main.rs", text), 0);
        }
        assert_eq!(count("crates/fleetbox-cli/src/main.rs", named), 1);
        let hint = "//! x\nhint(\"set FLEETBOX_HOME to it\");\n";
        assert_eq!(count("crates/fleetbox/src/vm.rs", hint), 0);
        let test = format!("{}#[cfg(test)]\nmod tests {{\n{named}}}\n", "//! x\n");
        assert_eq!(count("crates/fleetbox/src/vm.rs", &test), 0);
    }

    #[test]
    fn words_of_a_guest_make_no_path() {
        for line in ["dir.join(name);", "PathBuf::from(said);", "nofollow::rename(&path, said);"] {
            let text = format!("//! x\n{line}\n");
            assert_eq!(count("crates/fleetbox/src/testing/bundle/gather.rs", &text), 1, "{line}");
            assert_eq!(count("crates/fleetbox/src/ssh/output.rs", &text), 1, "{line}");
            assert_eq!(count("crates/fleetbox/src/testing/bundle/tree.rs", &text), 0, "{line}");
            assert_eq!(count("crates/fleetbox/src/ssh/tests/lab.rs", &text), 0, "{line}");
            assert_eq!(count("crates/fleetbox/src/images/cache.rs", &text), 0, "{line}");
        }
        let words = "//! x\nthread.join();\nlines.join(\"; \");\n";
        assert_eq!(count("crates/fleetbox/src/api/health/mod.rs", words), 0);
        let inside = "//! x\nimpl AsRef<Path> for GuestText {}\n";
        assert_eq!(count(GUEST_TEXT_FILE, inside), 1);
    }

    #[test]
    fn files_are_changed_through_no_link() {
        for line in ["File::create(path)", "let a = OpenOptions::new();", "std::fs::rename(a, b)"] {
            let text = format!("//! x\n{line}\n");
            assert_eq!(count("crates/fleetbox/src/images/transfer.rs", &text), 1, "{line}");
            assert_eq!(count("crates/fleetbox/src/sys/tun.rs", &text), 0, "{line}");
            assert_eq!(count("crates/fleetbox/src/images/tests.rs", &text), 0, "{line}");
            assert_eq!(count("crates/fleetbox-cli/src/main.rs", &text), 0, "{line}");
        }
        let other = "//! x\nPendingFile::create(place);\nnofollow::rename(a, b);\n";
        assert_eq!(count("crates/fleetbox/src/images/transfer.rs", other), 0);
    }

    #[test]
    fn no_two_types_have_one_name() {
        let violations = |files: &[(&str, &str)]| {
            let source = |(file, text): &(&str, &str)| Source {
                path: format!("crates/fleetbox/src/{file}"),
                text: format!("//! x\n{text}\n"),
            };
            let sources: Vec<Source> = files.iter().map(source).collect();
            let mut findings = Findings::default();
            check_type_names(&sources, &mut findings);
            findings.violations.len()
        };
        let one = ("a.rs", "pub(in crate::x) struct Plan<T>(T);");
        assert_eq!(violations(&[one, ("b.rs", "enum Plan {")]), 1);
        assert_eq!(violations(&[one, ("b.rs", "pub type Plan = u8;")]), 1);
        assert_eq!(violations(&[one, ("b.rs", "words! {\n    pub enum Plan {")]), 1);
        assert_eq!(violations(&[one, ("b.rs", "    type Plan = u8;")]), 0);
        assert_eq!(violations(&[one, ("b.rs", "struct Planned;\n// struct Plan;")]), 0);
        assert_eq!(violations(&[one, ("a/tests.rs", "struct Plan;")]), 0);
        assert_eq!(violations(&[one, ("b.rs", "mod tests {\nstruct Plan;\n}")]), 0);
    }
}
