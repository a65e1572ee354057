//! Preview environments: prepares one for a pull request's run, and removes it when the request closes or expires.
//!
//! Copying secrets and removing a preview use fixed permissions that cover only the preview's environment. They carry
//! out the connection's settings, so they do not depend on the pipeline's role.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use optimus_api_types::pipelines::{GitRef, ISOLATED_ENVIRONMENT, PREVIEW_TEMPLATE_ENVIRONMENT};
use optimus_api_types::v1::{ReadFileRequest, ReadFileResponse, SecretRequest};
use optimus_common::artifact::Digest;
use optimus_common::{Name, Timestamp};
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;
use optimus_core::access::{Permission, Scope};
use optimus_core::previews::{PreviewTarget, confine, inherit, scale_to_zero};
use optimus_core::state::{
    ApplyResult, Command, CommandError, PipelineChange, PipelineError, PipelineRun, Preview,
    SecretKey, SecretScope, State, Volume,
};

use crate::api::{CallError, Caller};
use crate::deps::PipelineDeps;

/// Pause after a pass in which a step failed.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Creates the preview environment of a pull request's run, or extends its expiry, and returns its name. Call it before
/// the run's first write to that environment. It can be repeated.
pub(crate) async fn prepare(deps: &PipelineDeps, run: &PipelineRun) -> Result<Name, CallError> {
    let PreviewTarget {
        project,
        environment,
        fork,
    } = target_of(run)?;
    // The state machine leaves a fork without a preview until its commit is approved.
    propose_change(
        &deps.store,
        &project,
        PipelineChange::OpenPreview { run: run.number },
    )
    .await?;
    if !fork {
        copy_secrets(
            deps,
            &SecretScope {
                project,
                environment: environment.clone(),
            },
        )
        .await?;
    }
    Ok(environment)
}

/// Parses the project file of a pull request or an isolated run, in place of `PipelineApi::read_project_file`. `source`
/// is the file's text, or empty for detection.
///
/// The result targets the preview environment. It has the `[env.preview]` overlay and what it inherits, and lacks the settings that could
/// reach another environment, which its `warnings` name. Build and test jobs must be derived from it too.
pub(crate) async fn read_project(
    deps: &PipelineDeps,
    run: &PipelineRun,
    source: String,
    files: Digest,
) -> Result<ReadFileResponse, CallError> {
    let preview = target_of(run)?;
    let template = template_scope(&run.project);
    // Parsing requires `deploy` in the overlay's environment, but deploys nothing. This caller makes no other call.
    let scopes = [&template.environment, &preview.environment]
        .map(|environment| Scope::Environment(run.project.clone(), environment.clone()));
    let reader = Caller::new(
        &run.project,
        [Permission::Deploy].into_iter().collect(),
        scopes.into(),
    );
    let request = ReadFileRequest {
        source,
        project: template.project.clone(),
        environment: template.environment.clone(),
        files: Some(files),
        volumes_of: Some(preview.environment.clone()),
    };
    let mut response = deps.api.read_project_file(reader, &request).await?;
    let state = deps.store.state();
    let settings = (state.repository(&run.project))
        .filter(|_| run.pull_request.is_some())
        .map(|repository| &repository.settings);
    if let Some(settings) = settings.filter(|settings| settings.previews.inherit == Some(true)) {
        let from = SecretScope {
            project: run.project.clone(),
            environment: settings.environment.clone(),
        };
        let variables = state.environments.get(&template).filter(|_| !preview.fork);
        inherit(
            &state,
            &from,
            variables.map(|row| &row.rules),
            preview.fork,
            &mut response.request,
        );
    }
    response
        .warnings
        .extend(confine(&mut response.request.spec, &preview).map_err(conflict)?);
    if settings.is_some_and(|settings| settings.previews.scale_to_zero == Some(true)) {
        scale_to_zero(&mut response.request.spec);
    }
    Ok(response)
}

/// Returns the only environment that a pull request's run or an isolated run may use.
pub(crate) fn confined_environment(run: &PipelineRun) -> Option<Name> {
    match run.is_isolated() {
        true => Name::new(ISOLATED_ENVIRONMENT).ok(),
        false => run.preview_environment(),
    }
}

fn target_of(run: &PipelineRun) -> Result<PreviewTarget, CallError> {
    let environment = confined_environment(run).ok_or_else(|| {
        conflict(format!(
            "pipeline run {} is not for a pull request",
            run.number
        ))
    })?;
    Ok(PreviewTarget {
        project: run.project.clone(),
        environment,
        fork: run.is_fork(),
    })
}

/// Copies the secrets of the environment `preview`. A value that a user has set in the preview itself stays until the
/// original changes.
async fn copy_secrets(deps: &PipelineDeps, to: &SecretScope) -> Result<(), CallError> {
    let state = deps.store.state();
    let from = template_scope(&to.project);
    let caller = caller_in(to, &[Permission::Secrets]);
    let key = |vault: &SecretScope, name: &str| SecretKey {
        scope: vault.clone(),
        name: name.to_owned(),
    };
    let is_generated = |name: &str| {
        let workloads = state.workloads_in(&from.project, &from.environment);
        let mut releases = workloads.filter_map(|row| state.release(&row.key, row.release));
        optimus_common::spec::database::password_owner(name).is_some()
            || releases.any(|release| release.spec.generated_secrets.contains_key(name))
    };
    let originals: Vec<_> = state
        .secrets_in(&from)
        // Each preview generates its own.
        .filter(|(name, _)| !is_generated(name))
        .filter_map(|(name, row)| Some((name.clone(), row.versions.last()?.clone())))
        .collect();
    for (name, original) in originals {
        let copy = state
            .secrets
            .get(&key(to, &name))
            .and_then(|row| row.versions.last());
        if copy.is_some_and(|copy| copy.created_at > original.created_at) {
            continue;
        }
        let value = deps.secrets.open(&state, &key(&from, &name), &original);
        let value = value.map_err(|error| {
            conflict(format!(
                "failed to decrypt secret {name} of {from}: {error}"
            ))
        })?;
        deps.api
            .set_secret(
                caller.clone(),
                &to.environment,
                &name,
                &SecretRequest {
                    value,
                    restart: false,
                },
            )
            .await?;
    }
    Ok(())
}

/// Removes the previews that are closed or have expired.
pub(crate) struct PreviewTask {
    deps: PipelineDeps,
}

impl PreviewTask {
    pub fn new(deps: PipelineDeps) -> Self {
        PreviewTask { deps }
    }

    /// Takes the next step in a preview's removal, if one is due. The resulting state change triggers the next pass.
    async fn advance(&self, preview: &Preview, now: Timestamp) -> Result<(), CallError> {
        let store = &self.deps.store;
        let scope = scope_of(preview);
        let number = preview.pull_request.number;
        let state = store.state();
        // The pass may have spent a while on other previews.
        let Some(preview) = state.preview(&preview.project, number) else {
            return Ok(());
        };
        let git_ref = GitRef::PullRequest { number };
        let has_run = |test: fn(&PipelineRun) -> bool| {
            state
                .pipeline_runs(&scope.project)
                .any(|run| run.git_ref == git_ref && test(run))
        };
        if preview.removing.is_none() {
            if preview.expires_at <= now && !has_run(PipelineRun::is_live) {
                propose_change(
                    store,
                    &scope.project,
                    PipelineChange::ExpirePreview { number },
                )
                .await?;
            }
            return Ok(());
        }
        // An interrupted stage may still create a workload. The run of a reopened request waits for the removal instead.
        if has_run(|run| run.aborting.is_some()) {
            return Ok(());
        }
        let caller = caller_in(&scope, &[Permission::Remove, Permission::Volumes]);
        let workloads: Vec<_> = state
            .workloads_in(&scope.project, &scope.environment)
            .cloned()
            .collect();
        for workload in &workloads {
            if !workload.removing {
                self.deps
                    .api
                    .remove_workload(caller.clone(), &workload.key)
                    .await?;
            }
        }
        if !workloads.is_empty() {
            return Ok(());
        }
        let volumes = volumes_in(&state, &scope);
        for volume in &volumes {
            // Wait for a node that is down, so that no files are left behind. A removed node will not return.
            let node_is_up = state.nodes.get(&volume.node).map(|node| node.up);
            if node_is_up != Some(false) {
                self.deps
                    .api
                    .remove_volume(caller.clone(), &volume.key, node_is_up.is_some())
                    .await?;
            }
        }
        if !volumes.is_empty() {
            return Ok(());
        }
        propose_change(
            store,
            &preview.project,
            PipelineChange::ForgetPreview { number },
        )
        .await
    }
}

impl LeaderTask for PreviewTask {
    const NAME: &'static str = "previews";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(200),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let previews: Vec<Arc<Preview>> =
            store.state().pipelines.previews.values().cloned().collect();
        let mut next = NextPass::within(Self::PERIOD);
        for preview in previews {
            if let Err(error) = self.advance(&preview, store.env.clock.now()).await {
                tracing::warn!(project = %preview.project, environment = %preview.environment, %error, "failed to remove a preview");
                next = NextPass::after(RETRY_DELAY);
            }
        }
        next
    }

    fn reset(&mut self) {}
}

fn volumes_in(state: &State, scope: &SecretScope) -> Vec<Arc<Volume>> {
    state
        .volumes
        .values()
        .filter(|row| row.key.project == scope.project && row.key.environment == scope.environment)
        .cloned()
        .collect()
}

/// Commits a change that must have an effect. Without one, its log entry would wake the task to propose it again at once.
async fn propose_change(
    store: &Store,
    project: &Name,
    change: PipelineChange,
) -> Result<(), CallError> {
    let transient = |message: String| CallError {
        status: StatusCode::SERVICE_UNAVAILABLE,
        message,
        retryable: true,
        hazards: vec![],
    };
    match store
        .propose_as_leader(Command::Pipeline {
            project: project.clone(),
            change,
        })
        .await
    {
        Ok(ApplyResult::Refused(
            error @ CommandError::Pipeline(PipelineError::PreviewRemoving(_)),
        )) => Err(transient(error.to_string())),
        Ok(ApplyResult::Refused(error)) => Err(conflict(error.to_string())),
        Ok(ApplyResult::Unchanged { .. }) => Err(transient(
            "the preview's runs do not allow the change yet".to_owned(),
        )),
        Ok(ApplyResult::Done { .. } | ApplyResult::Deployed { .. }) => Ok(()),
        Err(error) => Err(transient(error.to_string())),
    }
}

fn conflict(message: String) -> CallError {
    CallError {
        status: StatusCode::CONFLICT,
        message,
        retryable: false,
        hazards: vec![],
    }
}

fn caller_in(scope: &SecretScope, permissions: &[Permission]) -> Caller {
    let scopes = vec![Scope::Environment(
        scope.project.clone(),
        scope.environment.clone(),
    )];
    Caller::new(
        &scope.project,
        permissions.iter().copied().collect(),
        scopes,
    )
}

fn scope_of(preview: &Preview) -> SecretScope {
    SecretScope {
        project: preview.project.clone(),
        environment: preview.environment.clone(),
    }
}

fn template_scope(project: &Name) -> SecretScope {
    SecretScope {
        project: project.clone(),
        environment: Name::new(PREVIEW_TEMPLATE_ENVIRONMENT).expect("the literal is a valid name"),
    }
}
