//! Handlers for managed databases. A shell, a dump and an import are `:exec` sessions in the database's replica.

use std::ops::Bound;

use axum::response::Response;
use optimus_api_types::v1::{ActionResponse, Database, DatabaseUrl, DatabaseUsage, Page};
use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::spec::SecretGenerator;
use optimus_common::spec::database::{command, password_secret};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::databases;
use optimus_core::replication::Replication;
use optimus_core::state::{
    ApplyResult, Command, DatabaseChange, PairChange, PairRequest, SecretKey, State,
};
use optimus_insight::view;

use super::actions::{commit_action_with, read_empty_body};
use super::attach::call_agent;
use super::workloads::parse_key;
use super::{ReadQuery, ScopedQuery};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

pub(super) fn find(ctx: &Ctx, state: &State, key: &WorkloadKey) -> Result<Database, ApiError> {
    view::database(state, key, ctx.store().env.clock.now()).ok_or_else(|| {
        ApiError::not_found(format!("there is no database {key}"))
            .hint("`optimus db` lists the databases")
    })
}

/// List managed databases by project, environment and name.
#[utoipa::path(get, path = "/v1/databases", tag = "databases", operation_id = "list_databases", params(ScopedQuery),
    responses((status = 200, body = Page<Database>)))]
pub(crate) async fn list_databases(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "databases")?;
    let after = request.after.as_deref().map(parse_key).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let keys = state
        .workloads
        .range((from, Bound::Unbounded))
        .map(|(key, _)| key)
        .filter(|key| {
            query.matches_environment(&key.project, &key.environment)
                && ctx.can_see(key)
                && databases::release(&state, key).is_some()
        });
    let page = request.list(state.index, keys, ToString::to_string, |key| {
        view::database(&state, key, now)
    })?;
    ctx.page(&page)
}

/// Get a database, with its size and connections.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/databases/{workload}", tag = "databases",
    operation_id = "get_database", params(ReadQuery), responses((status = 200, body = Database)))]
pub(crate) async fn get_database(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    let mut database = find(&ctx, &state, &key)?;
    if let Some(output) = info(&ctx, &state, &key).await {
        let mut lines = output.lines();
        let version = lines.find_map(|line| line.strip_prefix("version "));
        database.running_version = version.filter(|text| is_version(text)).map(str::to_owned);
        database.usage = usage(&output);
    }
    ctx.json(state.index, &database)
}

/// Returns the output of the script's `info`: a line with the version, and one with numbers.
async fn info(ctx: &Ctx, state: &State, key: &WorkloadKey) -> Option<String> {
    let request = AttachRequest::Exec {
        argv: command(&["info"]),
        terminal: None,
    };
    let (exit, output) = call_agent(ctx, databases::ready_replica(state, key)?, &request)
        .await
        .ok()?;
    String::from_utf8(output)
        .ok()
        .filter(|_| exit == AttachExit::Code(0))
}

/// A viewer must get no other text from the replica.
fn is_version(text: &str) -> bool {
    (1..=16).contains(&text.len()) && text.chars().all(|c| c.is_ascii_digit() || c == '.')
}

fn usage(output: &str) -> Option<DatabaseUsage> {
    let mut numbers = output
        .lines()
        .last()?
        .split(' ')
        .map(|number| number.parse().ok());
    Some(DatabaseUsage {
        bytes: numbers.next()??,
        connections: numbers.next()??,
        max_connections: numbers.next()??,
        lag_bytes: numbers.next().flatten(),
    })
}

/// Get a database's connection URL, which contains its password. The request is recorded in the audit log.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/databases/{workload}:url", tag = "databases",
    operation_id = "reveal_database_url", responses((status = 200, body = DatabaseUrl)))]
pub(crate) async fn reveal_url(mut ctx: Ctx) -> Result<Response, ApiError> {
    read_empty_body(&mut ctx).await?;
    let key = ctx.workload_key()?;
    let state = ctx.store().read().await?;
    let engine = find(&ctx, &state, &key)?.engine;
    let secret = SecretKey::for_workload(&key, &password_secret(&key.workload));
    let version = state
        .secrets
        .get(&secret)
        .and_then(|row| row.versions.last());
    let version = version
        .ok_or_else(|| ApiError::conflict(format!("{key} has no password; deploy it again")))?;
    let password = ctx
        .shared
        .deps
        .secrets
        .open(&state, &secret, version)
        .map_err(|error| ApiError::conflict(error.to_string()))?;
    // On a node without private networks, the database has a port of the loopback interface.
    let host_port = state
        .allocs_of(&key)
        .filter(|alloc| alloc.run)
        .find_map(|alloc| alloc.ports.first());
    let url = match host_port {
        Some((_, port)) => engine.url(password.reveal(), "127.0.0.1", *port),
        None => engine.url(
            password.reveal(),
            key.workload.as_str(),
            engine.facts().port,
        ),
    };
    let reveal = Command::Database {
        key: key.clone(),
        change: DatabaseChange::RevealUrl,
    };
    match ctx.store().propose(reveal).await? {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => ctx.json(state.index, &DatabaseUrl { url }),
    }
}

/// Replace a database's password. The database applies it first, and then the workloads that refer to it are restarted.
/// The rotation continues after a failure of any node; `rotating_since` is unset once the database has confirmed it.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/databases/{workload}:rotate-password", tag = "databases",
    operation_id = "rotate_database_password", params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn rotate_password(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = read_empty_body(&mut ctx).await?;
    let key = ctx.workload_key()?;
    ctx.require(Permission::Restart, &Scope::for_workload(&key))?;
    find(&ctx, &*ctx.store().read().await?, &key)?;
    let env = ctx.store().env.clone();
    let secrets = ctx.shared.deps.secrets.clone();
    commit_action_with(ctx, &body, move |state| {
        let secret = SecretKey::for_workload(&key, &password_secret(&key.workload));
        let password = SecretGenerator::PASSWORD.generate(|bytes| env.entropy.fill(bytes));
        let (sealed, data_key) = secrets
            .seal(state, &secret, &password)
            .map_err(|error| ApiError::conflict(error.to_string()))?;
        let change = DatabaseChange::RotatePassword {
            sealed,
            data_key,
            deployment: DeploymentId(env.new_id()),
        };
        Ok(Command::Database { key, change })
    })
    .await
}

/// Make the standby the primary, without losing a commit. Clients are disconnected, and unlogged tables are emptied.
/// `replication.state` is `switching` until the attempt ends. It has succeeded if `replication.epoch` then exceeds the
/// response's `index`, and `replication.last_handover.succeeded` is true.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/databases/{workload}:switchover", tag = "databases",
    operation_id = "switch_over_database", params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn switch_over(ctx: Ctx) -> Result<Response, ApiError> {
    change_roles(ctx, |replication| {
        replication.check_switchover()?;
        Ok(PairChange::Request(Some(PairRequest::Switchover)))
    })
    .await
}

/// Force the promotion of a standby that may lack commits, which are then lost. It is possible only while
/// `replication.promotion_risk` is set. Follow it like a switchover.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/databases/{workload}:promote", tag = "databases",
    operation_id = "promote_database_standby", params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn promote_standby(ctx: Ctx) -> Result<Response, ApiError> {
    change_roles(ctx, |replication| {
        replication.check_forced_promotion()?;
        Ok(PairChange::Transition(replication.forced_transition()))
    })
    .await
}

async fn change_roles(
    mut ctx: Ctx,
    decide: fn(Replication<'_>) -> Result<PairChange, String>,
) -> Result<Response, ApiError> {
    const HINT: &str = "`optimus db` shows the roles, and whether the standby is in sync";
    let body = read_empty_body(&mut ctx).await?;
    let key = ctx.workload_key()?;
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &body)?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        find(&ctx, state, &key)?;
        let replication = Replication::of(state, &key).ok_or_else(|| {
            ApiError::conflict(format!("{key} has no standby, or is stopped"))
                .hint("set `standby = true` for a PostgreSQL database, and deploy it")
        })?;
        let change = DatabaseChange::Pair {
            version: replication.pair.version,
            change: decide(replication).map_err(|cause| ApiError::conflict(cause).hint(HINT))?,
        };
        Ok(Command::Database {
            key: key.clone(),
            change,
        })
    })
    .await?;
    if !committed.has_changed() {
        return Err(
            ApiError::conflict(format!("another change of the roles of {key} came first"))
                .hint(HINT),
        );
    }
    let response = ActionResponse {
        index: committed.index(),
        deployment: None,
        changed: true,
        report: None,
        others: vec![],
        hazards: vec![],
    };
    committed.respond(&ctx, &response)
}
