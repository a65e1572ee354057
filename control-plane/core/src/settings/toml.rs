//! Formats the values of a project file as TOML.

use optimus_common::Name;
use optimus_common::spec::{WorkloadSpec, field_names};
use serde_json::{Map, Value};

/// Formats a value on one line.
pub(super) fn inline(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(inline).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(entries) => inline_table(entries.iter()),
        Value::Number(number) => number.to_string().trim_end_matches(".0").to_owned(),
        // TOML has the escapes of JSON, and also requires one for DEL.
        other => other.to_string().replace('\x7f', "\\u007f"),
    }
}

fn inline_table<'v>(entries: impl Iterator<Item = (&'v String, &'v Value)>) -> String {
    let entries: Vec<String> = entries
        .map(|(name, value)| format!("{} = {}", key(name), inline(value)))
        .collect();
    format!("{{ {} }}", entries.join(", "))
}

pub(super) fn key(name: &str) -> String {
    let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    if !name.is_empty() && name.bytes().all(is_bare) {
        name.to_owned()
    } else {
        inline(&name.into())
    }
}

/// Returns the keys of a table whose order has a meaning, as `spec` orders them.
fn significant_order<'s>(spec: &'s WorkloadSpec, field: &str) -> Option<Vec<&'s Name>> {
    Some(match field {
        "ports" => spec.ports.iter().map(|port| &port.name).collect(),
        "expose" => spec.network.expose.iter().map(|port| &port.name).collect(),
        "sidecars" => spec
            .runtime
            .sidecars
            .iter()
            .map(|sidecar| &sidecar.name)
            .collect(),
        _ => return None,
    })
}

/// Returns a dotted key and a value for each setting, in the order of the project file's reference.
pub(super) fn assignments(
    spec: &WorkloadSpec,
    values: &Map<String, Value>,
) -> Vec<(String, String)> {
    let documented = field_names();
    let mut fields: Vec<(&String, &Value)> = values.iter().collect();
    fields.sort_by_key(|(field, _)| documented.iter().position(|name| *name == field.as_str()));
    let mut lines = Vec::new();
    for (field, value) in fields {
        match (value, significant_order(spec, field)) {
            (Value::Object(entries), Some(order)) => {
                let mut entries: Vec<(&String, &Value)> = entries.iter().collect();
                entries.sort_by_key(|(name, _)| {
                    order
                        .iter()
                        .take_while(|known| known.as_str() != name.as_str())
                        .count()
                });
                lines.push((key(field), inline_table(entries.into_iter())));
            }
            (Value::Object(entries), None) if !entries.is_empty() => {
                for (name, value) in entries {
                    lines.push((format!("{}.{}", key(field), key(name)), inline(value)));
                }
            }
            _ => lines.push((key(field), inline(value))),
        }
    }
    lines
}

/// Formats `values` as the section of the workload `name`.
pub fn document(name: &Name, spec: &WorkloadSpec, values: &Map<String, Value>) -> String {
    let section = spec
        .database
        .as_ref()
        .map_or(spec.kind.as_str(), |_| "database");
    format!("[{section}.{name}]\n{}", lines(spec, values))
}

pub(super) fn lines(spec: &WorkloadSpec, values: &Map<String, Value>) -> String {
    let assignments = assignments(spec, values).into_iter();
    assignments
        .map(|(key, value)| key + " = " + &value + "\n")
        .collect()
}
