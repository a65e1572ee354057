//! Converts the files of other tools to a project file, and reports what could not be converted and why.

mod compose;
mod hosts;
mod nomad;
mod procfile;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;
use std::path::Path;

use optimus_common::ids::NAME_MAX;
use optimus_common::spec::field_names;
use serde::Serialize;
use serde_json::{Map, Value, json};

/// The result of an import: the converted workloads and the warnings.
#[derive(Debug, Default, Serialize)]
pub struct Imported {
    pub workloads: Vec<ImportedWorkload>,
    /// Settings that were dropped or changed in the conversion.
    pub lost: Vec<ImportWarning>,
}

/// One workload section of the project file.
#[derive(Debug, Serialize)]
pub struct ImportedWorkload {
    /// `service`, `job` or `daemon`
    pub kind: &'static str,
    pub name: String,
    pub fields: Map<String, Value>,
}

/// A setting that was dropped or changed in the conversion.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ImportWarning {
    /// Location in the original file, such as `web.ports`.
    pub what: String,
    /// Explanation for the user.
    pub why: String,
}

/// Converts the text of a file, given the directory that contains it.
type Reader = fn(&str, &Path) -> Result<Imported, String>;
pub const COMPOSE_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
pub const PROCFILE: &str = "Procfile";

/// Selects the converter for a file by its name.
pub fn reader(path: &Path) -> Option<Reader> {
    let name = path.file_name()?.to_str()?;
    match name {
        PROCFILE => Some(procfile::read),
        name if name.ends_with(".yaml") || name.ends_with(".yml") => Some(compose::read),
        name if name.ends_with(".nomad") || name.ends_with(".hcl") => Some(nomad::read),
        _ => None,
    }
}

impl Imported {
    fn warn(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.lost.push(ImportWarning { what: what.into(), why: why.into() });
    }

    /// Renders the project file. `from` is the name of the original file.
    pub fn to_project_file(&self, from: &str) -> String {
        let mut text = format!("# Generated from {from} by `optimus import`.\n");
        let order = field_names();
        for ImportedWorkload { kind, name, fields } in &self.workloads {
            let _ = writeln!(text, "\n[{kind}.{name}]");
            // Use the documented field order, as a hand-written file would.
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(key, _)| order.iter().position(|known| known == key));
            for (key, value) in fields {
                let _ = writeln!(text, "{key} = {}", inline_toml(value));
            }
        }
        text
    }
}

/// Formats a value as inline TOML.
fn inline_toml(value: &Value) -> String {
    match value {
        Value::Null => "\"\"".into(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(_) => value.to_string(), // JSON string escapes are valid in TOML
        Value::Array(items) => format!("[{}]", items.iter().map(inline_toml).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let is_bare_key = |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
            let key = |key: &str| if is_bare_key(key) { key.to_owned() } else { toml::Value::String(key.into()).to_string() };
            let all: Vec<String> = fields.iter().map(|(name, value)| format!("{} = {}", key(name), inline_toml(value))).collect();
            format!("{{ {} }}", all.join(", "))
        }
    }
}

/// Converts text to the closest valid Optimus name.
fn sanitize_name(text: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
    let text: String = text.to_lowercase().chars().map(sanitize).take(NAME_MAX).collect();
    let text = text.trim_start_matches(|c: char| !c.is_ascii_lowercase()).trim_end_matches('-');
    if text.is_empty() { "app".into() } else { text.to_owned() }
}

/// Returns the text of a string, number or boolean.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Sets `port` for a single port, or the `ports` table for several.
fn set_ports(fields: &mut Map<String, Value>, ports: Vec<(String, Value)>) {
    match ports.as_slice() {
        [] => {}
        [(_, one)] => {
            fields.insert("port".into(), one.clone());
        }
        _ => {
            fields.insert("ports".into(), Value::Object(ports.into_iter().collect()));
        }
    }
}

/// Converts a size such as `512m`, `1.5g`, `256MiB` or a byte count to project file syntax.
fn convert_size(text: &str) -> Option<Value> {
    let text = text.trim().to_lowercase();
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: f64 = number.parse().ok()?;
    let power = match unit.trim_end_matches("ib").trim_end_matches('b') {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return None,
    };
    let bytes = (number * 1024f64.powi(power)) as u64;
    let exact_unit =
        [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(shift, _)| bytes > 0 && bytes.is_multiple_of(1u64 << shift));
    Some(exact_unit.map_or(json!(bytes), |(shift, unit)| json!(format!("{}{unit}", bytes >> shift))))
}
