//! Expands short syntax to long syntax, and merges documents by the rules of the Compose specification.

use optimus_detect::yaml::REPLACED_KEYS;
use serde_json::{Map, Value, json};

use super::paths;

/// Lists that a later file replaces instead of extending.
const REPLACED_LISTS: [&str; 3] = ["command", "entrypoint", "test"];

/// Converts a document to long syntax, and resolves its relative paths against `base`.
pub(super) fn normalize(document: &mut Value, base: &str) {
    for section in ["secrets", "configs"] {
        definitions(document, section)
            .for_each(|definition| resolve(definition.get_mut("file"), base));
    }
    definitions(document, "services").for_each(|service| normalize_service(service, base));
}

fn definitions<'v>(
    document: &'v mut Value,
    section: &str,
) -> impl Iterator<Item = &'v mut Value> + use<'v> {
    document
        .get_mut(section)
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(Map::values_mut)
}

fn resolve(path: Option<&mut Value>, base: &str) {
    if let Some(Value::String(path)) =
        path.filter(|path| path.as_str().is_some_and(|path| !is_remote(path)))
    {
        *path = paths::join(base, path);
    }
}

pub(super) fn is_remote(path: &str) -> bool {
    path.contains("://") || path.starts_with("git@")
}

fn normalize_service(service: &mut Value, base: &str) {
    if let Some(build) = service.get_mut("build") {
        if build.is_string() {
            *build = json!({ "context": build.take() });
        }
        // In the project directory, a missing context must not override that of an earlier file.
        if let Some(build) = build.as_object_mut().filter(|_| base != ".") {
            build.entry("context").or_insert(json!("."));
        }
        resolve(build.get_mut("context"), base);
    }
    for pointer in [
        "/environment",
        "/labels",
        "/build/args",
        "/deploy/labels",
        "/sysctls",
        "/networks",
        "/depends_on",
    ] {
        let Some(value) = service.pointer_mut(pointer) else {
            continue;
        };
        let Some(items) = value
            .as_array()
            .and_then(|items| items.iter().map(Value::as_str).collect::<Option<Vec<_>>>())
        else {
            continue;
        };
        let entry = |item: &str| match item.split_once('=') {
            Some((key, value)) => (key.to_owned(), json!(value)),
            None => (item.to_owned(), Value::Null),
        };
        *value = Value::Object(items.into_iter().map(entry).collect());
    }
    for (key, field) in [
        ("env_file", "path"),
        ("label_file", "path"),
        ("secrets", "source"),
        ("configs", "source"),
        ("volumes", "source"),
    ] {
        let Some(list) = service.get_mut(key) else {
            continue;
        };
        if list.is_string() {
            *list = json!([list.take()]);
        }
        for item in list.as_array_mut().into_iter().flatten() {
            if let Some(text) = item.as_str() {
                *item = if key == "volumes" {
                    long_volume(text)
                } else {
                    json!({ field: text })
                };
            }
            if field == "path" || item["type"] == "bind" {
                resolve(item.get_mut(field).filter(|path| **path != ""), base);
            }
        }
    }
}

/// Expands `[SOURCE:]TARGET[:OPTIONS]`.
fn long_volume(text: &str) -> Value {
    let mut parts = text.splitn(3, ':');
    let (source, target) = match (parts.next().unwrap_or(""), parts.next()) {
        (target, None | Some("ro" | "rw")) => return json!({ "type": "volume", "target": target }),
        (source, Some(target)) => (source, target),
    };
    let kind = if source.starts_with(['.', '/', '~']) {
        "bind"
    } else {
        "volume"
    };
    let mut volume = json!({ "type": kind, "source": source, "target": target });
    for option in parts
        .next()
        .into_iter()
        .flat_map(|options| options.split(','))
    {
        match option {
            "ro" => volume["read_only"] = json!("true"),
            "" | "rw" | "cached" | "delegated" | "consistent" | "private" | "rprivate" => {}
            "z" | "Z" => volume["selinux"] = json!(option),
            option => volume[option] = json!("true"),
        }
    }
    volume
}

/// Merges `overlay` into `base`. `key` is the key of both in their parents.
pub(super) fn merge(base: &mut Value, overlay: Value, key: &str) {
    match (base, overlay) {
        (Value::Object(base), Value::Object(overlay)) => {
            for replaced in overlay
                .get(REPLACED_KEYS)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
            {
                base.remove(replaced);
            }
            for (name, value) in overlay {
                match base.get_mut(&name) {
                    Some(existing) if key != "environment" => merge(existing, value, &name),
                    _ => _ = base.insert(name, value),
                }
            }
        }
        (Value::Array(base), Value::Array(overlay)) if !REPLACED_LISTS.contains(&key) => {
            let identity = |item: &Value| match key {
                "volumes" | "secrets" | "configs" => item
                    .get("target")
                    .or_else(|| item.get("source"))
                    .unwrap_or(item)
                    .clone(),
                _ => item.clone(),
            };
            for item in overlay {
                match base
                    .iter_mut()
                    .find(|existing| identity(existing) == identity(&item))
                {
                    Some(existing) => *existing = item,
                    None => base.push(item),
                }
            }
        }
        (_, Value::Null) if !REPLACED_LISTS.contains(&key) => {}
        (base, overlay) => *base = overlay,
    }
}

/// Removes the bookkeeping of `!reset` and `!override` once all files are merged.
pub(super) fn remove_tags(value: &mut Value) {
    match value {
        Value::Object(table) => {
            table.remove(REPLACED_KEYS);
            table.values_mut().for_each(remove_tags);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_tags),
        _ => {}
    }
}
