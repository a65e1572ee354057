//! Converts `secrets` and `configs`.

use serde_json::json;

use super::paths;
use super::project::{Project, Service, flag};
use super::volumes::add_mount;
use crate::model::{add_file, escape_template};
use crate::source::Node;

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) -> Result<(), String> {
    for (section, directory) in [("secrets", "/run/secrets"), ("configs", "/")] {
        for item in service.node.get(section).items() {
            let Some(source) = item.get("source").text() else {
                continue;
            };
            let target = paths::join(
                directory,
                &item.get("target").text().unwrap_or_else(|| source.clone()),
            );
            let definition = project.root.get(section).get(&source);
            definition.get("name").mark_used(); // It names the object in the engine.
            if section == "secrets" || !add_config(project, service, &definition, &target) {
                add_secret(project, service, &definition, &target)?;
            }
        }
    }
    Ok(())
}

/// Adds a config from inline content or a file of the project. Returns false for any other config.
fn add_config(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    definition: &Node<'_>,
    target: &str,
) -> bool {
    if let Some(content) = definition.get("content").text() {
        let text = project.render(&content, escape_template);
        add_file(
            &mut service.fields,
            definition.key(),
            json!({ "text": text, "at": target }),
        );
        service.config_texts.push(content);
        return true;
    }
    let Some(path) = definition
        .get("file")
        .text()
        .filter(|path| paths::is_inside(path))
    else {
        return false;
    };
    if !project.dir.exists(&path) {
        project.warn(
            definition,
            format!("{path} was not found; create it before you deploy"),
        );
    }
    service.config_texts.extend(project.dir.read_text(&path));
    add_mount(service, &path, target, true);
    true
}

/// Mounts a secret, whose value comes from a file or a variable, or must be set by the user.
fn add_secret(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    definition: &Node<'_>,
    target: &str,
) -> Result<(), String> {
    flag(&definition.get("external"));
    let mut name = definition.key().to_uppercase();
    let (value, origin) = if let Some(path) = definition.get("file").text() {
        let bytes = project
            .dir
            .exists(&path)
            .then(|| project.dir.read(&path))
            .transpose()?;
        (
            bytes.and_then(|bytes| String::from_utf8(bytes).ok()),
            paths::display(&path).to_owned(),
        )
    } else if let Some(variable) = definition.get("environment").text() {
        name = variable;
        let found = service.scope.get(&name);
        let value = found.map(|found| project.interpolator.secrets.reveal(&found.value));
        (
            value,
            found.map_or_else(|| format!("${name}"), |found| found.origin.clone()),
        )
    } else {
        (None, definition.path().join("."))
    };
    let name = project
        .interpolator
        .secrets
        .add(&name, value.as_deref(), &origin);
    project.use_secret(&name);
    add_file(
        &mut service.fields,
        definition.key(),
        json!({ "secret": name, "at": target }),
    );
    Ok(())
}
