//! Turns clap's error about an invalid command line into a one-line message and a hint, like every other fleetbox
//! error.
//!
//! clap attaches the details of an error as *context*: the argument, the value, similar names and so on. The messages
//! here are built from that context. Nothing here prints; `report::usage_error` does.

use std::error::Error as _;
use std::ffi::OsString;
use std::num::ParseIntError;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};

use super::Args;
use super::value::Refused;

/// The message and hint for one invalid command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UsageError {
    pub message: String,
    pub hint: String,
}

/// Explains clap's error about the command line `words`, which begins with the program's name.
pub(crate) fn explain(error: &clap::Error, words: &[OsString]) -> UsageError {
    // clap's error does not say which subcommand it is about, but the hints must name it.
    let (path, command) = innermost_command(words);
    let help_hint = format!("`{path} --help` lists its options");
    let option = argument_names(error, ContextKind::InvalidArg);

    let explained = match error.kind() {
        ErrorKind::UnknownArgument => explain_unknown_argument(error, &option, words, help_hint),
        ErrorKind::InvalidSubcommand => explain_unknown_command(error, &command, &path),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let value = context_string(error, ContextKind::InvalidValue);
            let option = spelling_as_typed(&command, &option, &value, words);
            explain_invalid_value(error, &option, &value, help_hint)
        }
        ErrorKind::MissingRequiredArgument => {
            UsageError { message: missing_message(&option), hint: usage_hint(error, help_hint) }
        }
        ErrorKind::ArgumentConflict => {
            let prior = argument_names(error, ContextKind::PriorArg);
            let message = if prior == option || prior.is_empty() {
                format!("{option} is given more than once")
            } else {
                format!("{option} cannot be used together with {prior}")
            };
            UsageError { message, hint: help_hint }
        }
        ErrorKind::InvalidUtf8 => {
            UsageError { message: "an argument is not valid UTF-8".to_owned(), hint: help_hint }
        }
        // Other errors are rare, so they keep the first line of clap's own message.
        _ => {
            let text = error.render().to_string();
            let line = text.lines().next().unwrap_or_default();
            let message = line.strip_prefix("error: ").unwrap_or(line).to_owned();
            UsageError { message, hint: help_hint }
        }
    };
    UsageError { message: one_line(&explained.message), hint: one_line(&explained.hint) }
}

fn explain_unknown_command(error: &clap::Error, parent: &Command, path: &str) -> UsageError {
    let name = context_string(error, ContextKind::InvalidSubcommand);

    // The command may exist one level further down: `fleetbox pause` should be `fleetbox fault pause`.
    let group = parent.get_subcommands().find(|group| group.find_subcommand(&name).is_some());
    let hint = match group {
        Some(group) => format!("did you mean `{path} {} {name}`?", group.get_name()),
        None => suggestion(error, ContextKind::SuggestedSubcommand)
            .unwrap_or_else(|| format!("`{path} --help` lists the commands")),
    };
    UsageError { message: format!("unknown command {name:?}"), hint }
}

fn explain_unknown_argument(
    error: &clap::Error,
    option: &str,
    words: &[OsString],
    help_hint: String,
) -> UsageError {
    // clap reads a negative value, as in `--latency -5ms`, as the unknown option `-5`. Find the whole value and the
    // option before it, to show how to write them.
    let starts_with_digit = |text: &str| text.starts_with(|c: char| c.is_ascii_digit());
    if option.strip_prefix('-').is_some_and(starts_with_digit) {
        for pair in words.windows(2) {
            if let Some(name) = pair[0].to_str()
                && let Some(value) = pair[1].to_str()
                && name.starts_with('-')
                && value.starts_with(option)
            {
                return UsageError {
                    message: format!("unknown option {value}"),
                    hint: format!("use = before a value that begins with -: {name}={value}"),
                };
            }
        }
    }

    let message = if option.starts_with('-') {
        format!("unknown option {option}")
    } else {
        format!("unexpected argument {option:?}")
    };
    UsageError { message, hint: suggestion(error, ContextKind::SuggestedArg).unwrap_or(help_hint) }
}

/// Explains a rejected value. The message names the option or positional argument, the value and the reason.
fn explain_invalid_value(
    error: &clap::Error,
    option: &str,
    value: &str,
    help_hint: String,
) -> UsageError {
    // An option's value is shown as it was typed. An empty or positional value gets quotes.
    let needs_quotes = value.is_empty() || !option.starts_with('-');
    let shown = if needs_quotes { format!("{value:?}") } else { value.to_owned() };

    // Some options accept only a fixed set of values.
    let choices = context_strings(error, ContextKind::ValidValue);
    if !choices.is_empty() {
        let choices_hint = format!("use {}", join_with_or(&choices));
        if value.is_empty() {
            return UsageError {
                message: format!("{option} requires a value"),
                hint: choices_hint,
            };
        }
        let hint = suggestion(error, ContextKind::SuggestedValue).unwrap_or(choices_hint);
        return UsageError { message: format!("{option} cannot be {shown}"), hint };
    }

    // All others have a parser, whose error is the source. Without a source, there was no value to parse.
    let Some(source) = error.source() else {
        return UsageError { message: format!("{option} requires a value"), hint: help_hint };
    };
    if let Some(refused) = source.downcast_ref::<Refused>() {
        let hint = refused.hint.map_or(help_hint, str::to_owned);
        return UsageError { message: format!("{option} {shown} is {refused}"), hint };
    }
    if let Some(source) = source.downcast_ref::<fleetbox::Error>() {
        // The library's message already names the value.
        let mut parts = vec![source.to_string()];
        parts.extend(source.causes());
        let hint = source.hint_text().map_or(help_hint, str::to_owned);
        return UsageError { message: parts.join(": "), hint };
    }
    let message = if source.is::<ParseIntError>() {
        format!("{option} {shown} is not a valid number")
    } else {
        format!("{option} {shown} is not valid: {source}")
    };
    UsageError { message, hint: help_hint }
}

/// Builds the message about missing arguments. `names` comes from [`argument_names`].
fn missing_message(names: &str) -> String {
    // A list of alternatives, such as `a, b or c`, contains commas too, but only one of them is required.
    let has_alternatives = names.contains(" or ");
    match names.rsplit_once(", ") {
        Some((others, last)) if !has_alternatives => format!("{others} and {last} are missing"),
        _ => format!("{names} is missing"),
    }
}

/// Returns `did you mean ...?` if clap has found similar names.
fn suggestion(error: &clap::Error, kind: ContextKind) -> Option<String> {
    let similar = context_strings(error, kind);
    if similar.is_empty() {
        return None;
    }
    Some(format!("did you mean {}?", join_with_or(&similar)))
}

/// Returns the first line of the command's usage, or `fallback` if the error contains no usage.
fn usage_hint(error: &clap::Error, fallback: String) -> String {
    let Some(ContextValue::StyledStr(usage)) = error.get(ContextKind::Usage) else {
        return fallback;
    };
    let usage = usage.to_string();
    let line = usage.trim().trim_start_matches("Usage:").lines().next().unwrap_or_default();
    format!("usage: {}", line.trim())
}

fn context_string(error: &clap::Error, kind: ContextKind) -> String {
    context_strings(error, kind).into_iter().next().unwrap_or_default()
}

fn context_strings(error: &clap::Error, kind: ContextKind) -> Vec<String> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => vec![text.clone()],
        Some(ContextValue::Strings(texts)) => texts.clone(),
        _ => Vec::new(),
    }
}

/// Lists the names of the arguments that an error is about, separated by commas.
fn argument_names(error: &clap::Error, kind: ContextKind) -> String {
    let mut names = Vec::new();
    for argument in context_strings(error, kind) {
        // clap writes a group of alternatives as one argument, such as `<ALIAS|--file <FILE>>`.
        let alternatives: Vec<String> = argument.split('|').map(bare_name).collect();
        names.push(join_with_or(&alternatives));
    }
    names.join(", ")
}

/// Joins words as `a, b or c`.
fn join_with_or(words: &[String]) -> String {
    match words {
        [] => String::new(),
        [word] => word.clone(),
        [others @ .., last] => format!("{} or {last}", others.join(", ")),
    }
}

/// Strips clap's notation from an argument: `--memory <SIZE>` becomes `--memory`, and `<NAME>...` becomes `NAME`.
fn bare_name(argument: &str) -> String {
    let argument = argument.trim_start_matches('<');
    let argument = match argument.split_once(' ') {
        Some((option, _)) if option.starts_with('-') => option,
        _ => argument,
    };
    argument.trim_end_matches("...").trim_matches(['>', '[', ']']).to_owned()
}

/// Returns the option as the user typed it before `value`.
///
/// clap always reports an option by its long name, even if the user typed its letter or an alias. So this searches the
/// command line for one of the other spellings, followed by the rejected value.
fn spelling_as_typed(command: &Command, option: &str, value: &str, words: &[OsString]) -> String {
    let long = option.trim_start_matches('-');
    let Some(argument) = command.get_arguments().find(|arg| arg.get_long() == Some(long)) else {
        return option.to_owned();
    };
    let aliases = argument.get_all_aliases().unwrap_or_default();
    let mut spellings: Vec<String> =
        aliases.into_iter().map(|alias| format!("--{alias}")).collect();
    if let Some(letter) = argument.get_short() {
        spellings.push(format!("-{letter}"));
    }

    for spelling in spellings {
        let joined = format!("{spelling}={value}");
        let is_one_word = words.iter().any(|word| *word == joined.as_str());
        let is_two_words =
            words.windows(2).any(|pair| pair[0] == spelling.as_str() && pair[1] == value);
        if is_one_word || is_two_words {
            return spelling;
        }
    }
    option.to_owned()
}

/// Finds the innermost subcommand that the words name. Returns its full name, such as `fleetbox net link`, and its
/// definition.
fn innermost_command(words: &[OsString]) -> (String, Command) {
    let mut command: Command = Args::command();
    let mut path = command.get_name().to_owned();
    let mut words = words.iter().skip(1).filter_map(|word| word.to_str());
    while let Some(word) = words.next() {
        // These options may come before the subcommand, and the next word is their value.
        if matches!(word, "--host" | "--error-file") {
            words.next();
        }
        if word.starts_with('-') {
            continue;
        }
        let Some(subcommand) = command.find_subcommand(word) else { break };
        path = format!("{path} {}", subcommand.get_name());
        command = subcommand.clone();
    }
    (path, command)
}

/// Escapes line breaks and control characters, since a message quotes whatever the user typed.
fn one_line(text: &str) -> String {
    fleetbox::harmless(text.replace('\n', "\\n").replace('\t', "\\t").as_bytes())
}

#[cfg(test)]
mod tests;
