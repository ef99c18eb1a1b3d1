//! Owns comparing the API of a release with today's. It must not know how the lines are made.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;

pub(super) const FILE: &str = "api.txt";
/// The lines of [`FILE`] that do not hold any more, below comments with their reasons. `path Old = New` says what became
/// of a type whose name is now another's.
pub(super) const DIFFERENCES: &str = "differences.txt";

/// Says what the release in `dir` had, and `today` lacks.
pub(super) fn find_problems(dir: &Path, today: &BTreeSet<String>) -> Outcome<Vec<String>> {
    let differences = dir.join(DIFFERENCES);
    let differences = if differences.exists() { super::read(&differences)? } else { String::new() };
    Ok(compare(&super::read(&dir.join(FILE))?, &differences, today))
}

fn compare(released: &str, differences: &str, today: &BTreeSet<String>) -> Vec<String> {
    fn alias(line: &str) -> Option<(&str, &str)> {
        let (old, new) = line.strip_prefix("path ")?.split_once(" = ")?;
        let is_name = |name: &str| name.chars().all(char::is_alphanumeric);
        (old != new && is_name(old) && is_name(new)).then_some((old, new))
    }
    let known: Vec<_> =
        differences.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let aliases: Vec<_> =
        today.iter().map(String::as_str).chain(known.iter().copied()).filter_map(alias).collect();
    let mut broken = Vec::new();
    for line in released.lines() {
        // The path itself must stay, whatever it leads to.
        let at = if line.starts_with("path ") { line.find(" = ").unwrap_or(0) } else { 0 };
        let renamed =
            aliases.iter().fold(line[at..].to_owned(), |line, (old, new)| rename(&line, old, new));
        let renamed = format!("{}{renamed}", &line[..at]);
        match (today.contains(&renamed), known.contains(&line) || known.contains(&renamed.as_str()))
        {
            (false, false) => broken.push(format!("gone or changed: {line}")),
            (true, true) => broken.push(format!("holds, but is in {DIFFERENCES}: {line}")),
            _ => {}
        }
    }
    broken
}

/// Replaces the name of a type. A variant of that name, or another crate's type, stays.
pub(super) fn rename(line: &str, old: &str, new: &str) -> String {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    // The rest of such a line names variants and fields.
    let end = if line.starts_with("closed ") { line.find(" =").unwrap_or(0) } else { line.len() };
    let mut renamed = String::new();
    for part in line[..end].split_inclusive(|c| !is_word(c)) {
        let word = part.trim_end_matches(|c| !is_word(c));
        renamed.push_str(if word == old && !renamed.ends_with("::") { new } else { word });
        renamed.push_str(&part[word.len()..]);
    }
    renamed + &line[end..]
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = "path Fault = Fault\nfn Kind::fault(Kind) -> Fault\nvariant Event::Fault plain\nclosed Event = Fault\n";

    fn broken(differences: &str, today: &str) -> Vec<String> {
        compare(RELEASED, differences, &today.lines().map(str::to_owned).collect())
    }

    #[test]
    fn a_renamed_type_needs_an_alias_and_a_closed_enum_cannot_grow() {
        let renamed = RELEASED.replace("-> Fault", "-> Blame");
        assert_eq!(broken("", &renamed.replace("Fault = Fault", "Fault = Blame")), [""; 0]);
        assert_eq!(broken("", &renamed.replace("Fault = Fault", "Blame = Blame")).len(), 2);
        let grown = RELEASED.replace("Event = Fault", "Event = Fault Heal");
        assert_eq!(broken("", &grown), ["gone or changed: closed Event = Fault"]);
        assert_eq!(broken("# Why.\nclosed Event = Fault", &grown), [""; 0]);
        assert_eq!(broken("closed Event = Fault", RELEASED).len(), 1);
    }
}
