//! Parses the `env` lines of a recipe file, which have the syntax of a Dockerfile's `ENV`. A *recipe* lists the steps
//! that derive a new VM image from a base image.
//!
//! A value may refer to other variables, as in `PATH=$PATH:/opt/bin`. Only the guest knows the image's own variables,
//! so such a line becomes an `export` command for the guest's shell. Everything in it except those references is
//! escaped, so that a value such as `$(id)` stays text and runs nothing.

use crate::base::value::is_variable;

pub(super) const HINT: &str = r#"write `env A=1 B="$A and ${C:-2}"`; `\$` is a dollar sign"#;

pub(super) enum EnvLine<'a> {
    /// The name and value of a single variable that refers to no other.
    Plain(&'a str, &'a str),
    /// A shell command that sets the variables and does nothing else. It ends with a `;`.
    Export(String),
}

/// Parses the text after the keyword `env`. An error's text omits its subject, because the caller puts that keyword
/// before it, as in "env takes NAME=VALUE".
pub(super) fn parse(text: &str) -> Result<EnvLine<'_>, String> {
    let (name, value) = split_assignment(text).ok_or("takes NAME=VALUE")?;

    // First split at spaces (`true`). The line only has several assignments if every word is one, as in `A=1 B=2`. A
    // failed split is no error yet, because a single value may contain a lone quote, as in `A=it's`.
    if let Ok(words) = escaped_words(text, true)
        && words.len() > 1
        && words.iter().all(|word| split_assignment(word).is_some())
    {
        return Ok(export(&words));
    }

    // Otherwise the rest of the line is one value, as in `A=two words`, so it is not split (`false`).
    if value.contains('$') {
        return Ok(export(&escaped_words(text, false)?));
    }
    Ok(EnvLine::Plain(name, strip_quotes(value)))
}

/// Builds the command from assignments that are escaped for use between double quotes.
fn export(assignments: &[String]) -> EnvLine<'static> {
    EnvLine::Export(format!("export \"{}\"; ", assignments.join("\" \"")))
}

fn split_assignment(text: &str) -> Option<(&str, &str)> {
    text.split_once('=').filter(|(name, _)| is_variable(name.as_bytes()))
}

/// Removes a pair of quotes that encloses the whole value.
fn strip_quotes(value: &str) -> &str {
    for quote in ['"', '\''] {
        if let Some(rest) = value.strip_prefix(quote)
            && let Some(inner) = rest.strip_suffix(quote)
        {
            return inner;
        }
    }
    value
}

/// Resolves the text's quotes and backslashes, and escapes each word for use between double quotes in a shell.
/// References to variables are kept as `${...}`. Unless `splits_at_spaces` is set, the whole text is one word.
fn escaped_words(text: &str, splits_at_spaces: bool) -> Result<Vec<String>, String> {
    let mut words: Vec<String> = Vec::new();
    let mut word = String::new();
    let mut open_quote: Option<char> = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        match (open_quote, c) {
            (Some(quote), _) if c == quote => open_quote = None,
            (None, '"' | '\'') => open_quote = Some(c),
            (None, _) if splits_at_spaces && c.is_whitespace() => {
                words.push(std::mem::take(&mut word));
            }
            // Between single quotes, neither `\` nor `$` is special.
            (None | Some('"'), '\\') if begins_with_escapable(rest, open_quote.is_some()) => {
                if let Some(escaped) = chars.next() {
                    push_literal(&mut word, escaped);
                }
            }
            (None | Some('"'), '$') if begins_with_reference(rest) => {
                let (reference, after) = split_reference(rest)?;
                word.extend(["${", reference, "}"]);
                chars = after.chars();
            }
            _ => push_literal(&mut word, c),
        }
    }
    if open_quote.is_some() {
        return Err("has a quote that is not closed".to_owned());
    }

    words.push(word);
    words.retain(|word| !word.is_empty());
    Ok(words)
}

/// Whether a backslash before this text escapes its first character. Any other backslash is literal, as in `\d`.
fn begins_with_escapable(text: &str, is_in_quotes: bool) -> bool {
    text.starts_with(['$', '"', '\\']) || (!is_in_quotes && text.starts_with([' ', '\'']))
}

/// Whether a `$` before this text refers to a variable. Any other `$` is literal, as in `$(id)` or `$1`.
fn begins_with_reference(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_' || c == '{')
}

/// Appends a character, with a backslash if the shell would interpret it between double quotes.
fn push_literal(word: &mut String, c: char) {
    if matches!(c, '"' | '$' | '`' | '\\') {
        word.push('\\');
    }
    word.push(c);
}

/// Splits the text after a `$` into the reference, without any braces, and the rest.
///
/// The reference reaches the shell unescaped. So it may only be a name, optionally with a simple default or alternative
/// value, as in `${NAME:-value}` and `${NAME:+value}`.
fn split_reference(text: &str) -> Result<(&str, &str), String> {
    let Some(braced) = text.strip_prefix('{') else { return Ok(split_name(text)) };
    let (reference, after) = braced.split_once('}').ok_or("has a `${` that is not closed")?;

    let (name, modifier) = split_name(reference);
    let has_known_operator = modifier.strip_prefix(':').unwrap_or(modifier).starts_with(['-', '+']);
    let has_shell_syntax = modifier.contains(['"', '\'', '`', '\\', '(', '{', '[']);
    let is_simple = modifier.is_empty() || (has_known_operator && !has_shell_syntax);
    if is_variable(name.as_bytes()) && is_simple {
        return Ok((reference, after));
    }
    Err(format!("cannot expand ${{{}}}", reference.escape_debug()))
}

/// Splits the text before its first character that cannot be part of a variable's name.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    text.split_at(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_expanded_and_run_nothing() {
        for (text, expected) in [
            ("A=$OLD/bin", "o d/bin|"),
            ("A=1\tB=2", "1|2"),
            (r#"A="x y" B=a\ b"#, "x y|a b"),
            ("OLD=new A=$OLD", "o d|"),
            (r#"A='$OLD'\$OLD B="$OLD"er"#, "$OLD$OLD|o der"),
            ("A=${NO:-$OLD} B=${OLD:+x}$NO", "o d|x"),
            ("A=$(id);`id` $$ $1", "$(id);`id` $$ $1|"),
            ("A=it's two words", "it's two words|"),
            (r#"A={"a": "\d"}"#, r#"{"a": "\d"}|"#),
        ] {
            let mut shell = std::process::Command::new("/bin/sh");
            shell.env_clear().env("OLD", "o d").arg("-c");
            let print = r#"printf '%s|%s' "$A" "$B""#;
            match parse(text).unwrap() {
                EnvLine::Plain(name, value) => shell.env(name, value).arg(print),
                EnvLine::Export(command) => shell.arg(command + print),
            };
            assert_eq!(
                String::from_utf8(shell.output().unwrap().stdout).unwrap(),
                expected,
                "{text}"
            );
        }
    }
}
