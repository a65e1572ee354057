//! Converts `image`, `build`, `pull_policy` and `platform`.

use serde_json::json;

use super::merge::is_remote;
use super::paths;
use super::project::{Project, Service};
use super::secrets::has_placeholder;
use crate::model::{Severity, field_mut};
use crate::source::Node;

pub(super) fn convert<'s>(
    project: &mut Project<'s>,
    service: &mut Service<'s>,
) -> Result<(), String> {
    let node = service.node.clone();
    let image = node.get("image").text();
    // A service can run the image that another service builds.
    let builds_image = |other: &Node<'_>| {
        image
            .as_ref()
            .is_some_and(|image| other.peek()["image"] == **image)
            && other.get("build").exists()
    };
    let builder = Some(node.clone()).filter(|node| node.get("build").exists());
    let build = builder
        .or_else(|| {
            project
                .root
                .get("services")
                .entries()
                .into_iter()
                .find(builds_image)
        })
        .map(|node| node.get("build"));
    let is_built = match (
        &build,
        build
            .as_ref()
            .map(|build| convert_build(project, service, build, image.is_some())),
    ) {
        (Some(build), Some(Err(cause))) if image.is_some() => {
            project.report(build, format!("{cause}; `image` is pulled instead"));
            false
        }
        (_, outcome) => outcome.transpose()?.is_some(),
    };
    if !is_built {
        let image = image.ok_or("it has neither `image` nor `build`")?;
        if image.is_empty()
            || image.ends_with([':', '/', '@'])
            || image.starts_with([':', '/'])
            || image.contains("/:")
        {
            return Err(format!(
                "`{image}` is not a valid image reference; set the variables that it uses in .env"
            ));
        }
        service.set("image", image);
    }
    let policy = node.get("pull_policy");
    if !policy.accept(&["missing", "if_not_present"]) && !is_built {
        // Compose pulls at `up`, but not when it restarts a container.
        service.set_some(
            "container.pull_on_deploy",
            policy.accept(&["always"]).then_some(true),
        );
        service.set_some(
            "container.pull",
            policy.accept(&["never"]).then_some("never"),
        );
    }
    if is_built {
        policy.accept(&["build", "never"]);
    }
    node.get("platform").accept(&[""]);
    let arch = node
        .get("platform")
        .read(|text| match text.trim_start_matches("linux/") {
            "amd64" | "x86_64" => Some("amd64"),
            "arm64" | "arm64/v8" | "aarch64" => Some("arm64"),
            _ => None,
        });
    service.set_some("arch", arch);
    Ok(())
}

/// Converts `build`, or returns why the image cannot be built.
fn convert_build(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    build: &Node<'_>,
    has_image: bool,
) -> Result<(), String> {
    let context = build.get("context").text().unwrap_or_else(|| ".".into());
    if is_remote(&context) {
        return Err("a remote build context is not supported".into());
    }
    let text = convert_dockerfile(project, service, build, &context, has_image)?;
    service.set_some("dir", (context != ".").then(|| paths::display(&context)));
    service.set_some(
        "build.target",
        build
            .get("target")
            .text()
            .filter(|target| !target.is_empty()),
    );
    service.set_some(
        "build.network",
        build.get("network").accept(&["none"]).then_some("none"),
    );
    for argument in build.get("args").entries() {
        let inherited = || {
            service
                .scope
                .contains_key(argument.key())
                .then(|| project.interpolator.inherit(argument.key(), service.scope))?
        };
        if let Some(value) = argument
            .text()
            .or_else(inherited)
            .and_then(|text| project.public_text(&argument, text))
        {
            field_mut(&mut service.fields, "build.args")[argument.key()] = json!(value);
        }
    }
    let exposed = text
        .iter()
        .flat_map(|text| text.lines())
        .filter_map(|line| line.trim().strip_prefix("EXPOSE "));
    service.image_ports = exposed
        .flat_map(str::split_whitespace)
        .filter_map(|port| port.trim_end_matches("/tcp").parse().ok())
        .collect();
    Ok(())
}

/// Sets the Dockerfile of a build. Returns its text, unless the file is missing.
fn convert_dockerfile(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    build: &Node<'_>,
    context: &str,
    has_image: bool,
) -> Result<Option<String>, String> {
    let file = build.get("dockerfile").text();
    if let Some(text) = build.get("dockerfile_inline").text() {
        if file.is_some() {
            return Err("a build has `dockerfile` or `dockerfile_inline`, not both".into());
        }
        if has_placeholder(&text) {
            return Err("`dockerfile_inline` contains a secret, which would be stored in the image; write `$$` to leave a variable to the build".into());
        }
        service.set("build.dockerfile_inline", text.as_str());
        return Ok(Some(text));
    }
    let path = paths::join(context, file.as_deref().unwrap_or("Dockerfile"));
    let text = project.dir.read_text(&path);
    let missing = format!("{} was not found", paths::display(&path));
    match (path.strip_prefix(&format!("{context}/")), &text) {
        (Some(_), None) if has_image => return Err(missing),
        (Some(inside), _) => service.set("build.dockerfile", inside),
        // Only the context is uploaded.
        (None, Some(text)) => service.set("build.dockerfile_inline", text.as_str()),
        (None, None) => return Err(missing),
    }
    if text.is_none() {
        project.note(Severity::Breaks, build, missing);
    }
    Ok(text)
}
