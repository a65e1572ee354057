//! Suggestions for unknown keys in a project file.

use super::error::nearest;
use super::fields;
use super::node::{Entry, Value};
use super::stored_names::STORED_NAMES;

/// Keys used by other tools, and their equivalents in a project file.
const FOREIGN_KEYS: &[(&str, &str)] = &[
    ("command", "run"),
    ("cmd", "run"),
    ("exec", "run"),
    ("entrypoint", "run"),
    ("start", "run"),
    ("script", "run"),
    ("instances", "replicas"),
    ("count", "replicas"),
    ("scale", "replicas"),
    ("numprocs", "replicas"),
    ("environment", "env"),
    ("variables", "env"),
    ("workdir", "dir"),
    ("working_dir", "dir"),
    ("directory", "dir"),
    ("cwd", "dir"),
    ("root", "dir"),
    ("mem", "memory"),
    ("mem_limit", "memory"),
    ("ram", "memory"),
    ("cpus", "cpu"),
    ("cores", "cpu"),
    ("healthcheck", "health"),
    ("readiness", "health"),
    ("readiness_probe", "health"),
    ("liveness_probe", "liveness"),
    ("deploy", "update"),
    ("strategy", "update"),
    ("cron", "schedule"),
    ("tags", "labels"),
    ("stop_grace_period", "stop"),
    ("stop_signal", "stop"),
    ("processes", "pids"),
    ("period", "interval"),
    ("retries", "unhealthy_after"),
    ("start_period", "grace"),
    ("path", "http"),
    ("worker", "service"),
    ("app", "service"),
    ("deployment", "service"),
    ("process", "service"),
    ("cronjob", "job"),
    ("task", "job"),
];

/// Returns the known key that an unknown key most likely means.
pub(super) fn suggest_key<'k>(entry: &Entry, known: &[&'k str]) -> Option<&'k str> {
    let key = entry.key.as_str();
    let if_known = |field: &str| known.iter().copied().find(|k| *k == field);
    let synonyms = || {
        STORED_NAMES
            .into_iter()
            .map(|(_, stored, name)| (stored, name))
            .chain(FOREIGN_KEYS.iter().copied())
    };
    let synonym_keys: Vec<&str> = synonyms().map(|(word, _)| word).collect();
    let alias = |key: &str| {
        synonyms()
            .find(|(word, _)| *word == key)
            .and_then(|(_, field)| if_known(field))
    };
    // `[cron.nightly]` is a section, `cron = "..."` a field.
    let section = || {
        let is_cron = matches!(entry.node.value, Value::Table(_)) && key == "cron";
        is_cron.then(|| if_known("job")).flatten()
    };
    let by_prefix = || {
        known.iter().copied().find(|k| {
            k.len() > 2
                && key
                    .strip_prefix(k)
                    .is_some_and(|rest| rest.starts_with(['_', '-']))
        })
    };
    section()
        .or_else(|| alias(key))
        .or_else(|| nearest(key, known))
        .or_else(|| alias(nearest(key, &synonym_keys)?))
        .or_else(by_prefix)
}

/// Returns a hint for a key that is valid in another part of the file.
pub(super) fn misplaced_key_hint(key: &str, table_path: &str) -> Option<String> {
    match key {
        "name" if table_path.is_empty() => {
            return Some(
                "the section header sets the name; `name` is only valid at the top of a flat file"
                    .into(),
            );
        }
        "project" | "pipeline" => return Some(format!("`{key}` belongs at the top of the file")),
        _ => {}
    }
    let plain = key.replace('-', "_");
    if !table_path.is_empty() || plain.is_empty() {
        return None;
    }
    let released = STORED_NAMES
        .into_iter()
        .map(|(table, released, _)| (table, released))
        .filter(|(table, _)| !table.is_empty());
    let owner = fields::FIELDS
        .iter()
        .filter_map(|f| f.name.split_once('.'))
        .chain(released)
        .find(|(_, last)| *last == plain)?;
    Some(format!("`{plain}` is a field of `{}`", owner.0))
}
