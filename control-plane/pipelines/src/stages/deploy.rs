//! The `deploy` and `promote` stages: start the deployments of one environment, and follow them to their end.

use optimus_api_types::environments::PromoteRequest;
use optimus_api_types::pipelines::{StageBuild, StageKind, StageRelease};
use optimus_api_types::v1::{
    DeployResponse, DeploymentActionRequest, DeploymentPhase, FirstVisit, Hazard,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Name, Reason, WorkloadKey};
use optimus_control_plane::git::Git;
use optimus_core::deployments::gates;
use optimus_core::pipelines::outcome::late_failure;
use optimus_core::state::{
    ApplyResult, Deployment, DeploymentTrigger, Release, SecretKey, StageRecord, StageStep, State,
};
use optimus_core::{ingress, settings};
use optimus_insight::{problems, view};

use super::context::{Stage, StageError, StageResult};
use super::{deploy_jobs, history, job_spec, rollback, source};
use crate::api::Caller;

/// Maximum number of warnings in a stage's log.
const WARNINGS_MAX: usize = 8;
/// Maximum number of lines about removals and overrides in a stage's log.
const SETTING_NOTES_MAX: usize = 12;

/// The progress of one workload.
enum Rollout {
    Done,
    InProgress,
    Held(String),
    Failed(String),
}

/// Returns the action that starts a stage's deployments. After an acceptance, it is another request.
fn start_action(stage: &Stage) -> String {
    let accepted = stage.record().accepted.iter().map(|name| name.as_str());
    Vec::from_iter(["deploy"].into_iter().chain(accepted)).join(" ")
}

fn starting_caller(stage: &Stage) -> Caller {
    Caller {
        accepted: stage.record().accepted.clone(),
        ..stage.idempotent_caller(&start_action(stage))
    }
}

/// Returns whether the stage's next step will request its deployments.
pub(super) fn is_about_to_start(stage: &Stage) -> bool {
    let record = stage.record();
    record.spec.kind.deploys()
        && record.status.is_active()
        && record.releases.is_empty()
        && record.hazards.is_empty()
        && matches!(
            stage.result_of(&stage.state, &start_action(stage)),
            Ok(None)
        )
}

pub(super) async fn advance(stage: &Stage, git: &Git) -> StageResult {
    if !stage.record().hazards.is_empty() {
        return Ok(());
    }
    if !stage.record().releases.is_empty() {
        return follow(stage).await;
    }
    let mut warnings = match (
        stage.result_of(&stage.state, &start_action(stage))?,
        stage.record().spec.kind,
    ) {
        (Some(_), _) => vec![],
        (None, StageKind::Promote) => Box::pin(promote(stage, git)).await?,
        (None, _) => Box::pin(deploy(stage, git)).await?,
    };
    let releases = started_releases(stage, &stage.deps.store.state())?;
    if releases.is_empty() {
        return Err(StageError::Failed(
            "the stage's workloads were removed".into(),
        ));
    }
    warnings.truncate(WARNINGS_MAX);
    let note = |release: &StageRelease| match release.deployment {
        Some(_) => format!(
            "Deploying release {} of {}",
            release.release, release.workload
        ),
        None => format!(
            "{} is up to date at release {}",
            release.workload, release.release
        ),
    };
    let notes = releases
        .iter()
        .map(note)
        .chain(warnings.iter().map(|warning| format!("Warning: {warning}")))
        .chain(setting_notes(stage, &releases)?)
        .collect();
    stage
        .add(StageRecord {
            notes,
            releases,
            ..StageRecord::default()
        })
        .await
}

/// Returns the log lines about removed settings and overrides, with the warnings first.
fn setting_notes(stage: &Stage, releases: &[StageRelease]) -> StageResult<Vec<String>> {
    let state = stage.deps.store.state();
    let mut lines = Vec::new();
    let mut notes = Vec::new();
    for release in releases {
        let name = &release.workload;
        let report = match release.deployment.and_then(|id| state.deployments.get(&id)) {
            Some(row) => settings::deployment_report(&state, row)
                .or_else(|| settings::first_report(&state, row)),
            None => {
                settings::unchanged_report(&state, &stage.workload_key(stage.environment()?, name))
            }
        };
        let report = report.unwrap_or_default();
        lines.extend(
            report
                .warnings()
                .iter()
                .map(|warning| format!("Warning: {name}: this deployment {warning}")),
        );
        notes.extend(report.notes().iter().map(|note| format!("{name}: {note}")));
    }
    lines.append(&mut notes);
    if lines.len() > SETTING_NOTES_MAX {
        let more = lines.split_off(SETTING_NOTES_MAX).len();
        lines.push(format!(
            "And {more} more; see `optimus events` and `optimus overrides`"
        ));
    }
    Ok(lines)
}

/// Deploys the run's project, and returns the warnings.
async fn deploy(stage: &Stage, git: &Git) -> StageResult<Vec<String>> {
    let environment = stage.environment()?;
    let mut parsed = source::read_project(stage, environment).await?;
    // A fork's preview has only the secrets that a user has set in it.
    for (name, spec) in parsed
        .request
        .spec
        .workloads
        .iter_mut()
        .filter(|_| stage.run.is_fork())
    {
        let key = stage.workload_key(environment, name);
        let has_secret = |secret: &str| {
            stage
                .deps
                .store
                .state()
                .secrets
                .contains_key(&SecretKey::for_workload(&key, secret))
        };
        let removed = job_spec::remove_unavailable(spec, &has_secret, &|_| true);
        if !removed.is_empty() {
            parsed.warnings.push(format!(
                "{name}: not set, because a fork receives no secrets: {}",
                removed.join(", ")
            ));
        }
    }
    let needs = stage.deps.api.check_needs(stage.caller(), &parsed.request);
    for need in needs.await?.unmet {
        if need.blocks {
            return Err(StageError::Failed(need.detail.to_string()));
        }
        parsed.warnings.push(need.detail.to_string());
    }
    parsed.request.history = history::of_run(stage, git, environment).await;
    let call = stage
        .deps
        .api
        .deploy(starting_caller(stage), &parsed.request);
    let DeployResponse {
        dropped,
        kept_running,
        ..
    } = call.await?;
    let is_running =
        |key: &&WorkloadKey| (stage.state.workload(key)).is_some_and(|row| row.is_meant_to_run());
    let notices = dropped.iter().filter(is_running).map(|key| match kept_running.contains(&key.workload) {
        true => format!("{} has left the project, but keeps running as a database or because it is still referred to; remove it with `optimus rm {key}`", key.workload),
        false => format!("{} has left the project, and stops once this deploy has succeeded", key.workload),
    });
    parsed.warnings.splice(..0, notices);
    if !parsed.first_deploy.is_empty() {
        let steps = parsed.first_deploy.join("; ");
        (parsed.warnings).push(format!("this first deploy will {steps}"));
    }
    Ok(parsed.warnings)
}

/// Promotes the releases of the previous `deploy` or `promote` stage, and returns the warnings.
async fn promote(stage: &Stage, git: &Git) -> StageResult<Vec<String>> {
    let previous = stage
        .run
        .deploy_before(stage.position)
        .map(|(_, previous)| previous)
        .filter(|previous| !previous.releases.is_empty());
    let Some((from, deployed)) = previous
        .and_then(|previous| Some((previous.spec.environment.clone()?, &previous.releases)))
    else {
        return Err(StageError::Failed(
            "no earlier stage deployed a release to promote".into(),
        ));
    };
    // A release that crashes soon after its deployment is rolled back automatically.
    let is_rolled_back = |release: &&StageRelease| {
        release
            .deployment
            .and_then(|id| stage.state.deployments.get(&id))
            .is_some_and(|row| row.phase != DeploymentPhase::Succeeded)
    };
    if let Some(StageRelease {
        workload, release, ..
    }) = deployed.iter().find(is_rolled_back)
    {
        return Err(StageError::Failed(format!(
            "release {release} of {workload} was rolled back in {from}, so it is not promoted"
        )));
    }
    if let Some(failure) = previous.and_then(|from| late_failure(&stage.state, &stage.run, from)) {
        return Err(StageError::Failed(format!(
            "{}, so it is not promoted",
            failure.reason
        )));
    }
    let releases = deployed
        .iter()
        .map(|release| (release.workload.clone(), release.release))
        .collect();
    let to = stage.environment()?;
    let request = PromoteRequest {
        from,
        workloads: vec![],
        release: None,
        releases,
        if_plan: None,
        force: false,
        history: history::of_run(stage, git, to).await,
    };
    Ok(stage
        .deps
        .api
        .promote(starting_caller(stage), to, &request)
        .await?)
}

/// Returns the releases that the stage's request created or found in place. It is empty if no request was committed.
fn started_releases(stage: &Stage, state: &State) -> StageResult<Vec<StageRelease>> {
    let Some(ApplyResult::Deployed {
        deployments,
        unchanged,
        ..
    }) = stage.result_of(state, &start_action(stage))?
    else {
        return Ok(vec![]);
    };
    let changed = deployments
        .iter()
        .filter_map(|id| state.deployments.get(id));
    let mut releases: Vec<StageRelease> = changed
        .map(|row| stage_release(state, &row.key, row.release, Some(&**row)))
        .collect();
    for workload in unchanged.iter().filter_map(|key| state.workload(key)) {
        let number = state
            .held_deployment(workload)
            .map_or(workload.release, |held| held.release);
        // A retry finds the deployment of its earlier attempt in place. A failed check must still roll that one back.
        let own = state
            .deployments_of(&workload.key)
            .rev()
            .find(|row| row.release == number)
            .filter(|row| {
                let is_from_this_run = row.created_at >= stage.run.created_at
                    && [Some(stage.repository.identity()), stage.run.requester()]
                        .iter()
                        .any(|requester| requester.is_some() && *requester == row.triggered_by);
                stage.run.attempt > 1
                    && row.trigger == DeploymentTrigger::Deploy
                    && is_from_this_run
            });
        releases.push(stage_release(
            state,
            &workload.key,
            number,
            own.map(|row| &**row),
        ));
    }
    Ok(releases)
}

fn stage_release(
    state: &State,
    key: &WorkloadKey,
    release: u64,
    deployment: Option<&Deployment>,
) -> StageRelease {
    StageRelease {
        workload: key.workload.clone(),
        release,
        previous: deployment.and_then(|row| row.from_release),
        deployment: deployment.map(|row| row.id),
        artifact: state
            .release(key, release)
            .filter(|row| !row.is_unbuilt())
            .and_then(|row| row.spec.artifact),
    }
}

/// Returns the build that a release waits for or was made by.
pub(super) fn build_of(
    state: &State,
    workload: &Name,
    release: &Release,
    deployment: Option<&Deployment>,
) -> Option<StageBuild> {
    release.spec.build.as_ref()?;
    let artifact = release.spec.artifact.filter(|_| !release.is_unbuilt());
    let cached = || {
        let artifact = artifact?;
        let mut builds = state
            .builds
            .values()
            .rev()
            .filter(|build| build.key.project == release.key.project);
        builds
            .find(|build| {
                build
                    .output
                    .as_ref()
                    .is_some_and(|made| made.artifact == artifact)
            })
            .map(|build| build.id)
    };
    Some(StageBuild {
        workload: workload.clone(),
        id: deployment.and_then(|row| row.build).or_else(cached)?,
        artifact,
    })
}

/// Returns the reason why a protected or frozen environment holds a deployment.
pub(super) fn hold_reason(deployment: &Deployment) -> Option<String> {
    let reason = deployment
        .reason
        .as_ref()
        .filter(|_| deployment.phase == DeploymentPhase::Held)?;
    Some(format!(
        "the deployment of {} is held: {reason}",
        deployment.key
    ))
}

fn rollout(state: &State, key: &WorkloadKey, release: &StageRelease) -> Rollout {
    let row = match release.deployment {
        Some(id) => state.deployments.get(&id),
        None if state
            .workload(key)
            .is_some_and(|workload| workload.stable == Some(release.release)) =>
        {
            return Rollout::Done;
        }
        // The same release was requested before, and its deployment had not ended.
        None => state
            .deployments_of(key)
            .rev()
            .find(|row| row.release == release.release),
    };
    let Some(row) = row else {
        return Rollout::Failed(format!("the deployment of {key} no longer exists"));
    };
    match row.phase {
        DeploymentPhase::Succeeded => Rollout::Done,
        phase if phase.is_final() => {
            let reason = row
                .reason
                .as_ref()
                .map(|reason| format!(": {reason}"))
                .unwrap_or_default();
            Rollout::Failed(format!(
                "the deployment of {key} did not succeed ({}){reason}",
                phase.as_str()
            ))
        }
        _ => hold_reason(row).map_or(Rollout::InProgress, Rollout::Held),
    }
}

/// Returns the changes since the releases were recorded. A held deployment gets its artifact and its previous release
/// only when it starts.
fn updates(stage: &Stage, environment: &Name) -> StageRecord {
    let state = &stage.state;
    let recorded = stage.record();
    let mut record = StageRecord::default();
    let mut is_deployed = true;
    for release in &recorded.releases {
        let key = stage.workload_key(environment, &release.workload);
        is_deployed &= matches!(rollout(state, &key, release), Rollout::Done);
        record.url = record
            .url
            .take()
            .or_else(|| ingress::urls_of(state, &key).into_iter().next());
        let Some(row) = release
            .deployment
            .and_then(|id| state.deployments.get(&id))
            .map(|row| &**row)
        else {
            continue;
        };
        record.releases.extend(
            Some(stage_release(state, &key, release.release, Some(row)))
                .filter(|now| now != release),
        );
        let built_here = state
            .release(&key, release.release)
            .filter(|_| row.build.is_some());
        let build = built_here.and_then(|built| build_of(state, &key.workload, built, Some(row)));
        record
            .builds
            .extend(build.filter(|build| !recorded.builds.contains(build)));
    }
    // Until the rollout ends, the routes may include a domain that it removes.
    record.url = record
        .url
        .take()
        .filter(|_| is_deployed && recorded.url.is_none());
    record
}

async fn follow(stage: &Stage) -> StageResult {
    let environment = stage.environment()?;
    let record = updates(stage, environment);
    if record != StageRecord::default() {
        stage.add(record).await?;
    }
    let mut is_over = true;
    let mut hold = None;
    let mut failures = Vec::new();
    for release in &stage.record().releases {
        match rollout(
            &stage.state,
            &stage.workload_key(environment, &release.workload),
            release,
        ) {
            Rollout::Done => {}
            Rollout::InProgress => is_over = false,
            Rollout::Held(reason) => hold = hold.or(Some(reason)),
            Rollout::Failed(reason) => failures.push((release, reason)),
        }
    }
    // The workloads that only followed their unit do not explain the failure.
    let failure = failures.into_iter().min_by_key(|(release, _)| {
        let reason = deployment_of(stage, release).and_then(|row| row.reason.as_ref());
        matches!(reason, Some(Reason::Aborted { .. }))
    });
    let deployments =
        (stage.record().releases.iter()).filter_map(|release| deployment_of(stage, release));
    let mut hazards: Vec<Hazard> = deployments.flat_map(gates::hazards).collect();
    hazards.dedup();
    match (is_over, failure) {
        (true, _) if !hazards.is_empty() => {
            // The rest of the deploy is requested again after the acceptance.
            Box::pin(abort(stage)).await?;
            Err(StageError::Held(hazards))
        }
        (true, Some((release, reason))) => {
            // The held part of a failed stage must not be approved later.
            Box::pin(abort(stage)).await?;
            fail(stage, release, reason).await
        }
        (true, None) if hold.is_none() => Box::pin(finish(stage, environment)).await,
        _ => stage.set_hold(hold).await,
    }
}

fn deployment_of<'s>(stage: &'s Stage, release: &StageRelease) -> Option<&'s Deployment> {
    let row = stage.state.deployments.get(&release.deployment?)?;
    Some(row)
}

/// Fails the stage because of one workload, and undoes the run, whose check will be skipped. A run is not undone for
/// a workload that it did not change, which it may be repairing, or that a user has deployed since.
async fn fail(stage: &Stage, release: &StageRelease, reason: String) -> StageResult {
    let phase = deployment_of(stage, release).map(|row| row.phase);
    match phase {
        None | Some(DeploymentPhase::Superseded) => Err(StageError::Failed(reason)),
        Some(_) => rollback::begin(stage, reason).await,
    }
}

/// Ends the stage once its jobs have been watched. It fails if a workload does not work, even an unchanged one. Logs
/// the warnings that `optimus deploy` would print.
async fn finish(stage: &Stage, environment: &Name) -> StageResult {
    let state = &stage.state;
    let mut notes = match Box::pin(deploy_jobs::follow(stage, environment)).await? {
        deploy_jobs::Progress::Running => return stage.set_hold(None).await,
        deploy_jobs::Progress::Failed(reason) => return rollback::begin(stage, reason).await,
        deploy_jobs::Progress::Done { warnings } => warnings,
    };
    let mut unhealthy = Vec::new();
    let mut refused = None;
    for release in &stage.record().releases {
        let key = stage.workload_key(environment, &release.workload);
        let Some(row) = state.workload(&key) else {
            continue;
        };
        let workload = view::workload(state, row, stage.now());
        let is_freshly_proven =
            release.deployment.is_some() && workload.replicas_ready >= workload.replicas_desired;
        let observation = stage.deps.telemetry.latest(stage.now());
        let found = problems::of_workload(state, observation.as_deref(), row, stage.now());
        if let Some(problem) = found
            .iter()
            .find(|problem| problem.fails_deploy(is_freshly_proven))
        {
            let reason = format!(
                "{key} is not healthy: {}; next step: {}",
                problem.summary, problem.next_step
            );
            let is_older = problem.since.is_some() && problem.since < stage.record().started_at;
            match is_older && release.deployment.is_none() && uses_changed(stage, &workload.spec) {
                true => notes.push(reason),
                false => unhealthy.push((release, reason)),
            }
        }
        let deployment = workload
            .deployment
            .filter(|row| Some(row.id) == release.deployment);
        match deployment
            .as_ref()
            .and_then(|row| row.first_visit.as_deref())
        {
            Some(FirstVisit::Pending) => return stage.set_hold(None).await,
            Some(FirstVisit::Refused {
                summary,
                next_step,
                fails_deploy,
            }) => {
                let text = format!("{key}: {summary}; next step: {next_step}");
                match fails_deploy {
                    true => refused = Some(text),
                    false => notes.push(text),
                }
            }
            Some(FirstVisit::Unknown | FirstVisit::Answered { .. }) | None => {}
        }
        let analysis_warning = deployment.and_then(|row| row.analysis_warning());
        let warnings = analysis_warning.into_iter().chain(workload.url_warning);
        notes.extend(warnings.map(|warning| format!("{key}: {warning}")));
    }
    let changed_first = unhealthy
        .into_iter()
        .min_by_key(|(release, _)| release.deployment.is_none());
    if let Some((release, reason)) = changed_first {
        return fail(stage, release, reason).await;
    }
    // The previous release may refuse the host too, so this is not rolled back.
    if let Some(reason) = refused {
        return Err(StageError::Failed(reason));
    }
    for note in notes {
        stage.note(format!("Warning: {note}")).await?;
    }
    stage.propose(StageStep::Succeed).await
}

/// Returns whether the stage has deployed a dependency of a workload, and so may have repaired it.
fn uses_changed(stage: &Stage, spec: &WorkloadSpec) -> bool {
    let releases = stage.record().releases.iter();
    let mut changed = releases.filter_map(|release| release.deployment.map(|_| &release.workload));
    changed.any(|name| spec.refers_to(name))
}

/// Aborts the stage's deployments that have not ended. Their workloads keep or return to the previous release.
pub(super) async fn abort(stage: &Stage) -> StageResult {
    let mut releases = stage.record().releases.clone();
    if releases.is_empty() {
        releases = started_releases(stage, &stage.state).unwrap_or_default(); // a refused request started nothing
    }
    let request = DeploymentActionRequest {
        reason: Some(format!("pipeline run {} was stopped", stage.run.number)),
        ..Default::default()
    };
    for release in &releases {
        let Some(row) = release
            .deployment
            .and_then(|id| stage.state.deployments.get(&id))
        else {
            continue;
        };
        // An abort applies to the workload's newest deployment, which may be a user's by now.
        let is_newest = stage
            .state
            .workload(&row.key)
            .is_some_and(|workload| workload.held.or(workload.deployment) == Some(row.id));
        let would_downgrade = |from| {
            optimus_core::deployments::rollback::data_obstacle(&stage.state, &row.key, from)
                .is_some()
        };
        if is_newest
            && row.phase.is_forward()
            && row.prepared
            && row.from_release.is_some_and(would_downgrade)
        {
            let note = format!(
                "Not aborting the deployment of {}, because it may be migrating its data",
                row.key
            );
            stage.note(note).await?;
        } else if is_newest && row.phase.is_forward() {
            let caller = stage.idempotent_caller(&format!("abort {}", release.workload));
            match stage
                .deps
                .api
                .abort_deployment(caller, &row.key, &request)
                .await
                .map_err(StageError::from)
            {
                Err(StageError::Failed(error)) => {
                    stage
                        .note(format!(
                            "Failed to abort the deployment of {}: {error}",
                            row.key
                        ))
                        .await?
                }
                result => result?,
            }
        }
    }
    Ok(())
}
