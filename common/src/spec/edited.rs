//! Parses a project file that was edited without its directory, for example in a browser.
//!
//! Only the text is available. An existing workload keeps the files and build output that it was deployed with. A new
//! workload has no files, which produces a warning.

use super::promote::{PLACEHOLDER_BASE_DIR, merge_directory};
use super::{ParseContext, ParsedProject, SpecErrors, WorkloadSpec, parse_stored_toml, parse_toml};
use crate::ids::{Name, WorkloadKey};

/// A workload's current spec, and the text of the project file that it came from.
pub type CurrentRelease<'r> = (&'r WorkloadSpec, Option<&'r str>);

/// Parses `text` for an environment. `project` is used if the file does not name one.
///
/// # Errors
/// Returns all errors in the text.
pub fn parse_edited<'r>(
    text: &str,
    project: &Name,
    environment: &Name,
    current_release: impl Fn(&WorkloadKey) -> Option<CurrentRelease<'r>>,
) -> Result<ParsedProject, SpecErrors> {
    let context = ParseContext {
        default_project: Some(project.clone()),
        base_dir: PLACEHOLDER_BASE_DIR.into(),
        environment: Some(environment.clone()),
    };
    let mut parsed = parse_toml("optimus.toml", text, &context)?;
    let project = &parsed.spec.project;
    let environment = &parsed.spec.environment;
    for (workload, spec) in &mut parsed.spec.workloads {
        let key = WorkloadKey {
            project: project.clone(),
            environment: environment.clone(),
            workload: workload.clone(),
        };
        if let Some((release, source)) = current_release(&key) {
            // The `dir` from the project file that the release was deployed from.
            let old = source.and_then(|source| {
                parse_stored_toml(source, &context)
                    .ok()?
                    .spec
                    .workloads
                    .remove(workload)?
                    .dir
            });
            (spec.dir, spec.artifact) = merge_directory(release, old.as_deref(), spec.dir.take());
            spec.build = release.build.clone();
            spec.keep_uploads_of(release);
        } else if spec
            .dir
            .as_deref()
            .is_some_and(|dir| dir.starts_with(PLACEHOLDER_BASE_DIR))
        {
            spec.dir = None;
            parsed.warnings.push(format!(
                "{workload} is new and has no source files, so its program must already be on the nodes; to upload the files, run \
                 `optimus deploy` in its directory"
            ));
        }
    }
    Ok(parsed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::artifact::Digest;

    const SOURCE: &str = "name = \"web\"\nrun = \"./app\"\ndir = \"api\"\n";

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn read(text: &str, running: Option<CurrentRelease<'_>>) -> ParsedProject {
        let lookup = |key: &WorkloadKey| running.filter(|_| key.to_string() == "shop/dev/web");
        parse_edited(text, &name("shop"), &name("dev"), lookup).unwrap()
    }

    #[test]
    fn existing_workload_keeps_its_deployed_files() {
        let mut release = read(SOURCE, None)
            .spec
            .workloads
            .remove(&name("web"))
            .unwrap();
        release.artifact = Some(Digest([7; 32]));
        release.dir = Some("api".into());
        let parsed = read(
            &SOURCE.replace("./app", "./app --fast"),
            Some((&release, Some(SOURCE))),
        );
        let spec = &parsed.spec.workloads[&name("web")];
        assert_eq!(
            (spec.artifact, spec.dir.as_deref(), parsed.warnings.len()),
            (release.artifact, Some("api"), 0)
        );
        assert_ne!(spec.run, release.run);
        // A different directory in the same artifact.
        let moved = read(
            &SOURCE.replace("api", "web"),
            Some((&release, Some(SOURCE))),
        );
        assert_eq!(
            moved.spec.workloads[&name("web")].dir.as_deref(),
            Some("web")
        );
    }

    #[test]
    fn new_workload_has_no_files_and_warns() {
        let parsed = read(SOURCE, None);
        assert_eq!(parsed.spec.workloads[&name("web")].dir, None);
        assert!(
            parsed.warnings[0].starts_with("web is new"),
            "{:?}",
            parsed.warnings
        );
        // An absolute directory on the node is kept.
        let fixed = read(&SOURCE.replace("\"api\"", "\"/srv/app\""), None);
        assert_eq!(
            (
                fixed.spec.workloads[&name("web")].dir.as_deref(),
                fixed.warnings.len()
            ),
            (Some("/srv/app"), 0)
        );
    }
}
