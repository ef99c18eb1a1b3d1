//! Generates the book's command reference from the clap definitions, and tests that `docs/src/cli-reference.md` is up
//! to date. `SNAPSHOTS=overwrite` rewrites the file.

use std::path::Path;

use clap::builder::PossibleValue;
use clap::{Arg, Args as _, Command, CommandFactory};
use snapbox::{Assert, Data};

use super::Args;
use super::vm_options::VmOptions;

const INTRODUCTION: &str = "\
# Command reference

<!-- Generated from crates/fleetbox-cli/src/args. To update this page, run:
     SNAPSHOTS=overwrite cargo test -p fleetbox-cli reference -->

This page lists every `fleetbox` command and option. In a terminal, `--help` prints the same information, and `-h`
prints a summary. For an introduction, see the [command line guide](cli.md).";

/// A Markdown page, as a list of headings, paragraphs, tables and code blocks.
#[derive(Default)]
struct Page {
    blocks: Vec<String>,
}

impl Page {
    fn add(&mut self, block: impl Into<String>) {
        self.blocks.push(block.into());
    }

    fn add_code(&mut self, code: &str) {
        self.add(format!("```text\n{code}\n```"));
    }

    fn add_table(&mut self, title: &str, rows: &[String]) {
        self.add(format!("| {title} | Description |\n|---|---|\n{}", rows.join("\n")));
    }

    /// Adds a table of links to the subcommands.
    fn add_index(&mut self, parent: &Command) {
        let mut rows = Vec::new();
        for command in subcommands(parent) {
            let anchor = full_name(command).replace(' ', "-");
            let link = format!("[`{}`](#{anchor})", command.get_name());
            rows.push(row(&link, &about(command)));
        }
        self.add_table("Command", &rows);
    }

    /// Adds a section for the command and for each of its subcommands.
    fn add_command(&mut self, command: &Command, vm_options: &[&Arg]) {
        let name = full_name(command);
        let level = "#".repeat(name.split(' ').count());
        self.add(format!("{level} {name}"));
        self.add(about(command));
        let usage = command.clone().render_usage().to_string();
        self.add_code(usage.trim_start_matches("Usage:").trim());
        if let Some(aliases) = code_list(command.get_visible_aliases()) {
            self.add(format!("Also available as {aliases}."));
        }
        if command.has_subcommands() {
            self.add_index(command);
        }
        self.add_own_options(command, vm_options);
        self.add_after_help(command);
        for subcommand in subcommands(command) {
            self.add_command(subcommand, vm_options);
        }
    }

    /// Adds the command's arguments and options, except for the ones that have their own section.
    fn add_own_options(&mut self, command: &Command, vm_options: &[&Arg]) {
        let mut args: Vec<&Arg> = command.get_arguments().collect();
        args.retain(|arg| !arg.is_hide_set() && !is_global(arg));
        let takes_vm_options =
            vm_options.iter().all(|shared| args.iter().any(|arg| arg.get_id() == shared.get_id()));
        if takes_vm_options {
            self.add("Accepts all [VM options](#vm-options), as well as the following.");
            // An option stays if the command overrides it, for example with a different default.
            let shared_rows: Vec<String> = vm_options.iter().copied().map(option_row).collect();
            args.retain(|arg| !shared_rows.contains(&option_row(arg)));
        }
        self.add_options(args);
    }

    /// Adds one table for each help heading, starting with the positional arguments.
    fn add_options(&mut self, mut args: Vec<&Arg>) {
        args.sort_by_key(|arg| !arg.is_positional());
        let mut headings = Vec::new();
        for name in args.iter().copied().map(heading) {
            if !headings.contains(&name) {
                headings.push(name);
            }
        }
        for name in headings {
            let group = args.iter().copied().filter(|arg| heading(arg) == name);
            let rows: Vec<String> = group.map(option_row).collect();
            self.add_table(name, &rows);
        }
    }

    /// Adds the examples and notes. Indented lines under a title such as `Examples:` become a code block.
    fn add_after_help(&mut self, command: &Command) {
        let text = command.get_after_help().expect("every command has examples").to_string();
        for paragraph in text.split("\n\n") {
            if let Some((title, body)) = paragraph.split_once(":\n  ") {
                self.add(format!("{title}:"));
                self.add_code(&body.replace("\n  ", "\n"));
            } else {
                self.add(escape(paragraph));
            }
        }
    }
}

fn render() -> String {
    let mut root = Args::command();
    root.build();
    let mut vm = VmOptions::augment_args(Command::new("vm")).disable_help_flag(true);
    vm.build();
    let vm_options: Vec<&Arg> = vm.get_arguments().collect();

    let mut page = Page::default();
    page.add(INTRODUCTION);
    page.add_index(&root);
    page.add("## General usage");
    page.add("Every command accepts these options.");
    page.add_options(root.get_arguments().collect());
    page.add_after_help(&root);
    for command in subcommands(&root) {
        page.add_command(command, &vm_options);
    }
    page.add("## VM options");
    page.add("These options configure the VMs created by `up`, `run`, `runner` and `crash test`.");
    page.add_options(vm_options);
    page.blocks.join("\n\n") + "\n"
}

fn subcommands(parent: &Command) -> impl Iterator<Item = &Command> {
    parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().expect("`Command::build` names every subcommand")
}

fn about(command: &Command) -> String {
    let text = command.get_about().expect("every command has a description");
    escape(&format!("{text}."))
}

fn is_global(arg: &Arg) -> bool {
    arg.is_global_set() || matches!(arg.get_long(), Some("help" | "version"))
}

fn heading(arg: &Arg) -> &str {
    let default = if arg.is_positional() { "Argument" } else { "Option" };
    arg.get_help_heading().unwrap_or(default)
}

fn option_row(arg: &Arg) -> String {
    let name = match arg.get_short() {
        Some(short) => format!("`-{short}`, `{arg}`"),
        None => format!("`{arg}`"),
    };
    row(&name, &describe(arg))
}

/// The help text of an argument, followed by its default and its possible values.
fn describe(arg: &Arg) -> String {
    let help = arg.get_help().expect("every visible argument has help").to_string();
    // clap does not know the defaults that the library applies, so these are part of the help text.
    let mut sentences = match help.split_once(" [default: ") {
        Some((text, default)) => {
            vec![format!("{text}."), format!("Default: {}.", default.trim_end_matches(']'))]
        }
        None => vec![format!("{help}.")],
    };
    if arg.get_action().takes_values() {
        let defaults = arg.get_default_values().iter().filter_map(|value| value.to_str());
        if let Some(defaults) = code_list(defaults) {
            sentences.push(format!("Default: {defaults}."));
        }
        let values = arg.get_possible_values();
        if let Some(values) = code_list(values.iter().map(PossibleValue::get_name)) {
            sentences.push(format!("Possible values: {values}."));
        }
    }
    escape(&sentences.join(" "))
}

/// Formats the items as comma-separated code spans. Returns `None` if there are no items.
fn code_list<'a>(items: impl Iterator<Item = &'a str>) -> Option<String> {
    let spans: Vec<String> = items.map(|item| format!("`{item}`")).collect();
    (!spans.is_empty()).then(|| spans.join(", "))
}

/// A table row. A `|` would end its cell even inside a code span.
fn row(name: &str, description: &str) -> String {
    format!("| {} | {} |", name.replace('|', "\\|"), description.replace('|', "\\|"))
}

/// Escapes Markdown and HTML syntax outside code spans.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut in_code = false;
    for character in text.chars() {
        match character {
            '`' => in_code = !in_code,
            '<' | '[' | '*' | '_' | '\\' if !in_code => escaped.push('\\'),
            _ => {}
        }
        escaped.push(character);
    }
    escaped
}

#[test]
fn the_command_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/src/cli-reference.md");
    // `raw` turns off snapbox's wildcards and its replacement of `\` with `/`.
    let expected = Data::read_from(&path, None).raw();
    Assert::new().action_env("SNAPSHOTS").eq(render(), expected);
}

#[test]
fn markdown_syntax_is_escaped() {
    assert_eq!(escape("<a> * `<b> *`"), r"\<a> \* `<b> *`");
    assert_eq!(row("`a|b`", "c|d"), r"| `a\|b` | c\|d |");
}
