//! API compatibility test. Each guarantee to clients and each requirement on them is one line in
//! `docs/reference/promises-v*.txt`.
//!
//! Within an API version, no guarantee may be removed and no requirement may be added to an existing operation or
//! schema. A handler change that does either fails this test. `UPDATE_EXPECT=1` adds new lines but never removes one.

use std::collections::BTreeSet;

use serde_json::Value;

use super::document_json;
use crate::request::route::LATEST_VERSION;

/// Flattens an OpenAPI document into lines such as `GET /v1/workloads`, `GET /v1/workloads ?page_size`, `Workload.phase
/// WorkloadPhase` and `DeployRequest demands project`.
fn contract_lines(document: &Value) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut request_schemas = BTreeSet::new();
    let empty = serde_json::Map::new();
    for (path, item) in document["paths"].as_object().unwrap_or(&empty) {
        for (method, operation) in item.as_object().unwrap_or(&empty) {
            let name = format!("{} {path}", method.to_uppercase());
            lines.insert(name.clone());
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let parameter_name = parameter["name"].as_str().unwrap_or_default();
                match parameter["in"].as_str() {
                    Some("path") => continue,
                    Some("header") => lines.insert(format!("{name} header {parameter_name}")),
                    _ => lines.insert(format!("{name} ?{parameter_name}")),
                };
                if parameter["required"] == true {
                    lines.insert(format!("{name} demands {parameter_name}"));
                }
            }
            for (status, response) in operation["responses"].as_object().unwrap_or(&empty) {
                let shared = response["$ref"]
                    .as_str()
                    .and_then(|reference| document.pointer(reference.trim_start_matches('#')));
                for (kind, content) in shared.unwrap_or(response)["content"]
                    .as_object()
                    .unwrap_or(&empty)
                {
                    if status.starts_with('2') {
                        lines.insert(format!(
                            "{name} answers {status} {kind} {}",
                            type_name(&content["schema"])
                        ));
                    }
                }
            }
            for content in operation["requestBody"]["content"]
                .as_object()
                .unwrap_or(&empty)
                .values()
            {
                collect_refs(document, &content["schema"], &mut request_schemas);
            }
        }
    }
    for (name, schema) in document["components"]["schemas"]
        .as_object()
        .unwrap_or(&empty)
    {
        add_schema_lines(name, schema, request_schemas.contains(name), &mut lines);
    }
    lines
}

/// Adds lines for the fields of a schema, including those of its `allOf` parts.
fn add_schema_lines(name: &str, schema: &Value, is_request: bool, lines: &mut BTreeSet<String>) {
    for (field, inner) in schema["properties"].as_object().into_iter().flatten() {
        lines.insert(format!("{name}.{field} {}", type_name(inner)));
    }
    if is_request {
        lines.extend(
            schema["required"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|field| Some(format!("{name} demands {}", field.as_str()?))),
        );
        // Removing an accepted value or changing a default also breaks clients.
        lines.extend(
            schema["enum"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|value| format!("{name} takes {value}")),
        );
        let properties = schema["properties"].as_object().into_iter().flatten();
        lines.extend(properties.filter_map(|(field, inner)| {
            Some(format!(
                "{name}.{field} is {} unless given",
                inner.get("default")?
            ))
        }));
    }
    // Enums are open: clients ignore variants that they do not know.
    schema["allOf"]
        .as_array()
        .into_iter()
        .flatten()
        .for_each(|part| add_schema_lines(name, part, is_request, lines));
}

/// Returns a short name for a schema's type.
fn type_name(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        return reference.rsplit('/').next().unwrap_or_default().to_owned();
    }
    let non_null_type = |parts: &Value| {
        parts
            .as_array()
            .into_iter()
            .flatten()
            .find(|part| part["type"] != "null")
            .map(type_name)
    };
    let kind = match &schema["type"] {
        Value::String(kind) => kind.clone(),
        // Nullability is not part of the type.
        Value::Array(kinds) => kinds
            .iter()
            .filter_map(Value::as_str)
            .filter(|kind| *kind != "null")
            .collect(),
        _ => {
            return non_null_type(&schema["oneOf"])
                .or_else(|| non_null_type(&schema["allOf"]))
                .unwrap_or_else(|| "any".into());
        }
    };
    if kind == "array" {
        format!("[{}]", type_name(&schema["items"]))
    } else {
        kind
    }
}

/// Collects the names of all schemas that a request body refers to.
fn collect_refs(document: &Value, schema: &Value, found: &mut BTreeSet<String>) {
    match schema {
        Value::Object(map) => {
            if let Some(reference) = map.get("$ref").and_then(Value::as_str)
                && found.insert(reference.rsplit('/').next().unwrap_or_default().to_owned())
                && let Some(target) = document.pointer(reference.trim_start_matches('#'))
            {
                collect_refs(document, target, found);
            }
            map.values()
                .for_each(|inner| collect_refs(document, inner, found));
        }
        Value::Array(items) => items
            .iter()
            .for_each(|inner| collect_refs(document, inner, found)),
        _ => {}
    }
}

/// Returns the guarantees in `recorded` that `now` removes, and the requirements that it adds.
fn breaking_changes(recorded: &BTreeSet<String>, now: &BTreeSet<String>) -> Vec<String> {
    let (requirements, guarantees): (Vec<_>, Vec<_>) =
        recorded.iter().partition(|line| line.contains(" demands "));
    let removed = guarantees
        .into_iter()
        .filter(|line| !now.contains(*line))
        .map(|line| format!("- {line}"));
    let existed = |owner: &str| {
        recorded
            .iter()
            .any(|line| line == owner || line.starts_with(&format!("{owner}.")))
    };
    let added = now.iter().filter(|line| !requirements.contains(line));
    let added = added
        .filter(|line| {
            line.split_once(" demands ")
                .is_some_and(|(owner, _)| existed(owner))
        })
        .map(|line| format!("+ {line}"));
    removed.chain(added).collect()
}

#[test]
fn api_is_compatible_with_recorded_contract() {
    let path = format!(
        "{}/../../docs/reference/promises-v1.txt",
        env!("CARGO_MANIFEST_DIR")
    );
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let recorded: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    let now =
        contract_lines(&serde_json::from_slice::<Value>(&document_json(1)).unwrap_or_default());
    let broken = breaking_changes(&recorded, &now);
    assert!(
        broken.is_empty(),
        "clients of /v1 would break:\n{}\nmake the change additive, or name the removal in the changelog and delete its line from promises-v1.txt",
        broken.join("\n")
    );
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let text: String = now.iter().flat_map(|line| [line, "\n"]).collect();
        assert!(
            std::fs::write(&path, text).is_ok(),
            "failed to write {path}"
        );
    } else {
        assert!(
            recorded == now,
            "promises-v1.txt is out of date; regenerate it with UPDATE_EXPECT=1"
        );
    }
}

/// A variant name in the document means that utoipa missed a `rename` that serde applies.
#[test]
fn enum_values_are_not_rust_variant_names() {
    let document: Value =
        serde_json::from_slice(&document_json(LATEST_VERSION)).unwrap_or_default();
    let schemas = document["components"]["schemas"]
        .as_object()
        .into_iter()
        .flatten();
    let values: Vec<&str> = schemas
        .filter_map(|(_, schema)| schema["enum"].as_array())
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    assert!(values.contains(&"cpu_percent"));
    let is_camel_case =
        |value: &&str| value.starts_with(char::is_uppercase) && value.contains(char::is_lowercase);
    assert_eq!(values.into_iter().find(is_camel_case), None);
}

#[test]
fn breaking_changes_are_detected() {
    let set = |lines: &[&str]| {
        lines
            .iter()
            .map(|line| (*line).to_owned())
            .collect::<BTreeSet<_>>()
    };
    let recorded = set(&["GET /v1/a", "A.x string", "A demands x"]);
    assert!(
        breaking_changes(
            &recorded,
            &set(&[
                "GET /v1/a",
                "A.x string",
                "A.y string",
                "B.z string",
                "B demands z"
            ])
        )
        .is_empty()
    );
    assert_eq!(
        breaking_changes(
            &recorded,
            &set(&["GET /v1/a", "A.x integer", "A demands x"])
        ),
        ["- A.x string"]
    );
    assert_eq!(
        breaking_changes(
            &recorded,
            &set(&["GET /v1/a", "A.x string", "A.y string", "A demands y"])
        ),
        ["+ A demands y"]
    );
    assert_eq!(
        breaking_changes(&recorded, &set(&["A.x string"])),
        ["- GET /v1/a"]
    );
    assert_eq!(
        breaking_changes(
            &set(&["A takes \"x\"", "A takes \"y\""]),
            &set(&["A takes \"y\"", "A takes \"z\""])
        ),
        ["- A takes \"x\""]
    );
}
