//! Shortens `-h` for commands whose full help does not fit on a screen.
//!
//! clap's `hide_short_help` would do this, but it also switches `--help` to a layout with at least three lines per
//! option. So the real definitions hide nothing, and `-h` is answered by parsing the command line again with a copy
//! that hides the less common options.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command};

const EXAMPLES_SHOWN: usize = 2;

/// The subcommands or long options that `-h` lists for each command. Other commands show their full help.
const COMMON: &[(&str, &str)] = &[
    (
        "fleetbox",
        "test crash fault run up down rm ls snapshot net ssh exec cp wait logs image doctor",
    ),
    (
        "fleetbox up",
        "image cpus memory disk fixture packages container compose count warm from output",
    ),
    ("fleetbox run", "image cpus memory fixture packages kernel env workdir user tty quiet"),
    (
        "fleetbox runner",
        "image cpus memory packages kernel sudo host-root share collect command-timeout quiet",
    ),
    (
        "fleetbox crash test",
        "setup workload check strict io-errors recovery mount-point fs max-time image fixture packages",
    ),
    (
        "fleetbox test",
        "vms setup setup-input strict test-timeout in-network allow-health image compose durable",
    ),
    (
        "fleetbox fault test",
        "start write read client leader availability strict plan vms setup image lean",
    ),
    ("fleetbox fault search", "workload check kinds over seed max-plans"),
    ("fleetbox image build", "file as arch include"),
];

/// Whether `words` asked for help with `-h`.
pub(super) fn is_requested(error: &clap::Error, words: &[OsString]) -> bool {
    let has_flag = |flag: &str| words.iter().any(|word| word == flag);
    error.kind() == ErrorKind::DisplayHelp && has_flag("-h") && !has_flag("--help")
}

/// Shortens the help of a command and its subcommands. `path` is its full name, such as `fleetbox crash test`.
pub(super) fn shorten(command: Command, path: &str) -> Command {
    let command = command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        shorten(subcommand, &path)
    });
    let Some((_, common)) = COMMON.iter().find(|(name, _)| *name == path) else {
        return command;
    };
    let common: Vec<&str> = common.split(' ').collect();
    let footer = footer(&command, path);
    command
        .after_help(footer)
        .mut_args(|arg| show_if_common(arg, &common))
        .mut_subcommands(|subcommand| show_subcommand_if_common(subcommand, &common))
}

/// Lists the common subcommands in the given order, and hides the rest.
fn show_subcommand_if_common(subcommand: Command, common: &[&str]) -> Command {
    let position = common.iter().position(|name| *name == subcommand.get_name());
    match position {
        Some(position) => subcommand.display_order(position),
        None => subcommand.hide(true),
    }
}

/// Lists the common options under one heading, in the given order, and hides the rest.
fn show_if_common(arg: Arg, common: &[&str]) -> Arg {
    if arg.is_positional() || arg.is_global_set() {
        return arg;
    }
    let position = common.iter().position(|name| arg.get_long() == Some(*name));
    match position {
        Some(position) => arg.help_heading(None::<&str>).display_order(position),
        None => arg.hide(true),
    }
}

/// The command's first examples, followed by a pointer to `--help`.
fn footer(command: &Command, path: &str) -> String {
    let full = command.get_after_help().map_or_default(ToString::to_string);
    // The first line is the heading.
    let examples: Vec<&str> = full.lines().take(1 + EXAMPLES_SHOWN).collect();
    let examples = examples.join("\n");
    let items = if command.has_subcommands() { "commands" } else { "options" };
    format!("{examples}\n\nThese are the common {items}. Run `{path} --help` to see them all.")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    #[test]
    fn every_common_name_exists() {
        let root = Args::command();
        for (path, common) in COMMON {
            let mut command = &root;
            for name in path.split(' ').skip(1) {
                command = command.find_subcommand(name).unwrap();
            }
            for name in common.split(' ') {
                let is_option = command.get_arguments().any(|arg| arg.get_long() == Some(name));
                assert!(is_option || command.find_subcommand(name).is_some(), "{path}: {name}");
            }
        }
    }
}
