//! Converts `labels`: those of reverse proxies become routes, and the others stay labels.

use std::collections::BTreeMap;

use serde_json::json;

use super::environment::read_files;
use super::project::{Project, Service};
use crate::model::{Severity, field_mut};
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
        project
            .public_text(&table.get(&key), value)
            .map(|value| (key, value))
    };
    let labels: Vec<(String, String)> = labels.into_iter().filter_map(public).collect();
    service.routing = routing::convert(&labels);
    for (key, why) in &service.routing.lost {
        let severity = if why.contains("authentication") {
            Severity::Breaks
        } else {
            Severity::Differs
        };
        project.note(severity, &table.get(key), *why);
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
