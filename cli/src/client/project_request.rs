//! Turns a project file into a deploy request.

use std::path::Path;

use optimus_api_types::v1::DeployRequest;
use optimus_common::spec::ParsedProject;

use super::upload::SourceDirs;
use super::{Session, existing_stack, first_deploy, imported_secrets, needs, process_names};
use crate::flags::ScopeArgs;
use crate::project::ProjectFile;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

/// Reads and validates a project file, and returns the deploy request with the locations of its sources. The cluster is
/// queried only for its capabilities and service names, and only if that affects the result.
pub async fn build_request(
    path: &Path,
    scope: &ScopeArgs,
    cluster: Option<&Session>,
    terminal: &Terminal,
) -> Result<(DeployRequest, SourceDirs), Failure> {
    build_request_from_source(&ProjectFile::read(path)?, scope, cluster, terminal, |_| {}).await
}

pub async fn build_request_from_source(
    source: &ProjectFile,
    scope: &ScopeArgs,
    cluster: Option<&Session>,
    terminal: &Terminal,
    change: impl FnOnce(&mut ParsedProject),
) -> Result<(DeployRequest, SourceDirs), Failure> {
    let read =
        |source: &ProjectFile| source.parse(scope.environment.as_ref(), scope.project.as_ref());
    let completed = match cluster.filter(|_| source.volume_sources().is_some()) {
        Some(session) => {
            let spec = read(source)?.spec;
            let secrets = match source.has_unset_passwords() {
                true => imported_secrets::stored_names(session, &spec).await?,
                false => Default::default(),
            };
            let stack = existing_stack::read(session, &spec).await?;
            let storage = stack.map(|stack| stack.storage()).unwrap_or_default();
            Some(source.for_environment(secrets, storage)?)
        }
        None => None,
    };
    let source = completed.as_ref().unwrap_or(source);
    let parsed = read(source)?;
    let fallback = match cluster {
        Some(session)
            if source.uses_detected_dockerfile(&parsed) && !session.runs_containers().await? =>
        {
            source.without_containers()
        }
        _ => None,
    };
    // If the project cannot be built without containers, keep the image and let the cluster report what it lacks.
    let reparsed = fallback
        .as_ref()
        .and_then(|fallback| Some((fallback, read(fallback).ok()?)));
    let (source, mut parsed) = reparsed.unwrap_or((source, parsed));
    let is_adapted = source.detected.is_some() || optimus_detect::depends_on_deployed(&parsed);
    let renamed = match cluster.filter(|_| is_adapted) {
        Some(session) => {
            let deployed = Box::pin(process_names::deployed(session, &parsed.spec.project)).await?;
            let mut file = source.clone();
            let mut set = Default::default();
            if let Some(found) = &mut file.detected {
                set = Box::pin(first_deploy::set_variables(session, &parsed.spec, found)).await?;
                // The deploy's own check reports a database that cannot run.
                Box::pin(needs::fit_proposals(session, found)).await;
            }
            let file = file.for_deployed(&parsed.spec.environment, &deployed, &set)?;
            parsed = read(&file)?;
            Some(file)
        }
        None => None,
    };
    let source = renamed.as_ref().unwrap_or(source);
    change(&mut parsed);
    let scope = format!("{}/{}", parsed.spec.project, parsed.spec.environment);
    let is_new = |text: &str| cluster.is_none_or(|session| session.is_new_warning(&scope, text));
    if let Some(found) = &source.detected {
        let evidence = found
            .decisions
            .first()
            .filter(|decision| !found.title.ends_with(decision.because.as_str()))
            .map(|decision| format!(" from {}", decision.because))
            .unwrap_or_default();
        let title = &found.title;
        terminal.note(&format!(
            "no optimus.toml: detected {title}{evidence}; run `optimus init` to save these settings (add --explain for details)"
        ));
        for note in (found.notes.iter())
            .chain(&found.volume_notes())
            .chain(&found.app.warnings())
            .chain(&found.first_deploy.notes)
            .chain(&found.first_deploy.missing_note())
        {
            let note = format!("note: {note}");
            if is_new(&note) {
                terminal.note(&note);
            }
        }
    }
    for warning in (parsed.warnings.iter()).filter(|warning| is_new(&warning.to_string())) {
        terminal.note(&format!(
            "{} {warning}",
            terminal.stderr_paint().busy("warning:")
        ));
    }
    let first = (source.detected.as_ref()).map_or_default(|found| found.first_deploy.clone());
    first_deploy::print_plan(terminal, &scope, &first);
    Ok((
        DeployRequest {
            source: Some(source.text.clone()),
            unsaid: parsed.inherited,
            file: Some(source.identity()),
            volume_sources: source.volume_sources(),
            compose: source.compose_source(),
            ..DeployRequest::new(parsed.spec)
        },
        SourceDirs {
            base: source.base_dir.clone(),
            built: parsed.sources,
            secrets: source.secrets.clone(),
            first_deploy: first,
        },
    ))
}
