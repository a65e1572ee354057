//! The `source` stage: fetches the commit, evaluates the triggers and stores the files for the later stages.

use std::io::Read as _;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use optimus_api_types::pipelines::{StageKind, StageSpec};
use optimus_api_types::v1::{
    FoundSecret, ReadFileRequest, ReadFileResponse, SecretRequest, UPLOAD_PART_MAX,
};
use optimus_common::Name;
use optimus_common::artifact::Digest;
use optimus_common::spec::pipeline::PipelineSpec;
use optimus_control_plane::artifacts::ObtainError;
use optimus_control_plane::git::{Git, GitError};
use optimus_core::pipelines::authority::needs_isolation;
use optimus_core::pipelines::plan_stages;
use optimus_core::state::{PipelineRun, SecretKey, SecretScope, StageRecord, StageStep};
use sha2::{Digest as _, Sha256};

use super::context::{Stage, StageError, StageResult, job_environment};
use super::select;
use crate::api::CallError;
use crate::previews;

/// The checkpoint that holds the digest of the project file. A source bundle does not contain that file, so it is
/// stored as an artifact of its own.
const PROJECT_FILE: &str = "project file";
/// Interval at which a fetch checks whether its run has ended.
const INTERRUPT_POLL: Duration = Duration::from_millis(250);

/// Returns whether an older run of the same ref is still fetching. Runs fetch in order, so that a later run never has an
/// older head.
pub(super) fn follows_another_fetch(stage: &Stage) -> bool {
    let is_fetching = |run: &PipelineRun| {
        run.current_stage()
            .is_some_and(|(_, stage)| stage.spec.kind == StageKind::Source)
    };
    let run = &stage.run;
    is_fetching(run)
        && stage.state.pipeline_runs(&run.project).any(|other| {
            other.number < run.number && other.git_ref == run.git_ref && is_fetching(other)
        })
}

pub(super) async fn advance(stage: &Stage, git: &Git, failures: u32) -> StageResult {
    tokio::select! {
        result = Box::pin(fetch_and_store(stage, git, failures)) => result,
        () = interrupted(stage) => Ok(()),
    }
}

/// Resolves when the stage has ended or is overdue.
async fn interrupted(stage: &Stage) {
    let is_current = |now: Stage| {
        now.run.aborting.is_none()
            && (now.run.attempt, now.position) == (stage.run.attempt, stage.position)
    };
    while !stage.is_overdue()
        && Stage::current(&stage.deps, &stage.run.project, stage.run.number).is_some_and(is_current)
    {
        stage.deps.store.env.clock.sleep(INTERRUPT_POLL).await;
    }
}

async fn fetch_and_store(stage: &Stage, git: &Git, failures: u32) -> StageResult {
    let run = &stage.run;
    let settings = &stage.repository.settings;
    if needs_isolation(settings, run) {
        let note = format!(
            "Builds and jobs are isolated like a preview, because {} may deploy nowhere",
            run.git_ref
        );
        return stage
            .set_checkpoint(PipelineRun::ISOLATED, "true".into(), vec![note])
            .await;
    }
    let git_error = |error: GitError| select::fetch_error(run, &error, failures);
    let Some(checkout) = Box::pin(select::commit_to_run(stage, git, failures)).await? else {
        return Ok(());
    };
    let commit = select::commit_info(&checkout);
    let text = checkout.project_file.clone().unwrap_or_default();
    let spec = select::pipeline_of(&checkout).map_err(StageError::Failed)?;
    let stages = plan_stages(settings, run, &spec).map_err(StageError::Failed)?;

    let bundle = Box::pin(checkout.pack(git, !run.is_fork()))
        .await
        .map_err(git_error)?;
    if !bundle.warnings.is_empty() && run.warnings().next().is_none() {
        let notes = bundle
            .warnings
            .iter()
            .map(|warning| format!("Warning: {warning}"))
            .collect();
        stage
            .add(StageRecord {
                notes,
                ..StageRecord::default()
            })
            .await?;
    }
    let source = bundle.digest;
    upload(stage, source, read_all(bundle.file).await?).await?;
    let mut record = StageRecord::default();
    record.notes.extend(left_out_warning(run, &spec, &stages));
    if !text.is_empty() {
        let digest = Digest(Sha256::digest(text.as_bytes()).into());
        upload(stage, digest, text.clone().into_bytes()).await?;
        record
            .checkpoints
            .insert(PROJECT_FILE.to_owned(), digest.to_string());
    }
    let parsed = Box::pin(parse(stage, &job_environment(run), text, source)).await?;
    record
        .notes
        .push(format!("Stored the source ({})", bundle.size.human()));
    record.notes.extend(
        parsed
            .found
            .map(|found| format!("No project file; detected {found}")),
    );
    stage.add(record).await?;
    stage
        .propose(StageStep::Fetched {
            commit,
            source,
            stages,
        })
        .await
}

/// Names the declared stages that the connection's limits on refs have removed from the `planned` ones.
fn left_out_warning(
    run: &PipelineRun,
    spec: &PipelineSpec,
    planned: &[StageSpec],
) -> Option<String> {
    let mut names: Vec<&str> = spec
        .stages
        .iter()
        .map(|stage| stage.name.as_str())
        .collect();
    if names.is_empty() {
        names.push(StageKind::Deploy.as_str());
    }
    names.retain(|name| planned.iter().all(|stage| stage.name != *name));
    (run.pull_request.is_none() && !names.is_empty()).then(|| {
        format!("Warning: the connection does not allow {} to run these stages: {}; see `optimus repo show`", run.git_ref, names.join(", "))
    })
}

/// Stores an artifact, and waits until a majority of the servers has it.
async fn upload(stage: &Stage, digest: Digest, bytes: Vec<u8>) -> StageResult {
    let bytes = Bytes::from(bytes);
    for offset in (0..bytes.len()).step_by(UPLOAD_PART_MAX) {
        let part = bytes.slice(offset..bytes.len().min(offset + UPLOAD_PART_MAX));
        match stage
            .deps
            .api
            .upload_artifact_part(stage.caller(), digest, offset, bytes.len(), part)
            .await
        {
            Ok(artifact) if artifact.received.0 >= bytes.len() as u64 => break,
            Ok(_) => {}
            // Another run is uploading the same files.
            Err(error) if error.status == StatusCode::CONFLICT => {
                return Err(StageError::Transient(error.message));
            }
            Err(error) => return Err(error.into()),
        }
    }
    stage
        .deps
        .artifacts
        .wait_until_stored(digest)
        .await
        .map_err(|error| StageError::Transient(error.to_string()))
}

async fn read_all(mut file: std::fs::File) -> StageResult<Vec<u8>> {
    let read = tokio::task::spawn_blocking(move || {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map(|_| bytes)
    });
    let result = read
        .await
        .unwrap_or_else(|error| Err(std::io::Error::other(error)));
    result.map_err(|error| {
        StageError::Transient(format!("failed to read the stored source: {error}"))
    })
}

/// Resolves the run's project for an environment, ready to deploy. For a pull request, it also creates the preview.
pub(super) async fn read_project(
    stage: &Stage,
    environment: &Name,
) -> StageResult<ReadFileResponse> {
    let run = &stage.run;
    let expired = || {
        StageError::Failed(
            "the run's source is no longer stored; retry from the source stage".into(),
        )
    };
    let source = run
        .source
        .filter(|source| stage.state.artifacts.contains_key(source))
        .ok_or_else(expired)?;
    let file: Option<Digest> = (0..stage.position)
        .find_map(|position| run.checkpoint(position, PROJECT_FILE)?.parse().ok());
    let mut text = String::new();
    if let Some(digest) = file {
        let (file, _) = Box::pin(stage.deps.artifacts.obtain(digest))
            .await
            .map_err(|error| match error {
                ObtainError::Unknown(_) => expired(),
                error => StageError::Transient(error.to_string()),
            })?;
        text = String::from_utf8_lossy(&read_all(file).await?).into_owned();
    }
    if run.pull_request.is_some() {
        Box::pin(previews::prepare(&stage.deps, run)).await?;
    }
    let mut project = Box::pin(parse(stage, environment, text, source)).await?;
    Box::pin(store_secrets(stage, environment, &mut project)).await?;
    Ok(project)
}

/// Stores the passwords of a Compose project as secrets. An existing secret is kept, because a user may have set it in
/// place of a committed placeholder, and a volume may depend on it.
async fn store_secrets(
    stage: &Stage,
    environment: &Name,
    project: &mut ReadFileResponse,
) -> StageResult {
    let deps = &stage.deps;
    let state = deps.store.state();
    let scope = SecretScope {
        project: stage.run.project.clone(),
        environment: environment.clone(),
    };
    for FoundSecret { name, value, .. } in std::mem::take(&mut project.secrets) {
        let key = SecretKey {
            scope: scope.clone(),
            name,
        };
        let Some(stored) = state.secrets.get(&key).and_then(|row| row.versions.last()) else {
            let request = SecretRequest {
                value,
                restart: false,
            };
            deps.api
                .set_secret(stage.caller(), environment, &key.name, &request)
                .await?;
            continue;
        };
        // A fork's log must not confirm a guess at a secret.
        if !stage.run.is_fork()
            && !deps
                .secrets
                .open(&state, &key, stored)
                .is_ok_and(|stored| stored == value)
        {
            project.warnings.insert(0, format!("secret {key} differs from the value in the repository, and is used instead; change it with `optimus secret set`"));
        }
    }
    Ok(())
}

async fn parse(
    stage: &Stage,
    environment: &Name,
    text: String,
    files: Digest,
) -> StageResult<ReadFileResponse> {
    let project = &stage.run.project;
    let has_file = !text.trim().is_empty();
    let result = if previews::confined_environment(&stage.run).is_some() {
        previews::read_project(&stage.deps, &stage.run, text, files).await
    } else {
        let request = ReadFileRequest {
            source: text,
            project: project.clone(),
            environment: environment.clone(),
            files: Some(files),
            volumes_of: None,
        };
        stage
            .deps
            .api
            .read_project_file(stage.caller(), &request)
            .await
    };
    result.map_err(|error| explain_parse_error(error, project, has_file))
}

/// Adds the next step to an error from reading the project. The API's own hints are written for `optimus deploy`.
fn explain_parse_error(error: CallError, project: &Name, has_file: bool) -> StageError {
    if error.is_not_found() {
        StageError::Failed(format!(
            "{error}; this pipeline can only deploy project {project}, so check `project` in optimus.toml"
        ))
    } else if !has_file && error.status == StatusCode::UNPROCESSABLE_ENTITY {
        StageError::Failed(format!(
            "{error}; commit an optimus.toml or a valid Compose file, or connect the project's directory with --dir"
        ))
    } else {
        error.into()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn failed_detection_names_the_next_step() {
        let reason = |has_file: bool| {
            let error = CallError {
                status: StatusCode::UNPROCESSABLE_ENTITY,
                message: "no project found".into(),
                retryable: false,
                hazards: vec![],
            };
            explain_parse_error(error, &Name::new("shop").unwrap(), has_file).to_string()
        };
        assert!(reason(false).contains("commit an optimus.toml"));
        assert_eq!(reason(true), "no project found");
    }
}
