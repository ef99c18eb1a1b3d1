//! Owns the grammar of a recipe's `env`, which is that of a Dockerfile's `ENV`. The guest's shell expands the variables,
//! because only it knows those of the image, such as `PATH`.

use crate::base::value::is_variable;

pub(super) const HINT: &str = r#"write `env A=1 B="$A and ${C:-2}"`; `\$` is a dollar sign"#;

pub(super) enum EnvLine<'a> {
    /// One variable, whose value names no other.
    Plain(&'a str, &'a str),
    /// A shell command that sets the variables, with its `;`. It runs nothing else.
    Export(String),
}

/// Reads what follows `env`. The error reads on after that word.
pub(super) fn parse(text: &str) -> Result<EnvLine<'_>, String> {
    let (name, value) = split_assignment(text).ok_or("takes NAME=VALUE")?;
    let pairs = escaped_words(text, true).ok().filter(|words| {
        words.len() > 1 && words.iter().all(|word| split_assignment(word).is_some())
    });
    let pairs = match pairs {
        Some(pairs) => pairs,
        None if value.contains('$') => escaped_words(text, false)?,
        None => {
            let inner = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
            return Ok(EnvLine::Plain(name, inner('"').or_else(|| inner('\'')).unwrap_or(value)));
        }
    };
    Ok(EnvLine::Export(format!("export \"{}\"; ", pairs.join("\" \""))))
}

fn split_assignment(text: &str) -> Option<(&str, &str)> {
    text.split_once('=').filter(|(name, _)| is_variable(name.as_bytes()))
}

/// The words as a shell reads them between double quotes. Unless it `splits`, white space is part of the only word.
fn escaped_words(text: &str, splits: bool) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote, mut chars) =
        (Vec::new(), String::new(), None, text.chars());
    let literal = |c: char| "\"$`\\".contains(c).then_some('\\').into_iter().chain([c]);
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None, '"' | '\'') => quote = Some(c),
            (None, _) if splits && c.is_whitespace() => words.push(std::mem::take(&mut word)),
            (None | Some('"'), '\\')
                if rest.starts_with(['$', '"', '\\'])
                    || quote.is_none() && rest.starts_with([' ', '\'']) =>
            {
                word.extend(chars.next().into_iter().flat_map(literal));
            }
            (None | Some('"'), '$')
                if rest.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_' || c == '{') =>
            {
                let (inner, after) = split_reference(rest)?;
                word.extend(["${", inner, "}"]);
                chars = after.chars();
            }
            _ => word.extend(literal(c)),
        }
    }
    if quote.is_some() {
        return Err("has a quote that is not closed".to_owned());
    }
    Ok(words.into_iter().chain([word]).filter(|word| !word.is_empty()).collect())
}

/// Splits the text after a `$` into what belongs between braces, and the rest.
fn split_reference(text: &str) -> Result<(&str, &str), String> {
    let name_end = |text: &str| {
        text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len())
    };
    let Some(braced) = text.strip_prefix('{') else { return Ok(text.split_at(name_end(text))) };
    let (inner, after) = braced.split_once('}').ok_or("has a `${` that is not closed")?;
    let (name, other) = inner.split_at(name_end(inner));
    let is_plain = other.strip_prefix(':').unwrap_or(other).starts_with(['-', '+'])
        && !other.contains(['"', '\'', '`', '\\', '(', '{', '[']);
    if is_variable(name.as_bytes()) && (other.is_empty() || is_plain) {
        return Ok((inner, after));
    }
    Err(format!("cannot expand ${{{}}}", inner.escape_debug()))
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
