//! Reads rustdoc's JSON as untyped values. A missing field is `null`, which these functions treat as empty.

use serde_json::Value;

/// Splits a serialized Rust enum into its variant's name and content. serde writes `{"name": content}`, or just
/// `"name"` for a variant without content.
pub(super) fn variant(value: &Value) -> (&str, &Value) {
    match value.as_object().and_then(|object| object.iter().next()) {
        Some((name, content)) => (name, content),
        None => (text(value), &Value::Null),
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Formats each element of a list, and joins the results that are not empty.
pub(super) fn join(list: &Value, separator: &str, format: impl Fn(&Value) -> String) -> String {
    let parts: Vec<String> = elements(list).map(format).filter(|part| !part.is_empty()).collect();
    parts.join(separator)
}
