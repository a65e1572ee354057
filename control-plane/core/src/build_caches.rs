//! Decides which caches a build uses. The agent only follows.
//!
//! A build runs arbitrary code, so whoever writes a cache controls the output of every build that reads it. A build
//! therefore writes only to the scope of its equals, and may start from a copy of the trusted scope.

use std::collections::BTreeSet;

use optimus_common::model::pipelines::{GitRef, ISOLATED_ENVIRONMENT, JOB_LABEL};
use optimus_common::preview::{FORK_VARIABLE, PREVIEW_VARIABLE};
use optimus_common::protocol::CacheAccess;
use optimus_common::{Name, WorkloadKey};

use crate::pipelines::authority::may_deploy;
use crate::privileges::is_confined;
use crate::state::{Build, PipelineRun, State};

/// The scope of pipelines and protected environments.
const TRUSTED: &str = "trusted";
/// The scope of all other environments, except previews.
const UNPROTECTED: &str = "unprotected";
/// Number of a project's successful builds that are searched for a predecessor.
const PREDECESSORS_MAX: usize = 200;

/// Returns the caches that a build writes, and those from which it may start.
pub fn access(state: &State, build: &Build) -> CacheAccess {
    let Build { key, plan, .. } = build;
    let environment = &key.environment;
    let is_fork = plan.env.contains_key(FORK_VARIABLE)
        || (state.previews(&key.project))
            .any(|row| row.environment == *environment && row.pull_request.fork);
    // No other build reads this scope.
    let single_use = || format!("build {}", build.id);
    let runs: Vec<&PipelineRun> = runs_behind(state, key).collect();
    let mut scope = if is_fork {
        format!("fork {environment}")
    } else if environment.as_str() == ISOLATED_ENVIRONMENT {
        (runs.first()).map_or_else(single_use, |run| format!("isolated {}", run.git_ref))
    } else if is_confined(state, key) || plan.env.contains_key(PREVIEW_VARIABLE) {
        format!("preview {environment}")
    } else if (runs.is_empty() && job_origin(state, key).is_some())
        || (runs.iter()).any(|run| !reaches_production(state, &key.project, &run.git_ref))
    {
        // A merge with the same files reuses this output, so not even the ref's earlier commits may influence it.
        single_use()
    } else if state.has_trusted_builds(key) {
        TRUSTED.to_owned()
    } else {
        UNPROTECTED.to_owned()
    };
    if !plan.secrets.is_empty() {
        let names: BTreeSet<&String> = plan.secrets.iter().collect();
        scope = format!("{scope} with secrets {names:?} of {environment}");
    }
    // The code in a cache would run with the secrets.
    let may_start_from_trusted = !is_fork && plan.secrets.is_empty() && scope != TRUSTED;
    CacheAccess {
        service: service(state, key),
        scope,
        seed: may_start_from_trusted.then(|| TRUSTED.to_owned()),
    }
}

/// Returns the newest successful build that left caches which `build` can use.
pub(crate) fn predecessor<'s>(state: &'s State, build: &Build) -> Option<&'s Build> {
    let wanted = access(state, build);
    let newest_in = |scope: &str| {
        (state.builds.values().rev())
            .map(|earlier| &**earlier)
            .filter(|earlier| earlier.output.is_some() && earlier.key.project == build.key.project)
            .take(PREDECESSORS_MAX)
            .find(|earlier| {
                service(state, &earlier.key) == wanted.service
                    && access(state, earlier).scope == scope
            })
    };
    newest_in(&wanted.scope).or_else(|| newest_in(wanted.seed.as_deref()?))
}

/// Returns the workload's name in the project file. A pipeline's job has a new name in each run.
fn service(state: &State, key: &WorkloadKey) -> Name {
    job_origin(state, key).unwrap_or_else(|| key.workload.clone())
}

/// Returns the workload from which a pipeline's job was made.
fn job_origin(state: &State, key: &WorkloadKey) -> Option<Name> {
    let release = state.release(key, state.workload(key)?.newest)?;
    Name::new(release.spec.labels.get(JOB_LABEL)?.as_str()).ok()
}

/// Returns the run that created a job, and the runs that are deploying to the workload's environment.
fn runs_behind<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
) -> impl Iterator<Item = &'s PipelineRun> {
    let runs = state.pipeline_runs(&key.project).map(|run| &**run);
    runs.filter(move |run| {
        let mut jobs = run.stages.iter().flat_map(|stage| &stage.jobs);
        jobs.any(|job| job.key == *key)
            || run.current_stage().is_some_and(|(_, stage)| {
                stage.spec.kind.deploys()
                    && stage.spec.environment.as_ref() == Some(&key.environment)
            })
    })
}

/// Returns whether a ref may deploy to the connection's default environment and to all production environments.
fn reaches_production(state: &State, project: &Name, git_ref: &GitRef) -> bool {
    let Some(settings) = state.repository(project).map(|row| &row.settings) else {
        return false;
    };
    let is_production = |environment: &&Name| {
        state.is_production(&WorkloadKey {
            project: project.clone(),
            environment: (*environment).clone(),
            // The answer does not depend on the workload.
            workload: project.clone(),
        })
    };
    (state.environments.keys())
        .filter(|key| key.project == *project)
        .map(|key| &key.environment)
        .chain(settings.allowed_refs.keys())
        .filter(is_production)
        .chain([&settings.environment])
        .all(|environment| may_deploy(settings, git_ref, environment))
}
