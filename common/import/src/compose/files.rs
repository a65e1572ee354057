//! Converts `secrets` and `configs`.

use serde_json::json;

use super::paths;
use super::project::{Project, Service, flag};
use super::volumes::add_mount;
use crate::model::add_file;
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

/// Mounts a file whose text is in the Compose file or its template.
pub(super) fn add_inline(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    name: &str,
    content: &str,
    target: &str,
) {
    let text = project.render_file(service, content);
    add_file(
        &mut service.fields,
        name,
        json!({ "text": text, "at": target }),
    );
}

/// Adds a config from inline content or a file of the project. Returns false for any other config.
fn add_config(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    definition: &Node<'_>,
    target: &str,
) -> bool {
    if let Some(content) = definition.get("content").text() {
        add_inline(project, service, definition.key(), &content, target);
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
        project.missing_file(definition, &path);
    }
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
        if let Some(generated) =
            found.filter(|found| !project.interpolator.secrets.is_known(&found.value))
        {
            add_inline(project, service, definition.key(), &generated.value, target);
            return Ok(());
        }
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
