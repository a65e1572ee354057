//! Applies `x-optimus`, a table of project file keys. At the top level it applies to every service.

use optimus_detect::yaml;
use serde_json::{Value, json};

use super::paths;
use super::project::{Project, Service};
use crate::source::Node;

pub(super) const KEY: &str = "x-optimus";
const SCHEDULES: [(&str, &str); 3] = [
    ("hourly", "0 * * * *"),
    ("daily", "0 3 * * *"),
    ("weekly", "0 3 * * 0"),
];
/// The keys under which every value is text.
const TEXT_KEYS: [&str; 9] = [
    "env",
    "labels",
    "args",
    "sysctls",
    "run",
    "entrypoint",
    "command",
    "user",
    "groups",
];

/// Adds the service's `domain` to its routes, so that it leads to the right port.
pub(super) fn read_domains(service: &mut Service<'_>) {
    let domains = service.node.get(KEY).get("domain");
    if domains.exists() {
        service.routing.domains = domains.items().iter().filter_map(Node::text).collect();
    }
}

pub(super) fn apply(project: &mut Project<'_>, service: &mut Service<'_>) {
    let shared = project.root.get(KEY);
    for table in [shared.clone(), service.node.get(KEY)] {
        let is_shared = table.path() == shared.path();
        if table.exists() && !table.peek().is_object() {
            project.refuse(&table, "it must be a mapping of project file keys");
        }
        for entry in table.entries().into_iter().filter(Node::exists) {
            entry.mark_used();
            let field = (service.name.clone(), entry.key().to_owned());
            project
                .imported
                .origins
                .settings
                .insert(field, entry.path().to_vec());
            let mut value = typed(entry.peek(), entry.key());
            match entry.key() {
                "format" if is_shared => continue,
                "domain" if is_shared => project.refuse(
                    &entry,
                    "a domain belongs to one service; move it to that service's `x-optimus`",
                ),
                "backup" if is_shared && service.kind != "service" => continue,
                "backup" => {
                    let named = SCHEDULES.iter().find(|(name, _)| value == *name);
                    value = named.map_or(value, |(_, schedule)| json!(schedule));
                }
                _ => {}
            }
            overlay(
                service.fields.entry(entry.key()).or_insert(Value::Null),
                value,
            );
        }
    }
}

/// Records the line of each key under `x-optimus`. A later file overrides an earlier one.
pub(super) fn locate(project: &mut Project<'_>, files: &[String]) {
    if project.imported.origins.settings.is_empty() {
        return;
    }
    for file in files {
        let text = project.dir.read_text(file).unwrap_or_default();
        for (keys, line) in yaml::key_lines(&text, KEY) {
            let place = format!("{}:{line}", paths::display(file));
            project.imported.origins.lines.insert(keys, place);
        }
    }
}

fn overlay(base: &mut Value, value: Value) {
    match (base, value) {
        (Value::Object(base), Value::Object(table)) => {
            for (key, value) in table {
                overlay(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (base, value) => *base = value,
    }
}

/// Restores the numbers and booleans that the YAML reader keeps as text.
fn typed(value: &Value, key: &str) -> Value {
    match value {
        _ if TEXT_KEYS.contains(&key) => value.clone(),
        Value::Object(table) => table
            .iter()
            .map(|(key, value)| (key.clone(), typed(value, key)))
            .collect(),
        Value::Array(items) => items.iter().map(|item| typed(item, key)).collect(),
        Value::String(text) => {
            let is_scalar =
                |parsed: &Value| parsed.is_boolean() || parsed.is_i64() || parsed.is_f64();
            text.parse()
                .ok()
                .filter(is_scalar)
                .unwrap_or_else(|| value.clone())
        }
        _ => value.clone(),
    }
}
