//! Parses the YAML in user data into JSON values, in order to validate it before the guest boots.
//!
//! The values are built from the parser's events here, for two reasons:
//!
//! - Aliases let a small document expand into a huge one, so the size and depth are limited while it is expanded.
//! - cloud-init uses `PyYAML`, which implements YAML 1.1 and rejects some text that our YAML 1.2 parser accepts. This
//!   file follows `PyYAML` where they differ.
//!
//! The guest receives the original text and not these values, so numbers and dates can remain strings.

use std::collections::HashMap;

use serde_json::{Map, Value, json};
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::{Marker, ScanError, TScalarStyle};

use crate::base::error::Error;

const DEPTH_MAX: usize = 64;
/// The maximum number of values in all of a VM's user data, with aliases expanded. A string counts as one more value
/// for every [`VALUE_BYTES`] of its length.
pub(super) const VALUES_MAX: usize = 100_000;
const VALUE_BYTES: usize = 64;
/// JSON has no binary values, so a `!!binary` scalar becomes a map with its Base64 text under this key.
pub(super) const BINARY_KEY: &str = "!!binary";

/// The reason why a text could not be parsed.
pub(super) enum UserDataYamlError {
    /// The text is invalid or exceeds a limit.
    Refused(Error),
    /// A line inside brackets or quotes is indented in a way that YAML 1.2 forbids. `PyYAML` ignores that indentation,
    /// so cloud-init may still accept the text.
    Indentation(Error),
}

/// A parsed value, with the measurements that are needed to check the limits when an alias repeats it.
#[derive(Clone)]
struct YamlNode {
    value: Value,
    /// How much it counts towards [`VALUES_MAX`], including everything inside it.
    weight: usize,
    /// The number of levels of nesting below it.
    height: usize,
}

/// An element of a list, or a key or value of a map.
struct CollectionItem {
    value: Value,
    line: usize,
}

struct YamlReader<'a> {
    parser: Parser<std::str::Chars<'a>>,
    /// The values that have an anchor (`&name`), by the parser's anchor ID.
    anchors: HashMap<usize, YamlNode>,
    /// Where each scalar begins, and its style, for [`find_stray_tab`].
    scalars: Vec<(Marker, TScalarStyle)>,
    values_left: &'a mut usize,
}

/// Parses a single YAML document, and subtracts its number of values from `values_left`.
pub(super) fn read(text: &str, values_left: &mut usize) -> Result<Value, UserDataYamlError> {
    let is_forbidden = |c: char| c.is_control() && !"\t\r\u{85}".contains(c);
    if let Some(index) = text.lines().position(|line| line.contains(is_forbidden)) {
        return Err(invalid(index + 1, "it contains a control character", "remove it"));
    }

    let parser = Parser::new_from_str(text);
    let mut reader =
        YamlReader { parser, anchors: HashMap::new(), scalars: Vec::new(), values_left };
    let mut document = None;
    loop {
        match reader.next_event()? {
            (Event::StreamEnd, _) => break,
            (Event::DocumentStart, position) if document.is_some() => {
                return Err(invalid(
                    position.line(),
                    "a second document begins",
                    "remove the `---`",
                ));
            }
            (Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _) => {}
            root => document = Some(reader.read_node(root, 0)?.value),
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

fn syntax_error(line: usize, reason: &str, hint: &str) -> Error {
    Error::refused(format!("line {line} is not valid YAML"), hint).because(reason)
}

fn invalid(line: usize, reason: &str, hint: &str) -> UserDataYamlError {
    UserDataYamlError::Refused(syntax_error(line, reason, hint))
}

fn too_deep(position: Marker) -> UserDataYamlError {
    let message =
        format!("line {} is nested too deeply: the limit is {DEPTH_MAX} levels", position.line());
    UserDataYamlError::Refused(Error::refused(message, "put such data into a file"))
}

impl YamlReader<'_> {
    fn next_event(&mut self) -> Result<(Event, Marker), UserDataYamlError> {
        self.parser.next_token().map_err(|e: ScanError| {
            let hint = "run `cloud-init schema --config-file FILE` for details";
            let error = syntax_error(e.marker().line(), e.info(), hint);
            match e.info() {
                "recursion limit exceeded" => too_deep(*e.marker()),
                reason if reason.starts_with("invalid indentation") => {
                    UserDataYamlError::Indentation(error)
                }
                "tab cannot be used as indentation" => UserDataYamlError::Indentation(error),
                _ => UserDataYamlError::Refused(error),
            }
        })
    }

    /// Counts `values` against the limit.
    fn spend(&mut self, values: usize, position: Marker) -> Result<(), UserDataYamlError> {
        *self.values_left = self.values_left.checked_sub(values).ok_or_else(|| {
            let line = position.line();
            let message = format!("the YAML is too large at line {line}: the limit is {VALUES_MAX} values, with aliases expanded");
            UserDataYamlError::Refused(Error::refused(message, "use fewer nested aliases"))
        })?;
        Ok(())
    }

    /// Parses the value that begins with `event`. `depth` is the number of collections around it.
    fn read_node(
        &mut self,
        (event, position): (Event, Marker),
        depth: usize,
    ) -> Result<YamlNode, UserDataYamlError> {
        if depth > DEPTH_MAX {
            return Err(too_deep(position));
        }
        let (node, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                self.scalars.push((position, style));
                let weight = 1 + text.len() / VALUE_BYTES;
                self.spend(weight, position)?;
                let value = match tag {
                    Some(tag) if tag.suffix == "binary" => json!({ BINARY_KEY: text }),
                    None if style == TScalarStyle::Plain => plain_scalar_value(text),
                    _ => text.into(),
                };
                (YamlNode { value, weight, height: 0 }, anchor)
            }
            Event::SequenceStart(anchor, _) => {
                (self.read_collection(position, depth, false)?, anchor)
            }
            Event::MappingStart(anchor, _) => {
                (self.read_collection(position, depth, true)?, anchor)
            }
            Event::Alias(anchor) if self.anchors.contains_key(&anchor) => {
                // Check the limits before copying, so that nested aliases cannot exhaust the memory.
                let YamlNode { weight, height, .. } = self.anchors[&anchor];
                self.spend(weight, position)?;
                if depth + height > DEPTH_MAX {
                    return Err(too_deep(position));
                }
                return Ok(self.anchors[&anchor].clone());
            }
            // An anchor is only stored once its value is complete, so an alias to a missing one is inside that value.
            _ => {
                return Err(invalid(
                    position.line(),
                    "a value contains itself",
                    "remove the alias",
                ));
            }
        };

        // The parser uses the ID 0 for a value without an anchor. Storing a copy counts against the limit too.
        if anchor != 0 {
            self.spend(node.weight, position)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    /// Parses the rest of a list or map, whose opening event was at `start`.
    fn read_collection(
        &mut self,
        start: Marker,
        depth: usize,
        is_map: bool,
    ) -> Result<YamlNode, UserDataYamlError> {
        self.spend(1, start)?;

        let mut items = Vec::new();
        let mut weight = 1;
        let mut height: usize = 0;
        loop {
            let (event, position) = self.next_event()?;
            if matches!(event, Event::SequenceEnd | Event::MappingEnd) {
                break;
            }
            let node = self.read_node((event, position), depth + 1)?;
            weight += node.weight;
            height = height.max(node.height + 1);
            items.push(CollectionItem { value: node.value, line: position.line() });
        }

        let value = if is_map {
            build_map(items)?
        } else {
            items.into_iter().map(|item| item.value).collect()
        };
        Ok(YamlNode { value, weight, height })
    }
}

/// Interprets an unquoted scalar by the rules of YAML 1.1, in which words such as `yes` and `off` are booleans.
fn plain_scalar_value(text: String) -> Value {
    match &*text.to_ascii_lowercase() {
        "" | "~" | "null" => Value::Null,
        "true" | "yes" | "on" => true.into(),
        "false" | "no" | "off" => false.into(),
        _ => text.into(),
    }
}

/// Builds a map from items that alternate between keys and values.
fn build_map(items: Vec<CollectionItem>) -> Result<Value, UserDataYamlError> {
    let mut map = Map::new();
    let mut merge_sources = Vec::new();

    let mut items = items.into_iter();
    while let Some(CollectionItem { value: key, line }) = items.next()
        && let Some(CollectionItem { value, .. }) = items.next()
    {
        let key = match key {
            Value::String(key) => key,
            Value::Array(_) | Value::Object(_) => {
                let hint =
                    "put the text in quotes; a template begins with the line `## template: jinja`";
                return Err(invalid(line, "a key is a list or a map", hint));
            }
            other => other.to_string(),
        };
        if key == "<<" {
            // The merge key includes the entries of another map, or of a list of maps.
            match value {
                Value::Array(maps) => merge_sources.extend(maps),
                single => merge_sources.push(single),
            }
            continue;
        }
        if map.contains_key(&key) {
            return Err(invalid(
                line,
                &format!("the key {key:?} appears twice"),
                "merge the two entries; cloud-init would drop the first",
            ));
        }
        map.insert(key, value);
    }

    // Merged entries are added last, because the map's own entries take precedence over them.
    for source in merge_sources {
        let Value::Object(entries) = source else { continue };
        for (key, value) in entries {
            map.entry(key).or_insert(value);
        }
    }
    Ok(map.into())
}

/// Returns the line number of the first tab that is outside quotes, block scalars and comments.
///
/// YAML allows such a tab, so our parser accepts it, but `PyYAML` fails on it. The parser only reports where each
/// scalar begins, so this scans the text again to find where each one ends.
fn find_stray_tab(text: &str, scalars: &[(Marker, TScalarStyle)]) -> Option<usize> {
    let mut scalars = scalars.iter().peekable();
    // The quote character of the scalar that the scan is inside.
    let mut open_quote: Option<char> = None;
    // The indentation of the latest scalar, if it is a block (`|` or `>`).
    let mut block_column: Option<usize> = None;

    for (line_number, line) in (1..).zip(text.lines()) {
        let mut chars = line.chars().enumerate().peekable();
        let mut previous = ' ';
        while let Some((column, c)) = chars.next() {
            // Catch up with the scalars that begin at or before this character.
            let mut opens_quote = false;
            while let Some((start, style)) =
                scalars.next_if(|(start, _)| (start.line(), start.col()) <= (line_number, column))
            {
                let is_block = matches!(style, TScalarStyle::Literal | TScalarStyle::Folded);
                block_column = is_block.then_some(start.col());
                opens_quote = !is_block && *style != TScalarStyle::Plain;
            }
            let is_in_block = block_column.is_some_and(|indentation| column >= indentation);

            if opens_quote {
                open_quote = Some(c);
            } else if let Some(quote) = open_quote {
                if quote == '"' && c == '\\' {
                    // Skip the escaped character, which may be a quote.
                    chars.next();
                } else if c == quote {
                    // Inside single quotes, `''` is an escaped quote.
                    let is_escaped =
                        quote == '\'' && chars.next_if(|(_, next)| *next == quote).is_some();
                    if !is_escaped {
                        open_quote = None;
                    }
                }
            } else if !is_in_block {
                if c == '#' && previous == ' ' {
                    // The rest of the line is a comment.
                    break;
                }
                if c == '\t' {
                    return Some(line_number);
                }
            }
            previous = c;
        }
    }
    None
}
