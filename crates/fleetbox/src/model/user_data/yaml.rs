//! Owns reading the YAML of user data within limits, and as strictly as cloud-init's `PyYAML` where the two differ. The guest
//! gets the text, so numbers and dates stay strings here.

use std::collections::HashMap;

use serde_json::{Map, Value, json};
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::{Marker, ScanError, TScalarStyle};

use crate::base::error::Error;

const DEPTH_MAX: usize = 64;
/// The most values of all user data, with its aliases expanded. A text counts once more for each [`VALUE_BYTES`].
pub(super) const VALUES_MAX: usize = 100_000;
const VALUE_BYTES: usize = 64;
/// The key below which the text of a value with this tag is.
pub(super) const BINARY_KEY: &str = "!!binary";

/// Why a text has no value.
pub(super) enum UserDataYamlError {
    Refused(Error),
    /// YAML 1.2 forbids the indentation of a line in brackets or quotes, which `PyYAML` does not look at.
    Indentation(Error),
}

/// A value, how many it counts for, and the levels below it.
#[derive(Clone)]
struct YamlNode {
    value: Value,
    weight: usize,
    height: usize,
}

struct YamlReader<'a> {
    parser: Parser<std::str::Chars<'a>>,
    anchors: HashMap<usize, YamlNode>,
    /// Where each scalar begins, and its style.
    scalars: Vec<(Marker, TScalarStyle)>,
    values_left: &'a mut usize,
}

/// Reads one document, which takes its share of `values_left`.
pub(super) fn read(text: &str, values_left: &mut usize) -> Result<Value, UserDataYamlError> {
    let is_odd = |c: char| c.is_control() && !"\t\r\u{85}".contains(c);
    if let Some(at) = text.lines().position(|line| line.contains(is_odd)) {
        return Err(invalid(at + 1, "it contains a control character", "remove it"));
    }
    let parser = Parser::new_from_str(text);
    let mut reader =
        YamlReader { parser, anchors: HashMap::new(), scalars: Vec::new(), values_left };
    let mut document = None;
    loop {
        match reader.next_event()? {
            (Event::StreamEnd, _) => break,
            (Event::DocumentStart, at) if document.is_some() => {
                return Err(invalid(at.line(), "a second document begins", "remove the `---`"));
            }
            (Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _) => {}
            first => document = Some(reader.read_node(first, 0)?.value),
        }
    }
    match find_stray_tab(text, &reader.scalars) {
        Some(line) => Err(invalid(
            line,
            "cloud-init does not accept tabs outside quotes",
            "remove it, or use spaces",
        )),
        None => Ok(document.unwrap_or_default()),
    }
}

fn syntax_error(line: usize, why: &str, hint: &str) -> Error {
    Error::refused(format!("line {line} is not valid YAML"), hint).because(why)
}

fn invalid(line: usize, why: &str, hint: &str) -> UserDataYamlError {
    UserDataYamlError::Refused(syntax_error(line, why, hint))
}

fn too_deep(at: Marker) -> UserDataYamlError {
    let message =
        format!("line {} is nested too deeply: the limit is {DEPTH_MAX} levels", at.line());
    UserDataYamlError::Refused(Error::refused(message, "put such data into a file"))
}

impl YamlReader<'_> {
    fn next_event(&mut self) -> Result<(Event, Marker), UserDataYamlError> {
        self.parser.next_token().map_err(|e: ScanError| {
            let hint = "run `cloud-init schema --config-file FILE` for details";
            let error = syntax_error(e.marker().line(), e.info(), hint);
            match e.info() {
                "recursion limit exceeded" => too_deep(*e.marker()),
                why if why.starts_with("invalid indentation") => {
                    UserDataYamlError::Indentation(error)
                }
                "tab cannot be used as indentation" => UserDataYamlError::Indentation(error),
                _ => UserDataYamlError::Refused(error),
            }
        })
    }

    fn spend(&mut self, values: usize, at: Marker) -> Result<(), UserDataYamlError> {
        *self.values_left = self.values_left.checked_sub(values).ok_or_else(|| {
            let line = at.line();
            let message = format!("the YAML is too large at line {line}: the limit is {VALUES_MAX} values, with aliases expanded");
            UserDataYamlError::Refused(Error::refused(message, "use fewer nested aliases"))
        })?;
        Ok(())
    }

    fn read_node(
        &mut self,
        (event, at): (Event, Marker),
        depth: usize,
    ) -> Result<YamlNode, UserDataYamlError> {
        if depth > DEPTH_MAX {
            return Err(too_deep(at));
        }
        let (node, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                self.scalars.push((at, style));
                let weight = 1 + text.len() / VALUE_BYTES;
                self.spend(weight, at)?;
                let value = match tag {
                    Some(tag) if tag.suffix == "binary" => json!({ BINARY_KEY: text }),
                    None if style == TScalarStyle::Plain => plain_scalar_value(text),
                    _ => text.into(),
                };
                (YamlNode { value, weight, height: 0 }, anchor)
            }
            Event::SequenceStart(anchor, _) => (self.read_collection(at, depth, false)?, anchor),
            Event::MappingStart(anchor, _) => (self.read_collection(at, depth, true)?, anchor),
            Event::Alias(anchor) if self.anchors.contains_key(&anchor) => {
                let YamlNode { weight, height, .. } = self.anchors[&anchor];
                self.spend(weight, at)?;
                if depth + height > DEPTH_MAX {
                    return Err(too_deep(at));
                }
                return Ok(self.anchors[&anchor].clone());
            }
            _ => return Err(invalid(at.line(), "a value contains itself", "remove the alias")),
        };
        if anchor != 0 {
            self.spend(node.weight, at)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn read_collection(
        &mut self,
        at: Marker,
        depth: usize,
        is_map: bool,
    ) -> Result<YamlNode, UserDataYamlError> {
        self.spend(1, at)?;
        let (mut items, mut weight, mut height) = (Vec::new(), 1, 0);
        loop {
            let (event, at) = self.next_event()?;
            if matches!(event, Event::SequenceEnd | Event::MappingEnd) {
                break;
            }
            let item = self.read_node((event, at), depth + 1)?;
            (weight, height) = (weight + item.weight, height.max(item.height + 1));
            items.push((item.value, at.line()));
        }
        let value = if is_map {
            build_map(items)?
        } else {
            items.into_iter().map(|(item, _)| item).collect()
        };
        Ok(YamlNode { value, weight, height })
    }
}

/// The value of a scalar without quotes, in YAML 1.1.
fn plain_scalar_value(text: String) -> Value {
    match &*text.to_ascii_lowercase() {
        "" | "~" | "null" => Value::Null,
        "true" | "yes" | "on" => true.into(),
        "false" | "no" | "off" => false.into(),
        _ => text.into(),
    }
}

/// The map of keys and values in turn, each with its line.
fn build_map(items: Vec<(Value, usize)>) -> Result<Value, UserDataYamlError> {
    let (mut map, mut merged, mut items) = (Map::new(), Vec::new(), items.into_iter());
    while let Some(((key, line), (value, _))) = items.next().zip(items.next()) {
        let key = match key {
            Value::String(key) => key,
            Value::Array(_) | Value::Object(_) => {
                let hint =
                    "put the text in quotes; a template begins with the line `## template: jinja`";
                return Err(invalid(line, "a key is a list or a map", hint));
            }
            other => other.to_string(),
        };
        match value {
            Value::Array(maps) if key == "<<" => merged.extend(maps),
            _ if key == "<<" => merged.push(value),
            _ if map.contains_key(&key) => {
                return Err(invalid(
                    line,
                    &format!("the key {key:?} appears twice"),
                    "merge the two entries; cloud-init would drop the first",
                ));
            }
            _ => drop(map.insert(key, value)),
        }
    }
    for (key, value) in merged.iter_mut().filter_map(Value::as_object_mut).flat_map(std::mem::take)
    {
        map.entry(key).or_insert(value);
    }
    Ok(map.into())
}

/// The line of a tab that is in no quotes, block or comment. `PyYAML` refuses it, although YAML allows it.
fn find_stray_tab(text: &str, scalars: &[(Marker, TScalarStyle)]) -> Option<usize> {
    let mut scalars = scalars.iter().peekable();
    let (mut quote, mut block_column) = (None, None);
    for (number, line) in (1..).zip(text.lines()) {
        let (mut chars, mut before) = (line.chars().enumerate().peekable(), ' ');
        while let Some((column, c)) = chars.next() {
            let mut opens = false;
            while let Some((at, style)) =
                scalars.next_if(|(at, _)| (at.line(), at.col()) <= (number, column))
            {
                let is_block = matches!(style, TScalarStyle::Literal | TScalarStyle::Folded);
                block_column = is_block.then_some(at.col());
                opens = !is_block && *style != TScalarStyle::Plain;
            }
            match (quote, c) {
                _ if opens => quote = Some(c),
                (Some('"'), '\\') => drop(chars.next()),
                (Some('\''), '\'') if chars.next_if(|(_, next)| *next == c).is_some() => {}
                (Some(open), _) => quote = quote.filter(|_| c != open),
                _ if block_column.is_some_and(|first| column >= first) => {}
                (_, '#') if before == ' ' => break,
                (_, '\t') => return Some(number),
                _ => {}
            }
            before = c;
        }
    }
    None
}
