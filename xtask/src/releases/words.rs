//! Owns the list of a release's commands, flags and variables. The command's own tests hold its grammar against it.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;
use crate::process::{command, run};

pub(super) const FILE: &str = "words.txt";

/// Lines such as `command net cut`, `flag up --cpus VALUE`, `value ls --output json` and `variable FLEETBOX_HOME`.
pub(super) fn collect(fleetbox: &Path, source: &Path) -> Outcome<BTreeSet<String>> {
    let mut words = variables(source)?;
    grammar(fleetbox, &[], &mut words)?;
    Ok(words)
}

/// Says which variables of the release in `dir` are not read any more.
pub(super) fn find_problems(dir: &Path, root: &Path) -> Outcome<Vec<String>> {
    let (released, today) = (super::read(&dir.join(FILE))?, variables(root)?);
    let gone =
        released.lines().filter(|line| line.starts_with("variable ") && !today.contains(*line));
    Ok(gone.map(|line| format!("gone: {line}")).collect())
}

fn variables(source: &Path) -> Outcome<BTreeSet<String>> {
    let read = |file| super::read(&source.join("crates/fleetbox/src").join(file));
    // The first releases have it at the root.
    let text = read("base/env.rs").or_else(|_| read("env.rs"))?;
    let names = text
        .lines()
        .filter_map(|line| line.split_once(": &str = \"FLEETBOX_")?.1.strip_suffix("\";"));
    Ok(names.map(|name| format!("variable FLEETBOX_{name}")).collect())
}

fn grammar(fleetbox: &Path, path: &[&str], words: &mut BTreeSet<String>) -> Outcome<()> {
    let help = run(command(fleetbox).args(path).arg("--help"))?.stdout;
    let line = |kind: &str, rest: &[&str]| [&[kind], path, rest].concat().join(" ");
    for (heading, entry) in entries(&String::from_utf8_lossy(&help)) {
        let (names, _) = entry.split_once("  ").unwrap_or((&entry, ""));
        // `fault test` lists some of its options under the heading "Guest commands".
        // The second line of an example may also begin with an option.
        let is_option = names.starts_with('-') && heading != "Examples:";
        if heading.to_lowercase().ends_with("commands:") && !is_option && names != "help" {
            for name in [names].into_iter().chain(list(&entry, "[alias")) {
                words.insert(line("command", &[name]));
            }
            grammar(fleetbox, &[path, &[names]].concat(), words)?;
        } else if is_option {
            let value = if names.contains('<') { &["VALUE"][..] } else { &[] };
            for flag in names.split([',', ' ', '.', '[']).filter(|word| word.starts_with('-')) {
                words.insert(line("flag", &[&[flag], value].concat()));
                words.extend(
                    list(&entry, "[possible values").map(|value| line("value", &[flag, value])),
                );
            }
        }
    }
    Ok(())
}

/// The entries of a page of help, each on one line and with its heading.
fn entries(help: &str) -> Vec<(&str, String)> {
    let (mut heading, mut entries) = ("", Vec::<(&str, String)>::new());
    for line in help.lines() {
        match (line.len() - line.trim_start().len(), entries.last_mut()) {
            (0, _) => heading = line,
            (7.., Some((_, entry))) => {
                entry.extend([if entry.contains("  ") { " " } else { "  " }, line.trim()]);
            }
            _ => entries.push((heading, line.trim().to_owned())),
        }
    }
    entries
}

/// The words of a note such as `[aliases: stop, halt]`.
fn list<'a>(entry: &'a str, opening: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let inner =
        entry.split_once(opening).and_then(|(_, rest)| rest.split_once(": ")?.1.split(']').next());
    inner.into_iter().flat_map(|inner| inner.split(", "))
}
