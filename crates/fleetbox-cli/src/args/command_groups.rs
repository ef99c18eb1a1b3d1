//! Groups the commands by purpose in `fleetbox --help`.
//!
//! clap has only one heading for all subcommands, so the list is rendered here and placed with a help template.

use std::fmt::Write;

use clap::Command;

struct CommandGroup {
    heading: &'static str,
    /// The names of the group's subcommands, separated by spaces.
    names: &'static str,
}

const GROUPS: [CommandGroup; 6] = [
    CommandGroup { heading: "Test commands:", names: "test crash fault run runner warm" },
    CommandGroup {
        heading: "VM commands:",
        names: "up down restart rm ls inspect snapshot disk net",
    },
    CommandGroup {
        heading: "Guest commands:",
        names: "ssh exec cp wait container port ssh-config",
    },
    CommandGroup { heading: "Debugging commands:", names: "logs health console dump resume" },
    CommandGroup { heading: "Host commands:", names: "doctor image cache prune serve" },
    CommandGroup { heading: "Other commands:", names: "version completion man help" },
];

/// Returns the root command with a help text that lists the subcommands under the headings of [`GROUPS`].
pub(super) fn grouped(mut root: Command) -> Command {
    // Building the command adds the `help` subcommand, which is listed too.
    root.build();
    // A style prints as the escape sequence that turns it on, and with `#` as the one that turns it off.
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let name_lengths = root.get_subcommands().map(|command| command.get_name().len());
    let width = name_lengths.max().unwrap_or_default();

    let mut list = String::new();
    for group in GROUPS {
        _ = writeln!(list, "\n{header}{}{header:#}", group.heading);
        for command in group.names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            _ = writeln!(list, "  {literal}{name:width$}{literal:#}  {}", description(command));
        }
    }
    // The list goes into `before_help` because clap wraps that to the terminal's width, but not the template's text.
    root.before_help(list.trim().to_owned()).help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{{before-help}}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

fn description(command: &Command) -> String {
    let about = command.get_about().map_or_default(ToString::to_string);
    let aliases: Vec<_> = command.get_visible_aliases().collect();
    match aliases[..] {
        [] => about,
        [alias] => format!("{about} [alias: {alias}]"),
        _ => format!("{about} [aliases: {}]", aliases.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    #[test]
    fn each_visible_command_is_in_one_group() {
        let root = grouped(Args::command());
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|group| group.names.split(' ')).collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }
}
