//! Keeps the words after the program of `fleetbox runner` from being read as fleetbox's options.
//!
//! Build tools append words such as `--quiet` or `--version` to the runner's command line, and clap would take any that it
//! knows. A `--` before the program prevents that, so one is inserted here.

use std::ffi::OsString;

use clap::{Arg, CommandFactory};

use super::Args;
use crate::report;

const RUNNER: &str = "runner";
/// Many programs have these too, so after the program they are always its own.
const COMMON_OPTIONS: [&str; 6] = ["help", "version", "quiet", "verbose", "timeout", "host"];

/// Returns the command line to parse.
pub(crate) fn insert_separator(mut words: Vec<OsString>) -> Vec<OsString> {
    if !words.iter().any(|word| word == RUNNER) {
        return words;
    }
    let root = Args::command();
    let of_runner = root.find_subcommand(RUNNER).into_iter().flat_map(clap::Command::get_arguments);
    let options: Vec<_> = root.get_arguments().chain(of_runner).collect();
    let Some(runner) = next_operand(&words, 1, &options).filter(|at| words[*at] == RUNNER) else {
        return words;
    };
    let Some(program) = next_operand(&words, runner + 1, &options) else { return words };

    // Earlier releases read options on both sides of the program. Commands that were typed that way keep working.
    // cargo never calls the runner like that.
    let is_under_cargo = std::env::var_os("CARGO_MANIFEST_DIR").is_some();
    if let Some(next) = words.get(program + 1).filter(|_| !is_under_cargo) {
        let option = long_option(next, &options).and_then(Arg::get_long);
        if next == "--" {
            return words;
        }
        if let Some(name) = option.filter(|name| !COMMON_OPTIONS.contains(name)) {
            report::warning(&format!(
                "taking --{name} as an option of fleetbox, which is deprecated after the program; move it before the \
                 program, or write `--` before the program if it is the program's own"
            ));
            return words;
        }
    }
    words.insert(program, "--".into());
    words
}

/// The position of the first word that is neither an option nor an option's value. There is none after a `--`.
fn next_operand(words: &[OsString], mut position: usize, options: &[&Arg]) -> Option<usize> {
    loop {
        let word = words.get(position).filter(|word| *word != "--")?;
        if !word.as_encoded_bytes().starts_with(b"-") {
            return Some(position);
        }
        let has_value = word.as_encoded_bytes().contains(&b'=');
        let takes_value =
            long_option(word, options).is_some_and(|it| it.get_action().takes_values());
        position += if takes_value && !has_value { 2 } else { 1 };
    }
}

fn long_option<'a>(word: &OsString, options: &[&'a Arg]) -> Option<&'a Arg> {
    let word = word.to_string_lossy();
    let name = word.strip_prefix("--")?.split('=').next()?;
    let has_name = |option: &&Arg| {
        let aliases = option.get_all_aliases().unwrap_or_default();
        option.get_long() == Some(name) || aliases.contains(&name)
    };
    options.iter().copied().find(has_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_options_take_a_value_and_each_takes_exactly_one() {
        let mut root = Args::command();
        root.build();
        let arguments = root.find_subcommand(RUNNER).unwrap().get_arguments();
        for option in arguments.filter(|it| !it.is_positional() && it.get_action().takes_values()) {
            assert_eq!(option.get_short(), None, "{option}");
            assert_eq!(option.get_num_args(), Some(1.into()), "{option}");
        }
    }
}
