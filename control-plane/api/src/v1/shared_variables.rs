//! The handler that changes the variables which the workloads of an environment share.

use axum::response::Response;
use optimus_api_types::project_setup::{SharedVariablesRequest, SharedVariablesResponse};
use optimus_common::environment::EnvironmentRules;
use optimus_common::reason::code;
use optimus_common::spec::overrides::Change;
use optimus_common::spec::{ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::settings::shared;
use optimus_core::state::{Command, Release};

use super::environments::{check_rules, environment_key, environment_scope};
use super::settings::read_body;
use super::{deploy, followers};
use crate::auth::Permission;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Maximum number of names in one request.
const NAMES_MAX: usize = 500;

/// Change the variables that an environment's workloads share, now and when they are created. Databases get none.
///
/// The change is atomic. A workload keeps a value of its own. The variables of the environment `preview` are those of
/// previews. A protected environment also requires the `environments:admin` permission.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/variables", tag = "environments",
    operation_id = "update_shared_variables", params(ChangeQuery), request_body = SharedVariablesRequest,
    responses((status = 200, body = SharedVariablesResponse)))]
pub(crate) async fn update_shared_variables(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = environment_key(&ctx)?;
    let (bytes, request) = read_body::<SharedVariablesRequest>(&mut ctx).await?;
    if !(1..=NAMES_MAX).contains(&(request.set.len() + request.unset.len() + request.secrets.len()))
    {
        return Err(ApiError::bad_request(format!(
            "`set`, `unset` and `secrets` must have 1 to {NAMES_MAX} names together"
        )));
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let mut warnings = Vec::new();
    let mut changed: Vec<WorkloadKey> = Vec::new();
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let row = state.environments.get(&key);
        let before = row.map_or_else(EnvironmentRules::default, |row| row.rules.clone());
        // Otherwise a user could approve their own variables as part of another user's deploy.
        if before.protected {
            ctx.require(Permission::Environments, &environment_scope(&key))?;
        }
        let rules = shared::apply_to_rules(&before, &request);
        check_rules(&rules)?;
        let if_revision = Some(row.map_or(0, |row| row.revision));
        let mut commands = vec![Command::SetEnvironment {
            key: key.clone(),
            rules,
            if_revision,
        }];
        let releases = (state.workloads_in(&key.project, &key.environment))
            .filter(|row| !row.removing)
            .filter_map(|row| state.edit_base(&row.key))
            .filter(|release| shared::is_shared_with(&release.spec));
        for base in releases {
            let mut wanted = WorkloadSpec::clone(&base.spec);
            let kept = shared::apply_to_workload(&before, &request, base.file_spec(), &mut wanted);
            if !kept.is_empty() {
                warnings.push(format!(
                    "{} keeps its own value of {}",
                    base.key.workload,
                    kept.join(", ")
                ));
            }
            let change = change_to(base, &wanted, &request.secrets)?;
            if !change.set.is_empty() {
                changed.push(base.key.clone());
                commands.push(Command::Override {
                    key: base.key.clone(),
                    based_on: base.number,
                    change: Box::new(change),
                    deployment: DeploymentId(ctx.store().env.new_id()),
                });
            }
        }
        let mut edit = optimus_core::admission::Request::from(Command::Batch(commands));
        warnings.extend(followers::follow_edit(&ctx, state, &mut edit, &changed));
        Ok(edit)
    })
    .await?;
    let workloads = changed.into_iter().map(|key| key.workload).collect();
    committed.respond(
        &ctx,
        &SharedVariablesResponse {
            workloads,
            warnings,
            index: committed.index(),
            hazards: committed.hazards.clone(),
        },
    )
}

fn change_to(
    base: &Release,
    wanted: &WorkloadSpec,
    secrets: &[String],
) -> Result<Change, ApiError> {
    let mut change = Change::new(&base.spec, base.overrides.as_deref(), wanted, &[])
        .map_err(|detail| ApiError::invalid(code::INVALID_SPEC, detail, vec![]))?;
    // Naming a secret selects its newest version.
    let used = secrets.iter().filter(|name| wanted.secrets.contains(name));
    change
        .set
        .extend(used.map(|name| format!("secrets.{name}")));
    let project = ProjectSpec {
        project: base.key.project.clone(),
        environment: base.key.environment.clone(),
        workloads: [(base.key.workload.clone(), change.spec.clone())].into(),
    };
    deploy::check_spec(&project)?;
    Ok(change)
}
