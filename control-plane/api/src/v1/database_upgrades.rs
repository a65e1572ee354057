//! The handler that changes a database's version. It runs the checks that need the server, and core runs the others.

use axum::response::Response;
use optimus_api_types::v1::{ActionResponse, UpgradeDatabaseRequest};
use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::spec::database::command;
use optimus_common::spec::{ProjectSpec, WorkloadSpec};
use optimus_common::{Bytes, DeploymentId, WorkloadKey, WorkloadText};
use optimus_core::databases::{self, upgrade};
use optimus_core::state::{
    Alloc, Command, CommandError, DatabaseChange, DatabaseError, State, UpgradeChange,
};

use super::actions::commit_action_with;
use super::attach::call_agent;
use super::deploy::check_spec;
use super::image_declarations;
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;

/// The free space that an upgrade needs, as a multiple of the data: for a dump and for the new data.
const SPACE_FACTOR: u64 = 2;

/// Upgrade a database, revert an upgrade, or remove the old data. This also needs the `deploy` permission and, in a
/// protected or frozen environment, `environments:admin`. A change of the major version continues after a failure of any
/// server, and `upgrade.phase` of the database shows its progress. With `dry_run`, only the checks run.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/databases/{workload}:upgrade", tag = "databases",
    operation_id = "upgrade_database", params(ChangeQuery), request_body = Option<UpgradeDatabaseRequest>,
    responses((status = 200, body = ActionResponse)))]
pub(crate) async fn upgrade_database(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let request: UpgradeDatabaseRequest = match bytes.is_empty() {
        true => UpgradeDatabaseRequest::default(),
        false => json::parse(&bytes)?,
    };
    let query: ChangeQuery = ctx.query()?;
    let state = ctx.store().read().await?;
    let scope = Scope::Environment(key.project.clone(), key.environment.clone());
    ctx.require(Permission::Deploy, &scope)?;
    // The releases of an upgrade cannot wait for an approval while the database is down.
    if state.rules_of(&key).is_some_and(|rules| rules.may_hold()) {
        ctx.require(Permission::Environments, &scope)?;
    }
    super::databases::find(&ctx, &state, &key)?;
    if !request.revert && upgrade::in_progress(&state, &key).is_some() {
        return Err(CommandError::from(DatabaseError::Upgrading(key)).into());
    }
    let deployment = DeploymentId(ctx.store().env.new_id());
    let UpgradeDatabaseRequest {
        to,
        image,
        rehearse,
        revert,
        remove_old_data,
    } = request;
    let change = match (to, image, revert, remove_old_data) {
        (Some(version), image, false, false) => {
            check_new_spec(&state, &key, &version, image.as_deref())?;
            check_server(&ctx, &state, &key, SPACE_FACTOR + u64::from(rehearse)).await?;
            UpgradeChange::Start { version, image }
        }
        (None, None, true, false) => {
            check_old_data(&ctx, &state, &key).await?;
            UpgradeChange::Revert { deployment }
        }
        (None, None, false, true) => {
            if !query.dry_run {
                delete_old_data(&ctx, &state, &key).await?;
            }
            UpgradeChange::OldDataRemoved
        }
        (None, None, false, false) => {
            image_declarations::pull_newest(&ctx, &state, &key).await?;
            UpgradeChange::Update { deployment }
        }
        _ => {
            return Err(ApiError::bad_request(
                "specify at most one of `to`, `revert` and `remove_old_data`, and `image` only with `to`",
            ));
        }
    };
    let change = DatabaseChange::Upgrade(change);
    commit_action_with(ctx, &bytes, |_| Ok(Command::Database { key, change })).await
}

/// Checks the new version's spec as a deploy would.
fn check_new_spec(
    state: &State,
    key: &WorkloadKey,
    version: &str,
    image: Option<&str>,
) -> Result<(), ApiError> {
    let server = upgrade::plan(state, key, version, image).map_err(|why| {
        let key = key.clone();
        CommandError::from(DatabaseError::Upgrade { key, why })
    })?;
    let release = databases::release(state, key)
        .ok_or_else(|| CommandError::from(DatabaseError::NotADatabase(key.clone())))?;
    let mut spec = WorkloadSpec::clone(&release.spec);
    upgrade::set_server(&mut spec, &server);
    if let Some(refusal) = state.policy_refuses_deploy(key, &spec) {
        return Err(refusal.into());
    }
    check_spec(&ProjectSpec {
        project: key.project.clone(),
        environment: key.environment.clone(),
        workloads: [(key.workload.clone(), spec)].into(),
    })
}

/// Checks that a dump would have everything, and that the volume has `factor` times the data's size free.
async fn check_server(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    factor: u64,
) -> Result<(), ApiError> {
    let replica = databases::ready_replica(state, key)
        .ok_or_else(|| CommandError::from(DatabaseError::NotReady(key.clone())))?;
    let line = run_script(ctx, replica, "upgrade-check").await?;
    let (size, free) = line
        .split_once(' ')
        .and_then(|(size, free)| size.parse::<u64>().ok().zip(free.parse::<u64>().ok()))
        .ok_or_else(|| ApiError::conflict(format!("{key} did not report its size")))?;
    let needed = size.saturating_mul(factor);
    if free >= needed {
        return Ok(());
    }
    let detail = format!(
        "the upgrade needs {} of free space in the volume of {key}, which has {}",
        Bytes(needed).human(),
        Bytes(free).human()
    );
    Err(ApiError::conflict(detail).hint("free space on its node, or raise the database's `size`"))
}

/// Refuses a revert that would restart a serving database in vain. One that is not ready can always try.
async fn check_old_data(ctx: &Ctx, state: &State, key: &WorkloadKey) -> Result<(), ApiError> {
    if let Some(last) = state.databases.upgrades.get(key)
        && last.phase.is_final()
        && let Some(old) = &last.old_data
        && let Some(replica) = databases::ready_replica(state, key)
        && replica.node == old.node
    {
        run_script(ctx, replica, "upgrade-check-revert").await?;
    }
    Ok(())
}

/// Deletes the old data in each instance. Files on a node that no longer has one stay until the volume is deleted.
async fn delete_old_data(ctx: &Ctx, state: &State, key: &WorkloadKey) -> Result<(), ApiError> {
    databases::ready_replica(state, key)
        .ok_or_else(|| CommandError::from(DatabaseError::NotReady(key.clone())))?;
    let instances: Vec<_> = state.allocs_of(key).filter(|alloc| alloc.run).collect();
    for instance in instances {
        run_script(ctx, instance, "upgrade-remove-old-data").await?;
    }
    Ok(())
}

/// Returns the last line of a subcommand's output, which is the cause if it fails.
async fn run_script(ctx: &Ctx, replica: &Alloc, subcommand: &str) -> Result<String, ApiError> {
    let request = AttachRequest::Exec {
        argv: command(&[subcommand]),
        terminal: None,
    };
    let (exit, output) = call_agent(ctx, replica, &request).await?;
    let output = String::from_utf8_lossy(&output);
    let line = output.lines().last().unwrap_or_default().to_owned();
    match exit {
        AttachExit::Code(0) => Ok(line),
        AttachExit::Error(why) => Err(ApiError::conflict(why)),
        _ if line.starts_with("unknown command") => Err(ApiError::conflict(
            "only PostgreSQL has major upgrades, and only on a node whose agent is upgraded",
        )),
        _ => Err(ApiError::conflict(WorkloadText::from(line).to_string())),
    }
}
