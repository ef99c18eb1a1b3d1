//! Checks that today's public API still contains everything that a release's did.
//!
//! Both APIs are sets of lines, which `rustdoc` produces. Each released line must still exist, with two exceptions. A
//! type may have been renamed, if its old name remains as an alias. And the release's `differences.txt` may list the
//! line as a known change.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;
use crate::fs;

pub(super) const FILE: &str = "api.txt";
/// The lines of [`FILE`] that no longer hold, each below a comment with the reason. It may also contain
/// `path Old = New`, to declare a rename whose old name now belongs to another type.
pub(super) const DIFFERENCES: &str = "differences.txt";

/// A type that has a new name since the release.
struct Rename<'a> {
    old: &'a str,
    new: &'a str,
}

/// Describes each line of the release's API that `today` lacks, and each known difference that is no longer one.
pub(super) fn find_problems(release: &Path, today: &BTreeSet<String>) -> Outcome<Vec<String>> {
    let differences_file = release.join(DIFFERENCES);
    let differences =
        if differences_file.exists() { fs::read_text(&differences_file)? } else { String::new() };
    Ok(compare(&fs::read_text(&release.join(FILE))?, &differences, today))
}

fn compare(released: &str, differences: &str, today: &BTreeSet<String>) -> Vec<String> {
    let known_differences: Vec<&str> =
        differences.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();

    let mut renames = Vec::new();
    renames.extend(today.iter().filter_map(|line| parse_rename(line)));
    renames.extend(known_differences.iter().filter_map(|line| parse_rename(line)));

    let mut problems = Vec::new();
    for line in released.lines() {
        let expected = apply_renames(line, &renames);
        let still_holds = today.contains(&expected);
        let is_known_difference =
            known_differences.contains(&line) || known_differences.contains(&expected.as_str());
        if !still_holds && !is_known_difference {
            problems.push(format!("gone or changed: {line}"));
        } else if still_holds && is_known_difference {
            problems.push(format!("holds, but is in {DIFFERENCES}: {line}"));
        }
    }
    problems
}

/// Recognizes `path Old = New`, which is how an alias at the crate's root appears in the API.
fn parse_rename(line: &str) -> Option<Rename<'_>> {
    let (old, new) = line.strip_prefix("path ")?.split_once(" = ")?;
    let is_plain_name = |name: &str| name.chars().all(char::is_alphanumeric);
    if old != new && is_plain_name(old) && is_plain_name(new) {
        Some(Rename { old, new })
    } else {
        None
    }
}

/// Returns a released line as today's API would have it.
fn apply_renames(line: &str, renames: &[Rename]) -> String {
    // In `path PATH = TYPE`, users' code names the path. So the path must stay as it is, and only the type may be
    // renamed.
    let fixed_length = if line.starts_with("path ") { line.find(" = ").unwrap_or(0) } else { 0 };
    let (fixed, rest) = line.split_at(fixed_length);

    let mut rest = rest.to_owned();
    for Rename { old, new } in renames {
        rest = rename_type(&rest, old, new);
    }
    format!("{fixed}{rest}")
}

/// Replaces a type's name in a line of the API, wherever it is a whole word.
pub(super) fn rename_type(line: &str, old: &str, new: &str) -> String {
    // In `closed TYPE = A B C`, the words after the equals sign are variants or fields, not types.
    let types_length =
        if line.starts_with("closed ") { line.find(" =").unwrap_or(0) } else { line.len() };
    let (types, members) = line.split_at(types_length);

    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    let mut renamed = String::new();
    for part in types.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        let separator = &part[word.len()..];
        // After `::`, the same word is a variant, or a type of another crate.
        let is_the_type = word == old && !renamed.ends_with("::");
        renamed.push_str(if is_the_type { new } else { word });
        renamed.push_str(separator);
    }
    renamed + members
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = "path Fault = Fault\nfn Kind::fault(Kind) -> Fault\nvariant Event::Fault plain\nclosed Event = Fault\n";

    fn problems(differences: &str, today: &str) -> Vec<String> {
        compare(RELEASED, differences, &today.lines().map(str::to_owned).collect())
    }

    #[test]
    fn a_renamed_type_needs_an_alias_and_a_closed_enum_cannot_grow() {
        let renamed = RELEASED.replace("-> Fault", "-> Blame");
        assert_eq!(problems("", &renamed.replace("Fault = Fault", "Fault = Blame")), [""; 0]);
        assert_eq!(problems("", &renamed.replace("Fault = Fault", "Blame = Blame")).len(), 2);
        let grown = RELEASED.replace("Event = Fault", "Event = Fault Heal");
        assert_eq!(problems("", &grown), ["gone or changed: closed Event = Fault"]);
        assert_eq!(problems("# Why.\nclosed Event = Fault", &grown), [""; 0]);
        assert_eq!(problems("closed Event = Fault", RELEASED).len(), 1);
    }
}
