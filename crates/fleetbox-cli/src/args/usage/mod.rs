//! Owns the messages about invalid command lines. It must not print them.

use std::error::Error as _;
use std::ffi::OsString;
use std::num::ParseIntError;

use clap::error::{ContextKind as Kind, ContextValue as Value, ErrorKind};
use clap::{Command, CommandFactory};

use super::Args;
use super::value::Refused;

/// The message and hint for one invalid command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UsageError {
    pub message: String,
    pub hint: String,
}

/// Explains clap's error about `words`, which begin with the program's name.
pub(crate) fn explain(error: &clap::Error, words: &[OsString]) -> UsageError {
    let (path, command) = innermost_command(words);
    let help = format!("`{path} --help` lists its options");
    let option = argument_names(error, Kind::InvalidArg);
    let (message, hint) = match error.kind() {
        ErrorKind::UnknownArgument => explain_unknown_argument(error, &option, words, help),
        ErrorKind::InvalidSubcommand => {
            let word = context_string(error, Kind::InvalidSubcommand);
            // The command may be one level further down, as `pause` is.
            let above = command.get_subcommands().find(|sub| sub.find_subcommand(&word).is_some());
            let hint = above
                .map(|above| format!("did you mean `{path} {} {word}`?", above.get_name()))
                .or_else(|| suggestion(error, Kind::SuggestedSubcommand))
                .unwrap_or_else(|| format!("`{path} --help` lists the commands"));
            (format!("unknown command {word:?}"), hint)
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let word = context_string(error, Kind::InvalidValue);
            explain_invalid_value(
                error,
                &spelling_as_typed(&command, &option, &word, words),
                &word,
                help,
            )
        }
        ErrorKind::MissingRequiredArgument => match option.rsplit_once(", ") {
            // Of a group of options only one is missing.
            Some((first, last)) if !option.contains(" or ") => {
                (format!("{first} and {last} are missing"), usage_hint(error, help))
            }
            _ => (format!("{option} is missing"), usage_hint(error, help)),
        },
        ErrorKind::ArgumentConflict => {
            let prior = argument_names(error, Kind::PriorArg);
            if prior == option || prior.is_empty() {
                (format!("{option} is given more than once"), help)
            } else {
                (format!("{option} cannot be used together with {prior}"), help)
            }
        }
        ErrorKind::InvalidUtf8 => ("an argument is not valid UTF-8".to_owned(), help),
        // Other errors are rare: they keep the first line of clap's own message.
        _ => {
            let text = error.render().to_string();
            let line = text.lines().next().unwrap_or_default();
            (line.strip_prefix("error: ").unwrap_or(line).to_owned(), help)
        }
    };
    UsageError { message: one_line(&message), hint: one_line(&hint) }
}

fn explain_unknown_argument(
    error: &clap::Error,
    option: &str,
    words: &[OsString],
    help: String,
) -> (String, String) {
    // clap takes `--by -1h` for the options --by and -1.
    let is_number = |word: &str| word.starts_with(|c: char| c.is_ascii_digit());
    if option.strip_prefix('-').is_some_and(is_number) {
        let pairs =
            words.windows(2).filter_map(|pair| Some((pair[0].to_str()?, pair[1].to_str()?)));
        let mut meant =
            pairs.filter(|(name, value)| name.starts_with('-') && value.starts_with(option));
        if let Some((name, value)) = meant.next() {
            let hint = format!("use = before a value that begins with -: {name}={value}");
            return (format!("unknown option {value}"), hint);
        }
    }
    let message = if option.starts_with('-') {
        format!("unknown option {option}")
    } else {
        format!("unexpected argument {option:?}")
    };
    (message, suggestion(error, Kind::SuggestedArg).unwrap_or(help))
}

/// Returns the message and the hint for a refused value: it names the option or argument, the value, and the reason.
fn explain_invalid_value(
    error: &clap::Error,
    option: &str,
    word: &str,
    help: String,
) -> (String, String) {
    let is_plain = option.starts_with('-') && !word.is_empty();
    let shown = if is_plain { word.to_owned() } else { format!("{word:?}") };
    let valid = context_strings(error, Kind::ValidValue);
    if !valid.is_empty() {
        let all = format!("use {}", join_with_or(&valid));
        if word.is_empty() {
            return (format!("{option} requires a value"), all);
        }
        let hint = suggestion(error, Kind::SuggestedValue).unwrap_or(all);
        return (format!("{option} cannot be {shown}"), hint);
    }
    let Some(source) = error.source() else { return (format!("{option} requires a value"), help) };
    if let Some(refused) = source.downcast_ref::<Refused>() {
        let hint = refused.hint.map_or(help, str::to_owned);
        return (format!("{option} {shown} is {refused}"), hint);
    }
    // This message names the value.
    if let Some(source) = source.downcast_ref::<fleetbox::Error>() {
        let message = [vec![source.to_string()], source.causes()].concat().join(": ");
        return (message, source.hint_text().map_or(help, str::to_owned));
    }
    if source.is::<ParseIntError>() {
        return (format!("{option} {shown} is not a valid number"), help);
    }
    (format!("{option} {shown} is not valid: {source}"), help)
}

/// `did you mean …?`, if clap has a suggestion.
fn suggestion(error: &clap::Error, kind: Kind) -> Option<String> {
    let ideas = context_strings(error, kind);
    (!ideas.is_empty()).then(|| format!("did you mean {}?", join_with_or(&ideas)))
}

fn usage_hint(error: &clap::Error, help: String) -> String {
    match error.get(Kind::Usage) {
        Some(Value::StyledStr(text)) => {
            let text = text.to_string();
            let line = text.trim().trim_start_matches("Usage:").lines().next().unwrap_or_default();
            format!("usage: {}", line.trim())
        }
        _ => help,
    }
}

fn context_string(error: &clap::Error, kind: Kind) -> String {
    context_strings(error, kind).into_iter().next().unwrap_or_default()
}

fn context_strings(error: &clap::Error, kind: Kind) -> Vec<String> {
    match error.get(kind) {
        Some(Value::String(text)) => vec![text.clone()],
        Some(Value::Strings(texts)) => texts.clone(),
        _ => Vec::new(),
    }
}

/// The names of the arguments that an error is about. clap gives a group as one name, such as `<ALIAS|--file <FILE>>`.
fn argument_names(error: &clap::Error, kind: Kind) -> String {
    let names = context_strings(error, kind);
    let names =
        names.iter().map(|name| join_with_or(&name.split('|').map(bare_name).collect::<Vec<_>>()));
    names.collect::<Vec<_>>().join(", ")
}

/// `a, b or c`.
fn join_with_or(words: &[String]) -> String {
    match words {
        [] => String::new(),
        [word] => word.clone(),
        [words @ .., last] => format!("{} or {last}", words.join(", ")),
    }
}

/// `--memory` of `--memory <SIZE>`, `NAME` of `<NAME>...`.
fn bare_name(argument: &str) -> String {
    let argument = argument.trim_start_matches('<');
    let argument = match argument.split_once(' ') {
        Some((option, _)) if option.starts_with('-') => option,
        _ => argument,
    };
    argument.trim_end_matches("...").trim_matches(['>', '[', ']']).to_owned()
}

/// The option as the user typed it before its value: by its name, its letter or an alias.
fn spelling_as_typed(command: &Command, option: &str, value: &str, words: &[OsString]) -> String {
    let long = option.trim_start_matches('-');
    let Some(argument) = command.get_arguments().find(|arg| arg.get_long() == Some(long)) else {
        return option.to_owned();
    };
    let letter = argument.get_short().map(|letter| format!("-{letter}"));
    let aliases = argument.get_all_aliases().unwrap_or_default();
    let aliases = aliases.into_iter().map(|alias| format!("--{alias}"));
    let names = aliases.chain(letter).find(|name| {
        let with_value = format!("{name}={value}");
        let follows = |pair: &[OsString]| pair[0] == name.as_str() && pair[1] == value;
        words.iter().any(|word| *word == with_value.as_str()) || words.windows(2).any(follows)
    });
    names.unwrap_or_else(|| option.to_owned())
}

/// The innermost subcommand that the words name, and its full name.
fn innermost_command(words: &[OsString]) -> (String, Command) {
    let mut command: Command = Args::command();
    let mut path = command.get_name().to_owned();
    for word in words.iter().skip(1).filter_map(|word| word.to_str()) {
        if word.starts_with('-') {
            continue;
        }
        let Some(next) = command.find_subcommand(word) else { break };
        path = format!("{path} {}", next.get_name());
        command = next.clone();
    }
    (path, command)
}

/// Makes the message one harmless line: typed words may contain any characters.
fn one_line(text: &str) -> String {
    fleetbox::harmless(text.replace('\n', "\\n").replace('\t', "\\t").as_bytes())
}

#[cfg(test)]
mod tests;
