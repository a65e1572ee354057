//! Converts `labels`: those of reverse proxies become routes, and the others stay labels.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::environment::read_files;
use super::project::{Project, Service};
use crate::model::{Severity, field_mut, scalar};
use crate::routing;

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) -> Result<(), String> {
    let table = service.node.get("labels");
    let from_files = read_files(project, &service.node.get("label_file"), service.scope)?;
    let mut labels: BTreeMap<String, String> = from_files
        .into_iter()
        .map(|(key, variable)| (key, variable.value))
        .collect();
    for label in table
        .entries()
        .into_iter()
        .chain(service.node.get("deploy").get("labels").entries())
    {
        labels.insert(label.key().to_owned(), label.text().unwrap_or_default());
    }
    let public = |(key, value): (String, String)| {
        // A label with a password must still close its route. No routing label is copied to the workload.
        if routing::is_routing_label(&key) {
            return Some((key, value));
        }

        project
            .public_text(&table.get(&key), value)
            .map(|value| (key, value))
    };
    let labels: Vec<(String, String)> = labels.into_iter().filter_map(public).collect();
    service.routing = routing::convert(&labels, &shared_labels(project));
    for (key, why) in &service.routing.lost {
        project.warn(&table.get(key), *why);
    }
    if service.routing.domains.is_empty()
        && !project.template.routes.contains_key(service.node.key())
        && labels
            .iter()
            .any(|(key, value)| key == "traefik.enable" && value == "true")
    {
        project.warn(
            &table,
            "no label gives a host name, so the service has no domain; set `domain` in `x-optimus`",
        );
    }
    for (key, value) in labels
        .into_iter()
        .filter(|(key, _)| !routing::is_routing_label(key))
    {
        let is_valid_key = (1..=63).contains(&key.len())
            && key
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_.-/".contains(c));
        if is_valid_key && value.len() <= 255 && !value.contains(char::is_control) {
            field_mut(&mut service.fields, "labels")[key] = json!(value);
        } else {
            project.note(
                Severity::Detail,
                &table.get(&key),
                "skipped, because the key or the value is too long or has unsupported characters",
            );
        }
    }
    Ok(())
}

/// Returns the routing labels of all services, and the flags with which one of them configures Traefik's entry points.
fn shared_labels(project: &Project<'_>) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let services = project.whole_file.peek()["services"].as_object();
    for service in services.into_iter().flat_map(|all| all.values()) {
        let entries = |table: &Value| -> Vec<(String, String)> {
            let pairs = table.as_object().into_iter().flatten();
            pairs
                .map(|(key, value)| (key.clone(), scalar(value).unwrap_or_default()))
                .collect()
        };
        let labels = entries(&service["labels"])
            .into_iter()
            .chain(entries(&service["deploy"]["labels"]));
        found.extend(labels.filter(|(key, _)| routing::is_routing_label(key)));
        for (name, value) in entries(&service["environment"]) {
            found.extend(
                name.strip_prefix("TRAEFIK_ENTRYPOINTS_")
                    .map(|rest| (format!("--entrypoints.{}", rest.replace('_', ".")), value)),
            );
        }
        let command = &service["command"];
        let arguments = command
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let words = command.as_str().into_iter().flat_map(str::split_whitespace);
        let flags = arguments
            .chain(words)
            .filter_map(|word| word.split_once('='));
        found.extend(
            flags
                .filter(|(flag, _)| flag.to_lowercase().starts_with("--entrypoints."))
                .map(|(flag, value)| (flag.to_owned(), value.to_owned())),
        );
    }
    found
}
