//! The result of an import, and helpers that all converters share.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use optimus_common::ids::NAME_MAX;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{SecretFormat, SecretGenerator, SpecErrors, VolumeSource, field_names};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// A table that is longer than this on one line is written as one dotted key per line.
const INLINE_TABLE_MAX: usize = 110;

/// The result of an import: the converted workloads and the warnings.
#[derive(Debug, Default)]
pub struct Imported {
    /// The project name, if the source states one.
    pub project: Option<String>,
    pub workloads: Vec<ImportedWorkload>,
    /// Settings that were dropped or changed in the conversion.
    pub lost: Vec<ImportWarning>,
    /// The notes in `lost` that do not apply on a node which allows the access.
    pub consent_notes: Vec<ImportWarning>,
    /// The secrets that the workloads refer to, by name. Their values are never part of the project file.
    pub secrets: BTreeMap<String, ImportedSecret>,
    /// The secrets that the cluster generates at the first deploy. They are not in `secrets`.
    pub generated: BTreeMap<String, SecretGenerator>,
    /// The variables without a value, sorted by name.
    pub variables: Vec<ImportedVariable>,
    /// The volume that each mount source of a Compose file gets, for the deploy to record.
    pub volume_sources: Vec<VolumeSource>,
    pub origins: Origins,
    /// The Compose files that were merged, relative to the project directory.
    pub files: Vec<String>,
    /// Evidence that a Compose file is meant for development, such as `web mounts its source code`.
    pub development_sign: Option<String>,
}

/// The places in a Compose file from which the generated project file came.
#[derive(Debug, Clone, Default)]
pub struct Origins {
    /// The keys that lead to each `x-optimus` setting, by workload and field.
    pub(crate) settings: BTreeMap<(String, String), Vec<String>>,
    /// The `FILE:LINE` of each key under an `x-optimus`.
    pub(crate) lines: BTreeMap<Vec<String>, String>,
}

impl Origins {
    /// Describes errors of the generated project file, whose lines the user has never seen, by their places in the
    /// Compose file.
    pub fn describe(&self, errors: &SpecErrors) -> Vec<String> {
        let mut lines = Vec::new();
        for error in &errors.errors {
            let place = self
                .place(&error.path)
                .map(|place| format!("{place}: "))
                .unwrap_or_default();
            let hint = error
                .hint
                .as_ref()
                .map(|hint| format!("; {hint}"))
                .unwrap_or_default();
            let line = format!("{place}{}{hint}", error.message);
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
        lines
    }

    /// `path` starts with the kind and the name of a workload.
    fn place(&self, path: &[String]) -> Option<String> {
        let workload = path.get(1)?;
        let setting = path
            .get(2)
            .and_then(|field| self.settings.get(&(workload.clone(), field.clone())));
        let Some(setting) = setting else {
            return Some(format!("service `{workload}`"));
        };
        let keys: Vec<String> = setting.iter().chain(&path[3..]).cloned().collect();
        let line = (1..=keys.len())
            .rev()
            .find_map(|length| self.lines.get(&keys[..length]));
        let keys = keys.join(".");
        Some(line.map_or_else(|| keys.clone(), |line| format!("{line}: {keys}")))
    }
}

/// A secret that the converted project needs.
#[derive(Debug, Clone)]
pub struct ImportedSecret {
    /// The value found next to the source. Without one, the user must set the secret.
    pub value: Option<SecretValue>,
    /// Where the value was found, or where it was expected, such as `.env`.
    pub origin: String,
}

/// One workload section of the project file.
#[derive(Debug)]
pub struct ImportedWorkload {
    /// `service`, `job`, `daemon` or `database`
    pub kind: &'static str,
    pub name: String,
    pub fields: Map<String, Value>,
}

/// How much a dropped or changed setting matters, most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The application is unlikely to work, or its data is at risk, until the user acts.
    Breaks,
    /// The application runs, but not as it does under the original tool.
    Differs,
    /// The application is unlikely to notice.
    Detail,
}

/// A setting that was dropped or changed in the conversion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ImportWarning {
    /// Location in the original file, such as `web.ports`.
    pub what: String,
    /// Explanation for the user.
    pub why: String,
    pub severity: Severity,
}

/// A variable that a Compose file uses and that has no value, for a form. Answers go into
/// [`Options::environment`](crate::compose::Options::environment).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ImportedVariable {
    pub name: String,
    /// Whether the file demands a value, as in `${NAME:?message}`.
    pub required: bool,
    /// Whether the value would be stored as a secret.
    pub secret: bool,
    /// The default as written in the file, which applies without an answer.
    pub default: Option<String>,
    /// The message of `${NAME:?message}`.
    pub message: Option<String>,
}

impl Imported {
    /// Renders the project file. `from` is the name of the original file.
    pub fn to_project_file(&self, from: &str) -> String {
        let mut text = format!("# Generated from {from} by `optimus import`.\n");
        if let Some(project) = &self.project {
            let _ = writeln!(text, "project = {}", json!(project));
        }
        for (name, SecretGenerator { length, format }) in &self.generated {
            let _ = writeln!(text, "\n[secret.{name}]\ngenerate = {length}");
            if *format != SecretFormat::default() {
                let _ = writeln!(text, "format = {}", json!(format));
            }
        }
        let order = field_names();
        for ImportedWorkload { kind, name, fields } in &self.workloads {
            let _ = writeln!(text, "\n[{kind}.{name}]");
            // Use the documented field order, as a hand-written file would.
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(key, _)| order.iter().position(|known| known == key));
            for (key, value) in fields {
                let key = toml_key(key);
                let inline = inline_toml(value);
                match value
                    .as_object()
                    .filter(|_| inline.len() > INLINE_TABLE_MAX)
                {
                    Some(table) => table.iter().for_each(|(name, value)| {
                        _ = writeln!(text, "{key}.{} = {}", toml_key(name), inline_toml(value))
                    }),
                    None => _ = writeln!(text, "{key} = {inline}"),
                }
            }
        }
        text
    }
}

fn toml_key(key: &str) -> String {
    let is_bare = !key.is_empty()
        && key
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if is_bare {
        key.to_owned()
    } else {
        inline_toml(&json!(key))
    }
}

/// Formats a value as inline TOML.
fn inline_toml(value: &Value) -> String {
    match value {
        Value::Null => "\"\"".into(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(_) => value.to_string().replace('\u{7f}', "\\u007F"), // JSON string escapes are valid in TOML
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(inline_toml).collect::<Vec<_>>().join(", ")
        ),
        Value::Object(fields) => {
            let all: Vec<String> = fields
                .iter()
                .map(|(name, value)| format!("{} = {}", toml_key(name), inline_toml(value)))
                .collect();
            format!("{{ {} }}", all.join(", "))
        }
    }
}

/// Converts text to the closest valid Optimus name.
pub fn sanitize_name(text: &str) -> String {
    let sanitize = |c: char| {
        if c.is_ascii_lowercase() || c.is_ascii_digit() {
            c
        } else {
            '-'
        }
    };
    let text: String = text
        .to_lowercase()
        .chars()
        .map(sanitize)
        .take(NAME_MAX)
        .collect();
    let text = text
        .trim_start_matches(|c: char| !c.is_ascii_lowercase())
        .trim_end_matches('-');
    if text.is_empty() {
        "app".into()
    } else {
        text.to_owned()
    }
}

/// Returns the text of a string, number or boolean.
pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Sets `port` for a single port, or the `ports` table for several.
pub(crate) fn set_ports(fields: &mut Map<String, Value>, ports: Vec<(String, Value)>) {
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

/// Parses a size such as `512m`, `1.5g`, `256MiB` or a byte count.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_lowercase();
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(text.len()),
    );
    let power = ["", "k", "m", "g", "t"]
        .iter()
        .position(|known| *known == unit.trim().trim_end_matches('b').trim_end_matches('i'))?;
    Some((number.parse::<f64>().ok()? * (1u64 << (10 * power)) as f64) as u64)
}

/// Formats a size in project file syntax, rounded up to whole kibibytes.
pub(crate) fn format_size(bytes: u64) -> String {
    let exact = [(40, 'T'), (30, 'G'), (20, 'M')]
        .into_iter()
        .find(|(shift, _)| bytes > 0 && bytes.is_multiple_of(1u64 << shift));
    exact.map_or_else(
        || format!("{}K", bytes.div_ceil(1024)),
        |(shift, unit)| format!("{}{unit}", bytes >> shift),
    )
}

/// Sets the field at a dotted path such as `container.ports`, and creates the tables that lead to it.
pub(crate) fn set_field(fields: &mut Map<String, Value>, path: &str, value: Value) {
    *field_mut(fields, path) = value;
}

/// Returns the field at a dotted path, which is null if it is new.
pub(crate) fn field_mut<'f>(fields: &'f mut Map<String, Value>, path: &str) -> &'f mut Value {
    let mut keys = path.split('.');
    let first = fields
        .entry(keys.next().unwrap_or(path))
        .or_insert(Value::Null);
    keys.fold(first, |table, key| &mut table[key])
}

/// Adds an entry to a workload's `files`, under an unused name that resembles the last part of `path`.
pub(crate) fn add_file(fields: &mut Map<String, Value>, path: &str, file: Value) {
    let sanitize = |c: char| {
        if c.is_ascii_alphanumeric() || "._-".contains(c) {
            c
        } else {
            '-'
        }
    };
    let base: String = path
        .rsplit('/')
        .next()
        .unwrap_or(path)
        .trim_start_matches('.')
        .chars()
        .map(sanitize)
        .take(100)
        .collect();
    let base = if base.is_empty() {
        "file".to_owned()
    } else {
        base
    };
    let files = field_mut(fields, "files");
    let name = unused_name(&base, |name| files.get(name).is_some());
    files[name] = file;
}

/// Returns `base`, or `base` with the lowest numeric suffix that is not taken.
pub(crate) fn unused_name(base: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut candidates =
        std::iter::once(base.to_owned()).chain((2..).map(|n| format!("{base}{n}")));
    candidates.find(|name| !is_taken(name)).unwrap_or_default()
}

/// Escapes text so that the template engine leaves it unchanged.
pub(crate) fn escape_template(text: &str) -> String {
    let mut escaped = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c == '{' && matches!(chars.peek(), Some('{' | '%' | '#')) {
            escaped.push_str("{{ '{' }}");
        } else {
            escaped.push(c);
        }
    }
    escaped
}
