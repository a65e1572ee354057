//! Parses a platform's file into JSON values, and takes settings out of it.

use optimus_common::text::find_invisible_in_syntax;
use serde_json::{Value, json};

/// Parses a file in the format that its name indicates. An empty file has no settings.
pub(super) fn parse(file: &str, text: &str) -> Result<Value, String> {
    let cause = |number: usize, error: &str| {
        let line = text.lines().nth(number.saturating_sub(1));
        match line.and_then(|line| find_invisible_in_syntax(line, 0)) {
            Some((_, name)) => format!("line {number} contains {name}"),
            None => format!("line {number}: {}", error.trim().replace('\n', "; ")),
        }
    };
    let document = if text.trim().is_empty() {
        Value::Null
    } else if file.ends_with(".yaml") {
        let documents = crate::yaml::parse(text)?;
        documents.into_iter().next().unwrap_or_default()
    } else if file.ends_with(".toml") {
        toml::from_str(text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let before = text.bytes().take(start).filter(|byte| *byte == b'\n');
            cause(before.count() + 1, error.message())
        })?
    } else {
        serde_json::from_str(text).map_err(|error| {
            let message = error.to_string();
            let message = message.split(" at line ").next().unwrap_or_default();
            cause(error.line(), message)
        })?
    };
    match document {
        Value::Null => Ok(json!({})),
        Value::Object(_) => Ok(document),
        _ => Err("it must be a table of settings".into()),
    }
}

/// Removes a key from a table. The result is null if there is no such key.
pub(super) fn take(table: &mut Value, key: &str) -> Value {
    table.get_mut(key).map(Value::take).unwrap_or_default()
}

/// Removes a key whose value is a scalar that is not blank. Any other value stays, to be reported as unused.
pub(super) fn take_text(table: &mut Value, key: &str) -> Option<String> {
    let text = scalar(&table[key])?;
    take(table, key);
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Removes a key that holds one value or a list of them.
pub(super) fn take_list(table: &mut Value, key: &str) -> Vec<Value> {
    match take(table, key) {
        Value::Array(items) => items,
        value if is_blank(&value) => vec![],
        value => vec![value],
    }
}

/// Removes a key that holds a table, and returns its entries.
pub(super) fn take_entries(table: &mut Value, key: &str) -> Vec<(String, Value)> {
    let entries = table.get_mut(key).and_then(Value::as_object_mut);
    entries.map(std::mem::take).into_iter().flatten().collect()
}

pub(super) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Returns the keys of a table that still hold a setting, without those in the space-separated list `ignored`.
pub(super) fn remaining_keys(table: &Value, ignored: &str) -> Vec<String> {
    let entries = table.as_object().into_iter().flatten();
    entries
        .filter(|(key, value)| !is_blank(value) && !ignored.split(' ').any(|word| word == *key))
        .map(|(key, _)| key.clone())
        .collect()
}

pub(super) fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.iter().all(is_blank),
        Value::Object(table) => table.values().all(is_blank),
        _ => false,
    }
}
