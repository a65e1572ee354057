//! Converts `image`, `build`, `pull_policy` and `platform`.

use serde_json::json;

use super::merge::is_remote;
use super::paths;
use super::project::{Project, Service};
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
        service.set_some(
            "container.pull",
            policy.read(|text| matches!(text, "always" | "never").then(|| text.to_owned())),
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
    if build.get("dockerfile_inline").exists() {
        return Err("`dockerfile_inline` is not supported; move it to a Dockerfile".into());
    }
    let path = paths::join(
        &context,
        &build
            .get("dockerfile")
            .text()
            .unwrap_or_else(|| "Dockerfile".into()),
    );
    let dockerfile = path
        .strip_prefix(&format!("{context}/"))
        .ok_or("the Dockerfile is outside of the build context")?;
    let text = project.dir.read_text(&path);
    if text.is_none() {
        let cause = format!("{} was not found", paths::display(&path));
        if has_image {
            return Err(cause);
        }
        project.note(Severity::Breaks, build, cause);
    }
    service.set("build.dockerfile", dockerfile);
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
