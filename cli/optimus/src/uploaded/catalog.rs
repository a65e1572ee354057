//! Converts each template of a source once, to find those that will need a change.

use std::collections::BTreeMap;

use optimus_common::spec::{self, HostAccess, ParseContext};
use optimus_control_plane::artifacts::catalog::CatalogEntry;
use optimus_import::Severity;
use optimus_import::compose::{self, Options};
use optimus_import::templates::Template;

use super::compose::UploadCopy;

/// Maximum number of faults that are kept for one template, and their maximum length in characters.
const FAULTS_MAX: usize = 3;
const FAULT_LENGTH_MAX: usize = 300;
/// The answer to each required variable, which the installation asks for. It is valid as a port, a tag and a name.
const ANSWER: &str = "1";

pub(super) fn entry(template: Template) -> CatalogEntry {
    let (host_access, faults) =
        examine(&template.files).unwrap_or_else(|refusal| (vec![], vec![refusal]));
    let shorten = |fault: String| {
        fault
            .chars()
            .filter(|c| !c.is_control())
            .take(FAULT_LENGTH_MAX)
            .collect()
    };
    CatalogEntry {
        name: template.name,
        description: template.description,
        tags: template.tags,
        files: template.files,
        host_access,
        faults: faults.into_iter().take(FAULTS_MAX).map(shorten).collect(),
    }
}

/// Returns the host access that a template needs and its other faults, or why it is refused.
fn examine(files: &BTreeMap<String, String>) -> Result<(Vec<HostAccess>, Vec<String>), String> {
    let files = files
        .iter()
        .map(|(path, text)| (path.clone(), Some(text.clone().into_bytes())));
    let copy = UploadCopy::new("template", "", &files.collect())?;
    let without_root = |text: String| text.replace(&*copy.root.to_string_lossy(), ".");
    let mut options = Options {
        confine_to: Some(copy.root.clone()),
        ..Options::default()
    };
    let required = compose::variables(&copy.root, &options)
        .map_err(without_root)?
        .into_iter()
        .filter(|variable| variable.required);
    options.environment = required
        .map(|variable| (variable.name, ANSWER.to_owned()))
        .collect();
    let imported = compose::read(&copy.root, &options).map_err(without_root)?;
    let context = ParseContext {
        default_project: "template".parse().ok(),
        base_dir: super::BASE.into(),
        environment: None,
    };
    let parsed = spec::parse_toml(
        "optimus.toml",
        &imported.to_project_file("compose.yaml"),
        &context,
    )
    .map_err(|errors| without_root(imported.origins.describe(&errors).join("; ")))?;
    let mut host_access = Vec::new();
    for access in parsed
        .spec
        .workloads
        .values()
        .filter_map(|workload| workload.container())
        .flat_map(|found| found.host_access())
    {
        if !host_access.contains(&access) {
            host_access.push(access);
        }
    }
    let faults = (imported.lost.iter())
        .filter(|note| note.severity == Severity::Breaks && !imported.consent_notes.contains(note));
    Ok((
        host_access,
        faults
            .map(|note| without_root(format!("{}: {}", note.what, note.why)))
            .collect(),
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn host_access_is_kept_apart_from_faults() {
        let examined = |service: &str| {
            examine(
                &[(
                    "compose.yaml".to_owned(),
                    format!("services:\n  web: {{{service}}}\n"),
                )]
                .into(),
            )
        };
        assert_eq!(examined("image: 'app:${TAG:?}'").unwrap(), (vec![], vec![]));
        let socket = examined("image: app, volumes: ['/var/run/docker.sock:/var/run/docker.sock']");
        assert_eq!(socket.unwrap(), (vec![HostAccess::EngineSocket], vec![]));
        assert!(examined("image: app, expose: [53/udp]").unwrap().1[0].contains("UDP"));
        assert!(
            examined("build: 'https://git.example/app.git'")
                .unwrap_err()
                .contains("remote")
        );
    }
}
