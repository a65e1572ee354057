//! Decisions about pipeline runs: triggers, stages, and the order in which runs may change an environment.

pub mod authority;
pub mod commits;
mod history;
pub mod outcome;
pub mod poll_cursor;
pub(crate) mod transitions;
pub mod triggers;

pub(crate) use history::{duplicated_run, is_duplicate, retry_position, successor};

use std::sync::Arc;

use optimus_common::Name;
use optimus_common::model::pipelines::{RepositorySettings, StageStatus};
use optimus_common::spec::pipeline::{PREVIEW_STAGE, PipelineSpec};
use optimus_common::spec::pipeline::{StageKind, StageSpec};

use crate::state::{Feature, PipelineRun, RUNS_WITH_JOBS_KEPT, State};

/// Returns the stages that follow `source`, or an error if one of them names an environment that the connection does
/// not allow. A pull request only builds, tests and deploys to its preview. Stages for environments that do not accept
/// the ref are left out.
pub fn plan_stages(
    settings: &RepositorySettings,
    run: &PipelineRun,
    spec: &PipelineSpec,
) -> Result<Vec<StageSpec>, String> {
    let deploy = |environment| StageSpec {
        environment: Some(environment),
        ..StageSpec::new(StageKind::Deploy)
    };
    let mut stages = vec![StageSpec::new(StageKind::Build)];
    if let Some(preview) = run.preview_environment() {
        stages.extend(
            spec.stages
                .iter()
                .filter(|stage| stage.kind == StageKind::Test)
                .cloned(),
        );
        stages.push(StageSpec {
            name: PREVIEW_STAGE.to_owned(),
            ..deploy(preview)
        });
        return Ok(stages);
    }
    match spec.stages.is_empty() {
        true => stages.push(deploy(settings.environment.clone())),
        false => stages.extend(spec.stages.iter().cloned()),
    }
    let is_allowed = |environment| {
        settings.environments.is_empty() || settings.environments.contains(environment)
    };
    for stage in &stages {
        if let Some(environment) = stage
            .environment
            .as_ref()
            .filter(|environment| !is_allowed(*environment))
        {
            return Err(format!(
                "stage {} uses environment {environment}, which the repository connection does not allow",
                stage.name
            ));
        }
    }
    authority::permitted_stages(settings, &run.git_ref, stages)
}

/// Whether a run's current stage may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StageGate {
    Open,
    /// Another run is deploying to the stage's environment, or has yet to check it.
    Busy {
        run: u64,
    },
    /// A later run has already started to deploy to the stage's environment.
    Overtaken {
        run: u64,
    },
}

/// Decides whether a run's current stage may start.
pub fn stage_gate(state: &State, run: &PipelineRun) -> StageGate {
    let Some(environment) = run
        .current_stage()
        .and_then(|(_, stage)| stage.spec.environment.as_ref())
    else {
        return StageGate::Open;
    };
    if let Some(later) = overtaking_run(state, run, environment) {
        return StageGate::Overtaken { run: later };
    }
    let holder = state
        .pipeline_runs(&run.project)
        .find(|other| other.number != run.number && holds_environment(other, environment));
    holder.map_or(StageGate::Open, |other| StageGate::Busy {
        run: other.number,
    })
}

/// Returns a later run that has started to deploy to the environment, and makes the rest of `run` unnecessary. A run of
/// another ref does so only if it also deploys to every environment that `run` has yet to reach.
fn overtaking_run(state: &State, run: &PipelineRun, environment: &Name) -> Option<u64> {
    let latest = *state
        .pipelines
        .repositories
        .get(&run.project)?
        .deployed
        .get(environment)?;
    if !state.had(Feature::PipelineTrust) || state.pipeline_run(&run.project, latest).is_none() {
        return (latest > run.number).then_some(latest);
    }
    let has_started = |other: &PipelineRun| {
        other.number == latest
            || other.stages.iter().any(|stage| {
                stage.started_at.is_some() && stage.spec.environment.as_ref() == Some(environment)
            })
    };
    let goes_as_far = |other: &PipelineRun| {
        run.stages
            .iter()
            .filter(|own| own.spec.kind.deploys() && own.status != StageStatus::Succeeded)
            .all(|own| {
                other
                    .stages
                    .iter()
                    .any(|stage| stage.spec.environment == own.spec.environment)
            })
    };
    // A check has kept the environment to itself since its deployment.
    run.current_stage()
        .filter(|(_, stage)| stage.spec.kind.deploys())?;
    state
        .pipeline_runs(&run.project)
        .rev()
        .take_while(|other| other.number > run.number)
        .find(|other| has_started(other) && (other.git_ref == run.git_ref || goes_as_far(other)))
        .map(|other| other.number)
}

/// Returns whether a run has exclusive use of an environment: from the start of a deployment to the end of its checks.
fn holds_environment(run: &PipelineRun, environment: &Name) -> bool {
    let uses_environment = |position: u32| {
        run.stages
            .get(position as usize)
            .is_some_and(|stage| stage.spec.environment.as_ref() == Some(environment))
    };
    let Some((position, current)) = run.current_stage() else {
        return run.aborting.is_some_and(uses_environment);
    };
    let mut until_next_deploy = (position..)
        .zip(&run.stages[position as usize..])
        .take_while(|(_, stage)| !stage.spec.kind.deploys());
    (current.status != StageStatus::Pending && uses_environment(position))
        || until_next_deploy.any(|(position, _)| uses_environment(position))
}

/// Returns a project's finished runs whose jobs are due for removal, which `PipelineChange::JobsRemoved` then records.
pub fn runs_with_expired_jobs<'s>(state: &'s State, project: &Name) -> Vec<&'s Arc<PipelineRun>> {
    let kept = if state.repository(project).is_some() {
        RUNS_WITH_JOBS_KEPT
    } else {
        0
    };
    state
        .pipeline_runs(project)
        .rev()
        .filter(|run| run.has_jobs && !run.is_live())
        .skip(kept)
        .collect()
}
