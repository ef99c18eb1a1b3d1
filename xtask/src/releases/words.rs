//! Lists a release's commands, flags and environment variables, for `words.txt`.
//!
//! The commands and flags are parsed from the CLI's `--help`, and the variables from its source. `releases check` only
//! checks the variables. The CLI's own tests (`args/released.rs`) check the rest.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;
use crate::{fs, process};

pub(super) const FILE: &str = "words.txt";

/// clap indents an entry by two spaces, or by six if it is a flag without a short form. Deeper lines continue an entry.
const ENTRY_INDENT_MAX: usize = 6;
/// What separates an entry's names from its description.
const DESCRIPTION_GAP: &str = "  ";

/// Returns lines such as `command net cut`, `flag up --cpus VALUE`, `value ls --output json` and
/// `variable FLEETBOX_HOME`.
pub(super) fn collect(fleetbox: &Path, source: &Path) -> Outcome<BTreeSet<String>> {
    let mut words = list_variables(source)?;
    collect_command(fleetbox, &[], &mut words)?;
    Ok(words)
}

/// Describes each variable of the release that today's library no longer defines.
pub(super) fn find_problems(release: &Path, root: &Path) -> Outcome<Vec<String>> {
    let released = fs::read_text(&release.join(FILE))?;
    let today = list_variables(root)?;
    let gone =
        released.lines().filter(|line| line.starts_with("variable ") && !today.contains(*line));
    Ok(gone.map(|line| format!("gone: {line}")).collect())
}

/// Finds the constants in the library's `env.rs`, the only file that `tidy` allows to name a variable.
fn list_variables(source: &Path) -> Outcome<BTreeSet<String>> {
    let library = source.join("crates/fleetbox/src");
    // The first releases have the file at the library's root.
    let env_rs = fs::read_text(&library.join("base/env.rs"))
        .or_else(|_| fs::read_text(&library.join("env.rs")))?;

    let mut variables = BTreeSet::new();
    for line in env_rs.lines() {
        if let Some((_, rest)) = line.split_once(": &str = \"FLEETBOX_")
            && let Some(name) = rest.strip_suffix("\";")
        {
            variables.insert(format!("variable FLEETBOX_{name}"));
        }
    }
    Ok(variables)
}

/// Adds the flags and subcommands of a command such as `["net", "cut"]`, and then those of each subcommand.
fn collect_command(fleetbox: &Path, command: &[&str], words: &mut BTreeSet<String>) -> Outcome<()> {
    let help = process::stdout(process::command(fleetbox).args(command).arg("--help"))?;
    let line = |kind: &str, rest: &[&str]| [&[kind], command, rest].concat().join(" ");

    for entry in parse_help(&help) {
        if entry.is_flag() {
            let takes_value = entry.names().contains('<');
            for flag in entry.flags() {
                let usage: &[&str] = if takes_value { &[flag, "VALUE"] } else { &[flag] };
                words.insert(line("flag", usage));
                for value in entry.note_items("[possible values") {
                    words.insert(line("value", &[flag, value]));
                }
            }
        } else if entry.is_subcommand() {
            words.insert(line("command", &[entry.names()]));
            for alias in entry.note_items("[alias") {
                words.insert(line("command", &[alias]));
            }
            collect_command(fleetbox, &[command, &[entry.names()]].concat(), words)?;
        }
    }
    Ok(())
}

/// An indented entry of a help page.
struct HelpEntry<'a> {
    /// The heading above it, such as `Options:`.
    heading: &'a str,
    /// All of its lines joined into one, such as `-o, --output <FORMAT>  The format [possible values: text, json]`.
    text: String,
}

impl HelpEntry<'_> {
    /// The text before the description.
    fn names(&self) -> &str {
        self.text.split(DESCRIPTION_GAP).next().unwrap_or(&self.text)
    }

    /// The heading cannot tell this, because `fault test` lists some flags under "Guest commands". The hyphen alone
    /// cannot either, because the second line of an example may begin with a flag.
    fn is_flag(&self) -> bool {
        self.names().starts_with('-') && self.heading != "Examples:"
    }

    /// This is only meaningful for an entry that is not a flag.
    fn is_subcommand(&self) -> bool {
        self.heading.to_lowercase().ends_with("commands:") && self.names() != "help"
    }

    /// Returns `-v` and `--verbose` for `-v, --verbose...`, and `--color` for `--color[=<WHEN>]`.
    fn flags(&self) -> impl Iterator<Item = &str> {
        self.names().split([',', ' ', '.', '[']).filter(|word| word.starts_with('-'))
    }

    /// Returns the items of the note that begins with `opening`: `stop` and `halt` for `[aliases: stop, halt]`.
    fn note_items(&self, opening: &str) -> Vec<&str> {
        let Some((_, note)) = self.text.split_once(opening) else { return Vec::new() };
        let Some((_, rest)) = note.split_once(": ") else { return Vec::new() };
        let list = rest.split(']').next().unwrap_or(rest);
        list.split(", ").collect()
    }
}

fn parse_help(help: &str) -> Vec<HelpEntry<'_>> {
    let mut heading = "";
    let mut entries: Vec<HelpEntry> = Vec::new();
    for line in help.lines() {
        let indent = line.len() - line.trim_start().len();
        if indent == 0 {
            heading = line;
        } else if indent > ENTRY_INDENT_MAX
            && let Some(entry) = entries.last_mut()
        {
            // After long names, the description only begins on the next line. Then the gap has to be added.
            let has_description = entry.text.contains(DESCRIPTION_GAP);
            entry.text.push_str(if has_description { " " } else { DESCRIPTION_GAP });
            entry.text.push_str(line.trim());
        } else {
            entries.push(HelpEntry { heading, text: line.trim().to_owned() });
        }
    }
    entries
}
