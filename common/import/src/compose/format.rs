//! Decides whether a project is plain Compose or a template.

use std::path::Path;

use optimus_detect::yaml;
use serde_json::Value;

use super::dokploy::{self, FILE};
use super::load::Loader;
use super::template::Template;
use super::variables::Scope;
use super::{FILE_NAMES, coolify, extension, merge, paths};
use crate::model::Imported;

/// Detects a template from the first file or a `template.toml`, and adds its variables to `scope`. Also returns the
/// project name of a template that is one of many files in its directory.
pub(super) fn detect(
    loader: &mut Loader<'_>,
    files: &[String],
    scope: &mut Scope,
    imported: &mut Imported,
) -> Result<(Template, Option<String>), String> {
    let first = files.first().map_or("", String::as_str);
    // Loading reports the errors of the file.
    let text = loader
        .dir
        .read(first)
        .and_then(|bytes| crate::text::decode(&bytes))
        .unwrap_or_default();
    let mut document = yaml::parse(&text)
        .unwrap_or_default()
        .into_iter()
        .find(Value::is_object)
        .unwrap_or_default();
    merge::normalize(&mut document, ".");
    let stated = document[extension::KEY]["format"].as_str();
    if stated.is_some_and(|format| !["compose", "coolify", "dokploy"].contains(&format)) {
        return Err("x-optimus.format must be compose, coolify or dokploy".into());
    }
    if matches!(stated, None | Some("dokploy")) {
        if let Some(config) = dokploy::load(loader.dir)? {
            let template = dokploy::prepare(config, scope, &mut loader.interpolator, imported);
            return Ok((template.map_err(|cause| format!("{FILE}: {cause}"))?, None));
        } else if stated.is_some() {
            return Err(format!(
                "x-optimus.format is dokploy, but there is no {FILE} with a [config] table"
            ));
        }
    }
    if stated.map_or_else(
        || coolify::is_detected(&text, &document, scope),
        |format| format == "coolify",
    ) {
        let is_named = coolify::header_field(&text, "slogan").is_some()
            && !FILE_NAMES.contains(&paths::display(first));
        let name = Path::new(first)
            .file_stem()
            .filter(|_| is_named)
            .map(|stem| stem.to_string_lossy().into_owned());
        return Ok((
            coolify::prepare(&text, &document, scope, &mut loader.interpolator, imported),
            name,
        ));
    }
    for name in coolify::unset_urls(&document, scope)
        .into_iter()
        .filter(|_| stated.is_none())
    {
        imported.warn(format!("${name}"), "if the file is written for Coolify, add `x-optimus: {format: coolify}` to get a public URL");
    }
    Ok((Template::default(), None))
}
