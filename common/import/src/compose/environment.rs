//! Converts `env_file` and `environment`.

use serde_json::json;

use super::project::{Project, Service, flag};
use super::secrets::is_secret_name;
use super::variables::{Scope, Variable};
use super::{Format, coolify, paths, shared_network};
use crate::model::{Severity, field_mut};
use crate::source::Node;
use crate::text::decode;

/// Collects the variables in `service.env`.
pub(super) fn read(project: &mut Project<'_>, service: &mut Service<'_>) -> Result<(), String> {
    let is_coolify = project.template.format == Format::Coolify;
    if is_coolify {
        // Coolify passes the variables of the stack to every service.
        let shared = project
            .template
            .dotenv
            .iter()
            .chain(project.interpolator.shared_defaults.keys());
        for name in shared
            .filter(|name| !is_reserved(name))
            .cloned()
            .collect::<Vec<_>>()
        {
            let value = project.interpolator.inherit(&name, service.scope);
            service.env.extend(value.map(|value| (name, value)));
        }
    }
    for (name, Variable { value, origin }) in
        read_files(project, &service.node.get("env_file"), service.scope)?
    {
        if value.is_empty() && is_secret_name(&name) {
            project.interpolator.empty.insert((name.clone(), None));
        }
        service.env.insert(
            name.clone(),
            project.interpolator.secrets.protect(&name, &value, &origin),
        );
    }
    for variable in service.node.get("environment").entries() {
        let name = variable.key();
        let is_path = is_coolify
            && variable
                .read(|value| coolify::is_path_of_url(name, value).then_some(()))
                .is_some();
        let is_inherited = (is_path || !variable.exists())
            && (service.scope.contains_key(name) || !service.env.contains_key(name));
        let value = if is_inherited {
            project.interpolator.inherit(name, service.scope)
        } else {
            variable.text()
        };
        match value {
            Some(value) => _ = service.env.insert(name.to_owned(), value),
            None if is_inherited => project.note(
                Severity::Detail,
                &variable,
                "omitted, because it is not set in the shell or in .env",
            ),
            None => {}
        }
    }
    Ok(())
}

/// Reads the files of `env_file` or `label_file`. Later files override earlier ones.
pub(super) fn read_files(
    project: &mut Project<'_>,
    list: &Node<'_>,
    scope: &Scope,
) -> Result<Scope, String> {
    let mut variables = Scope::new();
    for file in list.items() {
        let Some(path) = file.get("path").text() else {
            continue;
        };
        let is_required = flag(&file.get("required")).unwrap_or(true);
        let is_raw = file.get("format").accept(&["raw"]);
        let origin = paths::display(&path);
        if path == "./.env" && project.template.format != Format::Compose {
            variables.extend(project.template.dotenv(scope));
            if !project.dir.exists(&path) {
                continue;
            }
        }
        if !project.dir.exists(&path) && (!is_required || project.allow_missing_files) {
            project.note(
                if is_required {
                    Severity::Breaks
                } else {
                    Severity::Detail
                },
                list,
                format!("{origin} was not found, so its variables are missing"),
            );
            continue;
        }
        let bytes = project.dir.read(&path)?;
        if is_raw {
            let text = decode(&bytes).map_err(|cause| format!("{origin}: {cause}"))?;
            let pairs = text
                .lines()
                .map(str::trim_start)
                .filter(|line| !line.starts_with('#'))
                .filter_map(|line| line.split_once('='));
            variables.extend(pairs.map(|(name, value)| {
                (
                    name.to_owned(),
                    Variable {
                        value: value.into(),
                        origin: origin.into(),
                    },
                )
            }));
        } else {
            let visible = variables.clone().into_iter().chain(scope.clone()).collect();
            variables.extend(project.interpolator.env_file(&bytes, origin, &visible)?);
        }
    }
    Ok(variables)
}

fn is_reserved(name: &str) -> bool {
    name == "PORT" || name.starts_with("PORT_") || name.starts_with("OPTIMUS_")
}

/// Returns the service that a `udp://` URL in a variable's value leads to.
fn udp_target<'s>(project: &Project<'s>, value: &str) -> Option<&'s str> {
    let services = project.root.peek()["services"].as_object()?;
    value.split("udp://").skip(1).find_map(|rest| {
        let host = rest
            .split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c))
            .next()?;
        let found = services.iter().find(|(key, service)| {
            *key == host || service["container_name"] == host || service["hostname"] == host
        });
        found.map(|(key, _)| key.as_str())
    })
}

/// Writes `service.env` to the workload.
pub(super) fn write(project: &mut Project<'_>, service: &mut Service<'_>) {
    for (name, value) in std::mem::take(&mut service.env) {
        let is_valid = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
            && name.starts_with(|c: char| !c.is_ascii_digit());
        let node = service.node.get("environment").get(&name);
        if let Some(target) =
            udp_target(project, &value).filter(|target| *target != service.node.key())
        {
            let why = format!(
                "services cannot reach each other over UDP; use TCP, or publish the port of {target} and use the node's address"
            );
            project.note(Severity::Breaks, &node, why);
        }
        if !is_valid {
            project.report(
                &node,
                "skipped, because variable names can contain only letters, digits and _ . -",
            );
        } else if name.starts_with("OPTIMUS_") {
            project.report(&node, "skipped, because Optimus sets OPTIMUS_*");
        } else if is_reserved(&name) && !service.has_name() && !shared_network::is_member(service) {
            project.report(&node, "skipped, because a job or a container without its own network cannot set PORT and PORT_*");
        } else {
            field_mut(&mut service.fields, "env")[name] = json!(project.render(&value));
        }
    }
}
