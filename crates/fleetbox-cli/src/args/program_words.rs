//! Keeps the arguments after the program of `fleetbox runner` from being parsed as fleetbox's own options.
//!
//! Build tools append arguments such as `--quiet` or `--version` to the runner's command line, and clap would consume
//! any that it knows. A `--` before the program prevents that, so one is inserted here, before clap runs.

use std::ffi::OsString;

use clap::{Arg, CommandFactory};

use super::Args;
use crate::report;

const RUNNER: &str = "runner";
/// Many programs have options with these names too, so after the program they always belong to the program.
const COMMON_OPTIONS: [&str; 6] = ["help", "version", "quiet", "verbose", "timeout", "host"];

/// Returns the command line to parse. Any command other than `runner` is returned unchanged.
pub(crate) fn insert_separator(mut words: Vec<OsString>) -> Vec<OsString> {
    if !words.iter().any(|word| word == RUNNER) {
        return words;
    }

    // To find the program, we must skip the options before it, and so must know which of them take a value.
    let root = Args::command();
    let mut options: Vec<&Arg> = root.get_arguments().collect();
    if let Some(runner) = root.find_subcommand(RUNNER) {
        options.extend(runner.get_arguments());
    }
    let Some(subcommand_index) = next_operand(&words, 1, &options) else { return words };
    if words[subcommand_index] != RUNNER {
        return words;
    }
    let Some(program_index) = next_operand(&words, subcommand_index + 1, &options) else {
        return words;
    };

    // Earlier releases accepted fleetbox's options after the program too, as in `runner ./test --sudo -- ARGS`. Such a
    // command line must keep working, so it gets no separator. cargo never calls the runner that way.
    let is_under_cargo = std::env::var_os("CARGO_MANIFEST_DIR").is_some();
    if !is_under_cargo && let Some(next) = words.get(program_index + 1) {
        if next == "--" {
            return words;
        }
        if let Some(name) = long_option(next, &options).and_then(Arg::get_long)
            && !COMMON_OPTIONS.contains(&name)
        {
            report::warning(&format!(
                "taking --{name} as an option of fleetbox, which is deprecated after the program; move it before the \
                 program, or write `--` before the program if it is the program's own"
            ));
            return words;
        }
    }

    words.insert(program_index, "--".into());
    words
}

/// Finds the first word from `index` on that is neither an option nor an option's value. Returns `None` if the command
/// line ends first, or if it already contains a `--` before that word.
fn next_operand(words: &[OsString], mut index: usize, options: &[&Arg]) -> Option<usize> {
    loop {
        let word = words.get(index)?;
        if word == "--" {
            return None;
        }
        if !word.as_encoded_bytes().starts_with(b"-") {
            return Some(index);
        }

        // Only long options of the runner take a value, and each takes exactly one. The test below checks that.
        let has_inline_value = word.as_encoded_bytes().contains(&b'=');
        let takes_value =
            long_option(word, options).is_some_and(|option| option.get_action().takes_values());
        index += if takes_value && !has_inline_value { 2 } else { 1 };
    }
}

/// Looks up the option that a word such as `--name` or `--name=value` refers to, by its name or an alias.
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
