//! Tests that every command, flag and value of an earlier release is still accepted.
//!
//! `releases/*/words.txt` lists them, one on each line, such as `flag up --cpus VALUE`.

use std::path::Path;

use clap::{Arg, CommandFactory};

use super::Args;

fn is_called(arg: &Arg, flag: &str) -> bool {
    let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let short = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    long.map(|name| format!("--{name}"))
        .chain(short.map(|name| format!("-{name}")))
        .any(|name| name == flag)
}

/// Whether the command, flag or value in this line of a `words.txt` still exists. A line is its kind, the path of a
/// subcommand, and then any flag. A `flag` line ends in `VALUE` if the flag takes one, and a `value` line ends in one
/// of the flag's fixed choices.
fn holds(root: &clap::Command, line: &str) -> bool {
    let words: Vec<_> = line.split(' ').collect();
    let flag = words.iter().position(|word| word.starts_with('-')).unwrap_or(words.len());
    let command =
        words[1..flag].iter().try_fold(root, |command, name| command.find_subcommand(name));
    let arg = || command?.get_arguments().find(|arg| is_called(arg, words[flag]));
    match words[0] {
        "command" => command.is_some(),
        "flag" => {
            arg().is_some_and(|arg| arg.get_action().takes_values() == line.ends_with(" VALUE"))
        }
        "value" => arg().is_some_and(|arg| {
            arg.get_possible_values().iter().any(|value| value.matches(words[flag + 1], false))
        }),
        // Environment variables are checked by `cargo xtask releases check` instead.
        kind => kind == "variable",
    }
}

#[test]
fn the_words_of_each_release_are_understood() {
    let mut root = Args::command();
    // Building adds `help` and `--help`, and copies the global options into each subcommand.
    root.build();
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../releases").read_dir().unwrap();
    let words: String = releases
        .filter_map(|dir| std::fs::read_to_string(dir.unwrap().path().join("words.txt")).ok())
        .collect();
    assert!(words.contains("flag up --cpus VALUE"));
    assert_eq!(words.lines().filter(|line| !holds(&root, line)).collect::<Vec<_>>(), [""; 0]);
}
