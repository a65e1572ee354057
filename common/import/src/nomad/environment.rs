//! Converts `env` and `meta`. A variable that differs between replicas is set by a template.

use std::collections::BTreeSet;

use serde_json::json;

use super::runtime::{as_template, as_text, is_nomad_variable, references};
use super::task::{Piece, Workload};
use crate::model::{add_file, field_mut};

pub(super) fn read(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    for entry in task
        .node
        .get("env")
        .items()
        .iter()
        .flat_map(|table| table.entries())
    {
        let Some(text) = entry.text() else { continue };
        // Nomad takes a process's other variables from the agent's environment.
        for name in references(&text)
            .filter_map(|(_, name)| name)
            .filter(|name| !is_nomad_variable(name))
        {
            workload.warn(&entry, format!("`${{{name}}}` is not expanded"));
        }
        let value = workload.interpolate(&entry, &text, Workload::resolve);
        workload.env.insert(entry.key().to_owned(), (entry, value));
    }
    for entry in task
        .scoped("meta")
        .iter()
        .rev()
        .flat_map(|meta| meta.entries())
    {
        if let Some(value) = workload.literal(&entry) {
            field_mut(&mut workload.fields, "labels")[entry.key()] = json!(value);
        }
    }
}

/// Returns whether the project file can set a variable.
pub(super) fn is_settable(name: &str) -> bool {
    let is_valid = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && name.starts_with(|c: char| !c.is_ascii_digit());
    is_valid && name != "PORT" && !name.starts_with("PORT_") && !name.starts_with("OPTIMUS_")
}

/// Sets the `NOMAD_*` variables that commands and scripts read when they run.
fn add_variables_of_scripts(workload: &mut Workload<'_, '_>) {
    let node = &workload.task.node;
    let text = json!(workload.fields).to_string();
    let words = text.split('$').skip(1).filter_map(|rest| {
        rest.trim_start_matches('{')
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .next()
    });
    for name in words
        .filter(|name| name.starts_with("NOMAD_"))
        .collect::<BTreeSet<_>>()
    {
        match workload.resolve(name) {
            _ if workload.env.contains_key(name) => {}
            Some(value) => _ = workload.env.insert(name.to_owned(), (node.clone(), value)),
            None => workload.warn(
                node,
                format!("a command or script reads ${name}, which is not set"),
            ),
        }
    }
}

/// Returns whether the value is what Optimus passes in PORT.
fn is_first_port(workload: &mut Workload<'_, '_>, value: &[Piece]) -> bool {
    let first = workload.task.ports.first();
    first
        .and_then(|port| workload.resolve(&format!("NOMAD_PORT_{}", port.label)))
        .is_some_and(|port| port == value)
}

pub(super) fn write(workload: &mut Workload<'_, '_>) {
    add_variables_of_scripts(workload);
    let mut lines = String::new();
    for (name, (node, value)) in std::mem::take(&mut workload.env) {
        let inline = |piece: &Piece| match piece {
            Piece::Secret(name) => Some(format!("{{{{ secret.{name} }}}}")),
            other => as_text(std::slice::from_ref(other)),
        };
        let text = value.iter().map(inline).collect::<Option<String>>();
        // The final validation decides about names such as `discovery.type` in `env`.
        if !is_settable(&if text.is_some() {
            name.replace(['.', '-'], "_")
        } else {
            name.clone()
        }) {
            if name != "PORT" || !is_first_port(workload, &value) {
                workload.warn(
                    &node,
                    "skipped, because a name can have only letters, digits and _, and Optimus sets PORT, PORT_* and OPTIMUS_*",
                );
            }
        } else if let Some(text) = text {
            field_mut(&mut workload.fields, "env")[name] = json!(text);
        } else if let Some(template) =
            as_template(&value).filter(|template| !template.contains('\n'))
        {
            lines.push_str(&format!("{name}=\"{template}\"\n"));
        } else {
            workload.warn(&node, format!("{name} is not set, because it has several lines or a job parameter; set it in the command"));
        }
    }
    if !lines.is_empty() {
        add_file(
            &mut workload.fields,
            "runtime.env",
            json!({ "text": lines, "variables": true }),
        );
    }
}
