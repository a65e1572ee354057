//! The `build`, `test` and `check` stages, which work through job workloads, and the removal of those jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_api_types::pipelines::{
    CI_ENVIRONMENT, ISOLATED_ENVIRONMENT, JOB_LABEL, StageBuild, StageJob, StageKind,
};
use optimus_api_types::v1::{DeployRequest, RunPhase};
use optimus_common::privilege::PrivilegeGrant;
use optimus_common::spec::{InheritedFields, WorkloadSpec, promote_spec};
use optimus_common::{Name, WorkloadKey};
use optimus_core::access::{Permission, Scope};
use optimus_core::pipelines::runs_with_expired_jobs;
use optimus_core::state::{
    PipelineChange, PipelineRun, SecretKey, StageRecord, StageStep, State, Workload, is_unbuilt,
};
use optimus_core::{build_variables, endpoints, ingress, privileges};
use optimus_insight::view;

use super::context::{self, Stage, StageError, StageResult, job_environment};
use super::{deploy, job_spec, site_access, source};
use crate::api::Caller;
use crate::deps::PipelineDeps;
use crate::previews::confined_environment;

/// The action that deploys a stage's jobs.
const CREATE: &str = "create";

/// A job to create, and the name of the workload from which it was made.
struct NewJob {
    name: Name,
    workload: Name,
    spec: WorkloadSpec,
}

/// Reads the project for jobs in `environment`. Its builds get the variables of the first environment that the run
/// deploys to, so that the tested output is the one that is deployed there.
///
/// Also returns the [`job_spec::stand_ins`] of each workload that needs a build.
async fn read_project(
    stage: &Stage,
    environment: &Name,
) -> StageResult<(DeployRequest, BTreeMap<Name, job_spec::StandIns>)> {
    let mut request = source::read_project(stage, environment).await?.request;
    let engines: BTreeMap<_, _> = (request.spec.workloads.iter())
        .filter_map(|(name, spec)| Some((name.clone(), spec.database.as_ref()?.engine)))
        .collect();
    let mut stand_ins = BTreeMap::new();
    // A follower has the build of its base.
    request
        .spec
        .workloads
        .retain(|_, spec| spec.extends().is_none());
    let mut stages = stage.run.stages.iter().map(|other| &other.spec);
    let target = stages
        .find(|other| other.kind == StageKind::Deploy)
        .and_then(|deploy| deploy.environment.as_ref())
        .filter(|_| confined_environment(&stage.run).is_none());
    let workloads = request.spec.workloads.iter_mut();
    for (name, spec) in workloads.filter(|(_, spec)| is_unbuilt(spec)) {
        let own_key = stage.workload_key(environment, name);
        // The deploy stage reports the errors in its environment's overlay.
        let adapted =
            target.and_then(|to| promote_spec(spec, &own_key, request.source.as_deref(), to).ok());
        let file = adapted.as_ref().map_or(&*spec, |adapted| &adapted.spec);
        let key = stage.workload_key(target.unwrap_or(environment), name);
        let merged = Arc::new(stage.state.merged_spec(&key, file));
        let planned = build_variables::planned(&stage.state, &key, merged);
        if let Some(plan) = &mut spec.build {
            plan.variables.clone_from(planned.compiled_values());
        }
        stand_ins.insert(name.clone(), job_spec::stand_ins(&planned, &engines));
    }
    Ok((request, stand_ins))
}

pub(super) async fn advance_build(stage: &Stage) -> StageResult {
    if stage.result_of(&stage.state, CREATE)?.is_none() {
        let (request, stand_ins) = read_project(stage, &job_environment(&stage.run)).await?;
        let new_job = |(n, (workload, spec)): (usize, (&Name, &WorkloadSpec))| NewJob {
            name: job_name(stage, &format!("build-{workload}"), n),
            workload: workload.clone(),
            spec: WorkloadSpec {
                env: stand_ins.get(workload).cloned().unwrap_or_default(),
                ..job_spec::build_job(spec)
            },
        };
        let jobs: Vec<NewJob> = request
            .spec
            .workloads
            .iter()
            .filter(|(_, spec)| is_unbuilt(spec))
            .enumerate()
            .map(new_job)
            .collect();
        if jobs.is_empty() {
            stage.note("No workload needs a build".into()).await?;
            return stage.propose(StageStep::Succeed).await;
        }
        return create(stage, request, jobs, vec![]).await;
    }
    if follow_builds(stage).await? {
        stage.propose(StageStep::Succeed).await
    } else {
        Ok(())
    }
}

pub(super) async fn advance_command(stage: &Stage) -> StageResult {
    let job = stage.record().jobs.first();
    if let Some(StageJob {
        key,
        run: Some(number),
    }) = job
    {
        return follow_run(stage, key, *number).await;
    }
    let created = stage.result_of(&stage.state, CREATE)?.is_some();
    let Some(key) = job.filter(|_| created).map(|job| &job.key) else {
        return Box::pin(create_command_job(stage)).await;
    };
    if !follow_builds(stage).await? {
        return Ok(());
    }
    let held = stage
        .state
        .workload(key)
        .and_then(|job| stage.state.held_deployment(job));
    stage
        .set_hold(held.and_then(|held| deploy::hold_reason(held)))
        .await?;
    if held.is_some() {
        return Ok(());
    }
    let number = stage
        .deps
        .api
        .run_job(stage.idempotent_caller("run"), key)
        .await?;
    let jobs = vec![StageJob {
        key: key.clone(),
        run: Some(number),
    }];
    stage
        .add(StageRecord {
            notes: vec![format!("Started job {key}")],
            jobs,
            ..StageRecord::default()
        })
        .await
}

async fn create_command_job(stage: &Stage) -> StageResult {
    let environment = job_environment(&stage.run);
    let (request, _) = read_project(stage, &environment).await?;
    let (job, notes) = command_job(stage, &environment, &request)?;
    create(stage, request, vec![job], notes).await
}

/// Returns the job of a `test` or `check` stage, and notes about it.
fn command_job(
    stage: &Stage,
    environment: &Name,
    request: &DeployRequest,
) -> StageResult<(NewJob, Vec<String>)> {
    let definition = &stage.record().spec;
    let state = &stage.state;
    let (workload, spec) = job_spec::select_workload(&request.spec, definition.workload.as_ref())
        .map_err(StageError::Failed)?;
    let mut variables = BTreeMap::from([
        ("CI".to_owned(), "true".to_owned()),
        ("PIPELINE_RUN".to_owned(), stage.run.number.to_string()),
        (
            "PIPELINE_COMMIT".to_owned(),
            stage.run.sha().unwrap_or_default().to_owned(),
        ),
    ]);
    let mut notes = Vec::new();
    if definition.kind == StageKind::Check {
        let url = checked_url(stage, &stage.workload_key(stage.environment()?, workload));
        notes.push(url.as_ref().map_or_else(
            || format!("{workload} has no URL, so OPTIMUS_URL is not set"),
            |url| format!("Checking {url}"),
        ));
        variables.extend(
            url.into_iter()
                .flat_map(|url| site_access::variables(stage, url)),
        );
    }
    let name = job_name(stage, &definition.name, 0);
    let key = stage.workload_key(environment, &name);
    let mut spec = job_spec::command_job(
        spec,
        definition.command.as_deref().unwrap_or_default(),
        definition.timeout,
        variables,
    );
    let has_secret = |secret: &str| {
        state
            .secrets
            .contains_key(&SecretKey::for_workload(&key, secret))
    };
    let has_service = |service: &Name| {
        state
            .workload(&stage.workload_key(environment, service))
            .is_some()
    };
    let removed = job_spec::remove_unavailable(&mut spec, &has_secret, &has_service);
    if !removed.is_empty() {
        notes.push(format!(
            "Not set, because environment {environment} lacks their secrets or services: {}",
            removed.join(", ")
        ));
    }
    Ok((
        NewJob {
            name,
            workload: workload.clone(),
            spec,
        },
        notes,
    ))
}

/// Returns the workload's URL, or else the deployed application's URL, or else the address of one of its replicas.
fn checked_url(stage: &Stage, key: &WorkloadKey) -> Option<String> {
    let state = &stage.state;
    let replica_address = || {
        let port = &state
            .release(key, state.workload(key)?.release)?
            .spec
            .ports
            .first()?
            .name;
        let replica = endpoints::endpoint_set(state, key)?
            .endpoints
            .into_iter()
            .find(|replica| replica.weight > 0)?;
        let host = if replica.address.contains(':') {
            format!("[{}]", replica.address)
        } else {
            replica.address.clone()
        };
        Some(format!(
            "http://{host}:{}",
            replica.ports.get(port.as_str())?
        ))
    };
    // The ingress would answer the check with the maintenance page.
    if state
        .workload(key)
        .is_some_and(|row| row.maintenance.is_some())
        && let Some(address) = replica_address()
    {
        return Some(address);
    }
    let application_url = || stage.run.deploy_before(stage.position)?.1.url.clone();
    ingress::urls_of(state, key)
        .into_iter()
        .next()
        .or_else(application_url)
        .or_else(replica_address)
}

/// Names the stage's job number `n` after the run and `label`, or by numbers if that is not a valid name.
fn job_name(stage: &Stage, label: &str, n: usize) -> Name {
    let run = stage.run.number;
    let named = Name::new(format!("run-{run}-{label}"))
        .or_else(|_| Name::new(format!("run-{run}-stage{}-job{n}", stage.position)));
    named.expect("a prefix and numbers form a valid name")
}

/// Deploys jobs in place of the workloads of `request`.
async fn create(
    stage: &Stage,
    mut request: DeployRequest,
    jobs: Vec<NewJob>,
    notes: Vec<String>,
) -> StageResult {
    let inherited = std::mem::take(&mut request.unsaid);
    request.spec.workloads.clear();
    request.source = None;
    request.commit.clone_from(&stage.run.commit);
    request.file = Some(owner_marker(&stage.run));
    let mut record = StageRecord {
        notes,
        ..StageRecord::default()
    };
    for NewJob {
        name,
        workload,
        mut spec,
    } in jobs
    {
        let fields = inherited.get(&workload).copied().unwrap_or_default();
        let secrets = fields.secrets && stage.record().spec.kind != StageKind::Build;
        request
            .unsaid
            .insert(name.clone(), InheritedFields { secrets, ..fields });
        record.jobs.push(StageJob {
            key: stage.workload_key(&request.spec.environment, &name),
            run: None,
        });
        spec.labels
            .insert(JOB_LABEL.to_owned(), workload.to_string());
        // The workload's grant in another environment must not reach the tests of every branch.
        let key = stage.workload_key(&request.spec.environment, &workload);
        let granted = privileges::granted(&stage.state, &key);
        let privileges = privileges::remove_ungranted(&mut spec, &granted);
        if !privileges.is_empty() && stage.record().spec.kind != StageKind::Build {
            let grant = PrivilegeGrant { key, privileges };
            record.notes.push(format!(
                "The job runs without {}; if it needs that, {}",
                grant.arguments(),
                PrivilegeGrant::hint(std::slice::from_ref(&grant))
            ));
        }
        request.spec.workloads.insert(name, spec);
    }
    // Recording comes first, so that no job exists without a run that will remove it.
    if stage.record().jobs.is_empty() {
        stage.add(record).await?;
    }
    let caller = stage.idempotent_caller(CREATE);
    stage.deps.api.deploy(caller, &request).await?;
    Ok(())
}

/// Records the builds of the stage's jobs. Returns whether all jobs are built.
async fn follow_builds(stage: &Stage) -> StageResult<bool> {
    let state = &stage.state;
    let mut record = StageRecord::default();
    let mut is_built = true;
    let mut failure = None;
    for StageJob { key, .. } in &stage.record().jobs {
        let removed = || StageError::Failed(format!("job {key} was removed"));
        let job = state.workload(key).ok_or_else(removed)?;
        let release = state.release(key, job.newest).ok_or_else(removed)?;
        let workload = release
            .spec
            .labels
            .get(JOB_LABEL)
            .and_then(|name| Name::new(name.as_str()).ok());
        let workload = workload.unwrap_or_else(|| key.workload.clone());
        let deployment = state
            .deployments_of(key)
            .rev()
            .find(|deployment| deployment.release == job.newest);
        if release.is_unbuilt() && job.held.is_none() {
            let reason = deployment.and_then(|deployment| deployment.reason.as_ref());
            failure = Some(reason.map_or_else(
                || format!("{workload}: the build was cancelled"),
                |reason| format!("{workload}: {reason}"),
            ));
        }
        is_built &= !release.is_unbuilt();
        let build = deploy::build_of(
            state,
            &workload,
            release,
            deployment.map(|deployment| &**deployment),
        );
        if let Some(build) = build.filter(|build| !stage.record().builds.contains(build)) {
            record.notes.push(build_note(&build));
            record.builds.push(build);
        }
    }
    if !record.builds.is_empty() {
        stage.add(record).await?;
    }
    failure.map_or(Ok(is_built), |reason| Err(StageError::Failed(reason)))
}

fn build_note(build: &StageBuild) -> String {
    match build.artifact {
        Some(artifact) => format!("{} is built: artifact {artifact}", build.workload),
        None => format!("Building {}", build.workload),
    }
}

async fn follow_run(stage: &Stage, key: &WorkloadKey, number: u64) -> StageResult {
    let row = stage
        .state
        .run(key, number)
        .ok_or_else(|| StageError::Failed(format!("job {key} was removed")))?;
    let run = view::job_run(&stage.state, row, stage.now());
    let name = &stage.record().spec.name;
    let reason = run.reason.map(|reason| reason.message);
    match (run.phase, reason) {
        (RunPhase::Succeeded, _) => stage.propose(StageStep::Succeed).await,
        (RunPhase::Failed | RunPhase::Cancelled, reason) => Err(StageError::Failed(format!(
            "{name} failed: {}",
            reason.as_deref().unwrap_or("its job did not succeed")
        ))),
        (RunPhase::Active, Some(reason)) => stage.note(format!("Waiting: {reason}")).await,
        (RunPhase::Waiting | RunPhase::Active, _) => Ok(()),
    }
}

/// Returns the value of `file` that identifies a run's jobs.
fn owner_marker(run: &PipelineRun) -> String {
    format!("pipeline run {} at index {}", run.number, run.created_index)
}

/// Returns the jobs that a run created, in any attempt.
fn jobs_of(state: &State, run: &PipelineRun) -> Vec<Arc<Workload>> {
    // A retry can gain or lose its isolation.
    let environments: Vec<Name> = match run.preview_environment() {
        Some(preview) => vec![preview],
        None => [CI_ENVIRONMENT, ISOLATED_ENVIRONMENT]
            .into_iter()
            .flat_map(Name::new)
            .collect(),
    };
    let marker = owner_marker(run);
    environments
        .iter()
        .flat_map(|environment| state.workloads_in(&run.project, environment))
        .filter(|job| job.file.as_deref() == Some(&*marker) && !job.removing)
        .cloned()
        .collect()
}

/// Returns a caller that can stop and remove a run's jobs, even if the connection's role cannot or no longer exists.
fn cleanup_caller(job: &WorkloadKey) -> Caller {
    let scope = Scope::Environment(job.project.clone(), job.environment.clone());
    Caller::new(
        &job.project,
        [Permission::Stop, Permission::Remove].into_iter().collect(),
        vec![scope],
    )
}

/// Stops the stage's jobs that are building or running. They and their logs remain.
pub(super) async fn stop(stage: &Stage) -> StageResult {
    for job in jobs_of(&stage.state, &stage.run) {
        let is_busy = job.held.is_some() || stage.state.live_runs(&job.key).next().is_some();
        if is_busy && stage.record().jobs.iter().any(|own| own.key == job.key) {
            stage
                .deps
                .api
                .stop_workload(cleanup_caller(&job.key), &job.key)
                .await?;
        }
    }
    Ok(())
}

/// Removes the jobs of a project's runs that are too old to keep their logs.
pub(crate) async fn remove_expired_jobs(
    deps: &PipelineDeps,
    project: &Name,
) -> Result<(), StageError> {
    let state = deps.store.state();
    for run in runs_with_expired_jobs(&state, project) {
        for job in jobs_of(&state, run) {
            deps.api
                .remove_workload(cleanup_caller(&job.key), &job.key)
                .await?;
        }
        context::propose(
            &deps.store,
            project,
            PipelineChange::JobsRemoved { run: run.number },
        )
        .await?;
    }
    Ok(())
}
