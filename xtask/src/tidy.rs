//! Owns the rules about source that the compiler does not check: headers, lengths, names, and what is allowed in which
//! file. It must not change anything.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use crate::failure::{Failure, Outcome};
use crate::layers;

const LINES_WARN: usize = 500;
const LINES_MAX: usize = 600;
/// Words that the names of files must not contain, because they do not say what the file owns.
const VAGUE_WORDS: [&str; 4] = ["manager", "util", "helper", "handler"];
const DOCUMENTS: [&str; 5] =
    ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];
/// The only file that may name the library's environment variables.
const VARIABLES_FILE: &str = "crates/fleetbox/src/base/env.rs";
/// The heading of the table of questions in `ARCHITECTURE.md`.
const ANSWERS_HEADING: &str = "\n## Ten questions\n";
/// The directory whose code may be `unsafe` and may read the environment.
const SYSTEM_DIR: &str = "crates/fleetbox/src/sys/";
/// The files that choose between operating systems, below the library's source.
const TARGET_OS_FILES: [&str; 6] = [
    "holder/backend/mod.rs",
    "holder/mod.rs",
    "engine/doctor/mod.rs",
    "lib.rs",
    "holder/net/mod.rs",
    "sys/",
];
/// What other systems have in place of Linux's files, with types of the same names.
const NON_LINUX_FILES: [&str; 5] = [
    "holder/backend/unconfined.rs",
    "holder/no_privileges.rs",
    "engine/doctor/macos.rs",
    "holder/net/no_kernel.rs",
    "sys/macos/",
];
/// The words that follow the keyword where it is code.
const UNSAFE_FOLLOWERS: [&str; 5] = ["{", "fn ", "impl ", "extern ", "trait "];

/// Files that handle text from guests. Their code must not create paths or files of the host from names that are not
/// literals. Exceptions are in [`GUEST_TEXT_EXCEPTIONS`].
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
/// The exceptions: files whose names come from the host. `ssh/copy/` takes names from archives and checks them.
const GUEST_TEXT_EXCEPTIONS: [&str; 3] =
    ["testing/bundle/place.rs", "testing/bundle/tree.rs", "ssh/copy/"];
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
/// Calls that change files by a path, and follow every link in it. The library uses `sys/nofollow.rs` instead, because
/// it may run as root in the tree of another user.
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
/// The exceptions: code that only tests run, and settings in `/proc`.
const FOLLOWS_LINKS_EXCEPTIONS: [&str; 4] =
    ["holder/backend/fake/", "disk/qcow2/mod.rs", "holder/net/linux/", "ssh/copy/mod.rs"];
/// The file that defines the type for text from guests. The type must not offer any way to use the text for other
/// purposes.
const GUEST_TEXT_FILE: &str = "crates/fleetbox/src/base/untrusted/guest_text.rs";
const GUEST_TEXT_ACCESSORS: [&str; 6] =
    ["AsRef", "Deref", "Borrow", "fn as_", "fn into_", "pub(crate) Vec"];

/// A source file: its path from the workspace's root, and its text.
struct Source {
    path: String,
    text: String,
}

/// The violations that were found.
#[derive(Debug, Default)]
struct Findings {
    violations: Vec<String>,
    warnings: Vec<String>,
}

/// Checks the tree at `root` and prints every violation. Returns false if there is one.
pub(crate) fn run(root: &Path) -> Outcome<bool> {
    let mut sources = Vec::new();
    for dir in ["crates", "fuzz", "xtask"] {
        collect(root, &root.join(dir), &mut sources)?;
    }
    let mut findings = Findings::default();
    for source in &sources {
        check_source(source, &mut findings);
        if root.join(&source.path).with_extension("").is_dir() {
            findings
                .violations
                .push(format!("{}: a module with a directory is its mod.rs", source.path));
        }
    }
    for document in DOCUMENTS {
        if !root.join(document).is_file() {
            findings.violations.push(format!("{document}: missing"));
        }
    }
    if let Ok(text) = std::fs::read_to_string(root.join("ARCHITECTURE.md")) {
        check_mentioned_paths(&text, &sources, root, &mut findings);
        check_answers(&text, root, &mut findings);
    }
    for place in HANDLES_GUEST_TEXT
        .iter()
        .chain(&GUEST_TEXT_EXCEPTIONS)
        .chain(&FOLLOWS_LINKS_EXCEPTIONS)
        .chain(&TARGET_OS_FILES)
        .chain(&NON_LINUX_FILES)
    {
        if !root.join("crates/fleetbox/src").join(place).exists() {
            findings.violations.push(format!("xtask/src/tidy.rs: there is no {place}"));
        }
    }
    findings.violations.extend(layers::check(root)?);
    check_type_names(&sources, &mut findings);
    report(&findings, sources.len()).map_err(Failure::context("cannot print the findings"))?;
    Ok(findings.violations.is_empty())
}

fn report(findings: &Findings, files: usize) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    for warning in &findings.warnings {
        writeln!(out, "warning: {warning}")?;
    }
    for violation in &findings.violations {
        writeln!(out, "error: {violation}")?;
    }
    writeln!(out, "{files} files, {} violations", findings.violations.len())
}

fn collect(root: &Path, dir: &Path, sources: &mut Vec<Source>) -> Outcome<()> {
    let mut entries: Vec<PathBuf> = std::fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| entry.map(|e| e.path())).collect())
        .map_err(Failure::io("list", dir))?;
    entries.sort();
    for path in entries {
        if path.is_dir() {
            if !path.ends_with("target") {
                collect(root, &path, sources)?;
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).map_err(Failure::io("read", &path))?;
            let path = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
            sources.push(Source { path, text });
        }
    }
    Ok(())
}

fn check_source(source: &Source, findings: &mut Findings) {
    let Source { path, text } = source;
    let mut violation = |what: String| findings.violations.push(format!("{path}{what}"));
    if !text.starts_with("//!") {
        violation(": does not open with a `//!` comment that says what it does".to_owned());
    }
    let name = path.rsplit('/').next().unwrap_or(path);
    if let Some(word) = VAGUE_WORDS.iter().find(|word| name.contains(**word)) {
        violation(format!(": \"{word}\" in a file's name says nothing about its contents"));
    }
    for (number, line) in code(text) {
        if !path.starts_with(SYSTEM_DIR) && has_unsafe(line) {
            violation(format!(":{number}: unsafe code belongs in {SYSTEM_DIR}"));
        }
        if line.contains("target_os") && chooses_no_system(path) {
            violation(format!(
                ":{number}: only {} may choose a system",
                TARGET_OS_FILES.join(", ")
            ));
        }
        if path == GUEST_TEXT_FILE && GUEST_TEXT_ACCESSORS.iter().any(|word| line.contains(word)) {
            violation(format!(":{number}: GuestText is stored and shown, and nothing else"));
        }
        if has_guest_text(path) && makes_path(line) {
            violation(format!(":{number}: a guest's words may be at hand, and this makes a path"));
        }
        if follows_links(path, line) {
            violation(format!(
                ":{number}: use sys/nofollow.rs, which follows no link of another user"
            ));
        }
        if let Some(what) = variable(path, line) {
            violation(format!(":{number}: {what} belongs in {VARIABLES_FILE}"));
        }
    }
    let lines = text.lines().count();
    if lines > LINES_MAX {
        violation(format!(": {lines} lines, {LINES_MAX} at most"));
    } else if lines > LINES_WARN {
        findings.warnings.push(format!("{path}: {lines} lines, {LINES_WARN} are plenty"));
    }
}

fn chooses_no_system(path: &str) -> bool {
    is_library_code(path) && !is_among(path, &TARGET_OS_FILES)
}

/// Whether the file is one of these of the library, or in one of these directories.
fn is_among(path: &str, places: &[&str]) -> bool {
    let inner = path.strip_prefix("crates/fleetbox/src/").unwrap_or(path);
    places.iter().any(|place| inner.starts_with(place))
}

/// Checks that no two types of the library have the same name, so that a name identifies a type.
fn check_type_names(sources: &[Source], findings: &mut Findings) {
    let mut homes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let counts = |path: &str| is_library_code(path) && !is_among(path, &NON_LINUX_FILES);
    for Source { path, text } in sources.iter().filter(|source| counts(&source.path)) {
        // Associated types are indented, and so are the enums in `words!`.
        let is_type = |(at, line): &(usize, &str)| {
            let is_former = *at > 1 && text_line(text, at - 1).starts_with("#[deprecated");
            !is_former && (text_line(text, *at).starts_with(line) || line.contains("enum "))
        };
        for (number, line) in code(text).filter(is_type) {
            if let Some(name) = type_name(line) {
                homes.entry(name).or_default().push(format!("{path}:{number}"));
            }
        }
    }
    for (name, homes) in homes.iter().filter(|(_, homes)| homes.len() > 1) {
        findings.violations.push(format!("{}: another type is called {name}", homes.join(", ")));
    }
}

fn is_library_code(path: &str) -> bool {
    let file = path.strip_prefix("crates/fleetbox/src/");
    file.is_some_and(|file| !file.contains("/tests/") && !file.ends_with("/tests.rs"))
}

fn text_line(text: &str, number: usize) -> &str {
    text.lines().nth(number - 1).unwrap_or_default()
}

/// The name of the type that the line begins to define.
fn type_name(line: &str) -> Option<&str> {
    let mut words = line
        .split_whitespace()
        .skip_while(|word| word.starts_with("pub") || *word == "in" || word.ends_with(')'));
    let keyword = words.next()?;
    let named =
        words.next().filter(|_| ["struct", "enum", "trait", "type", "union"].contains(&keyword))?;
    named.split(|c: char| !c.is_alphanumeric() && c != '_').next().filter(|name| !name.is_empty())
}

/// The lines of code outside of tests, with their numbers.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines()
        .enumerate()
        .take_while(|(_, line)| !line.starts_with("mod tests {"))
        .map(|(at, line)| (at + 1, line.trim_start()))
        .filter(|(_, line)| !line.starts_with("//"))
}

fn has_guest_text(path: &str) -> bool {
    let Some(file) = path.strip_prefix("crates/fleetbox/src/") else { return false };
    let is_test = file.contains("/tests/") || file.ends_with("/tests.rs");
    let among = |files: &[&str]| files.iter().any(|of| file.starts_with(of));
    !is_test && among(&HANDLES_GUEST_TEXT) && !among(&GUEST_TEXT_EXCEPTIONS)
}

/// Whether the line creates a path or file from a name that is not a literal. `join` on threads has no argument, and
/// `join` on text has a literal one, so those are ignored.
fn makes_path(line: &str) -> bool {
    let joins = line.split(".join(").skip(1).any(|rest| !rest.starts_with(['"', '\'', ')']));
    joins || MAKES_PATHS.iter().any(|makes| line.contains(makes))
}

/// Whether the line changes a file by a path, in code that root may run in the tree of another user.
fn follows_links(path: &str, line: &str) -> bool {
    let Some(file) = path.strip_prefix("crates/fleetbox/src/") else { return false };
    let is_plain = path.starts_with(SYSTEM_DIR)
        || FOLLOWS_LINKS_EXCEPTIONS.iter().any(|p| file.starts_with(p));
    // The words are also the end of longer names, such as `PendingFile::create`.
    let calls = |call: &&str| {
        line.match_indices(*call).any(|(at, _)| !line[..at].ends_with(char::is_alphanumeric))
    };
    !is_plain && is_library_code(path) && FOLLOWS_LINKS.iter().any(calls)
}

fn has_unsafe(line: &str) -> bool {
    line.match_indices("unsafe ").any(|(at, word)| {
        let rest = line[at + word.len()..].trim_start();
        UNSAFE_FOLLOWERS.iter().any(|follower| rest.starts_with(follower))
    })
}

/// The environment variable whose name is a literal in this line. A variable in a longer text, such as a hint, does not
/// count.
fn variable(path: &str, line: &str) -> Option<&'static str> {
    let library = path.starts_with("crates/fleetbox/src/");
    if path == VARIABLES_FILE || path.starts_with(SYSTEM_DIR) || path.contains("/tests/") {
        return None;
    }
    if library && line.contains("env::var") {
        return Some("reading the environment");
    }
    let is_name = |literal: &str| {
        literal.strip_prefix("FLEETBOX_").is_some_and(|rest| {
            !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')
        })
    };
    let names_one = path.starts_with("crates/") && line.split('"').skip(1).step_by(2).any(is_name);
    names_one.then_some("the name of a variable")
}

/// Checks that every file in `ARCHITECTURE.md` exists. The map may name a file by the last part of its path.
fn check_mentioned_paths(text: &str, sources: &[Source], root: &Path, findings: &mut Findings) {
    for quoted in text.split('`').skip(1).step_by(2) {
        if !is_path(quoted) {
            continue;
        }
        let tail = format!("/{quoted}");
        let dir = format!("/{quoted}{}", if quoted.ends_with('/') { "" } else { "/" });
        let exists = root.join(quoted).exists()
            || sources.iter().any(|s| s.path.ends_with(&tail) || s.path.contains(&dir));
        if !exists {
            findings.violations.push(format!("ARCHITECTURE.md: there is no {quoted}"));
        }
    }
}

/// Checks the last table of `ARCHITECTURE.md`: each answer names a file and a word in that file, both in backticks.
fn check_answers(text: &str, root: &Path, findings: &mut Findings) {
    let Some((_, table)) = text.split_once(ANSWERS_HEADING) else { return };
    // Skips the table's header and the line of dashes.
    for row in table.lines().filter(|line| line.starts_with('|')).skip(2) {
        let mut quoted = row.split('`').skip(1).step_by(2);
        let mut violation =
            |what: String| findings.violations.push(format!("ARCHITECTURE.md: {what}"));
        match (quoted.next(), quoted.next()) {
            (Some(file), Some(word)) => match std::fs::read_to_string(root.join(file)) {
                Ok(text) if has_word(&text, word) => {}
                Ok(_) => violation(format!("{file} does not have the word {word}")),
                Err(e) => violation(format!("an answer names {file}: {e}")),
            },
            _ => violation(format!("an answer without a file and a word: {row}")),
        }
    }
}

/// Whether `text` contains `word` as a whole word.
fn has_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + word.len()..]);
        !before.ends_with(is_part) && !after.starts_with(is_part)
    })
}

/// Whether the text is a path: a `.rs` or `.md` file, or a directory with a slash in it.
fn is_path(quoted: &str) -> bool {
    let plain = quoted.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-".contains(&b));
    let file = Path::new(quoted).extension().is_some_and(|e| e == "rs" || e == "md");
    plain && !quoted.starts_with(['/', '.', '~']) && (file || quoted.contains('/'))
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
        assert_eq!(count("crates/a/src/x.rs", "//! Owns x.\n"), 0);
        assert_eq!(count("crates/a/src/x.rs", "use y;\n//! late\n"), 1);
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

    #[test]
    fn the_map_names_only_what_exists() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("docs")).unwrap();
        let sources = [Source {
            path: "crates/fleetbox/src/holder/net/plan.rs".to_owned(),
            text: String::new(),
        }];
        let mut findings = Findings::default();
        let map = "`docs/`, `net/`, `net/plan.rs`, `plan.rs`, `Vm`, `/proc/self`, `web-1`: there. \
                   `lost.rs`, `gone/`, `net/away.rs`: not.";
        check_mentioned_paths(map, &sources, root.path(), &mut findings);
        assert_eq!(findings.violations.len(), 3, "{findings:?}");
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
            let mut findings = Findings::default();
            let text = format!("{table}| Where is it? | {answer} |\n");
            check_answers(&text, root.path(), &mut findings);
            assert_eq!(findings.violations.len(), expected, "{answer}: {findings:?}");
        }
    }
}
