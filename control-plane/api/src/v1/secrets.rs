//! Handlers for setting, listing and removing secrets. Values are never returned.

use axum::http::StatusCode;
use axum::response::Response;
use optimus_api_types::project_setup::CopySecretRequest;
use optimus_api_types::v1::{self, Page, RemoveResponse, SecretRequest, SecretResponse};
use optimus_common::secret::SecretValue;
use optimus_common::spec::database::password_owner;
use optimus_common::text::counted;
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::admission;
use optimus_core::state::{
    ApplyResult, Command, CommandError, Deployment, SecretKey, SecretScope, State,
};
use optimus_insight::view;
use serde::Deserialize;
use utoipa::IntoParams;
use zeroize::Zeroizing;

use super::{ReadQuery, ScopedQuery, actions};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, as_caller, commit};
use crate::request::context::Ctx;
use crate::request::host_access;
use crate::request::idempotency::RequestFingerprint;

/// Maximum number of workloads that an error message names.
const WORKLOADS_NAMED_MAX: usize = 10;

/// Returns the key of a secret that users may write.
fn secret_key(ctx: &Ctx) -> Result<SecretKey, ApiError> {
    check_name(unchecked_key(ctx)?)
}

/// Like [`secret_key`], but also accepts a database's password, which is listed with the other secrets.
fn listed_secret_key(ctx: &Ctx) -> Result<SecretKey, ApiError> {
    let key = unchecked_key(ctx)?;
    match password_owner(&key.name) {
        Some(_) => Ok(key),
        None => check_name(key),
    }
}

fn unchecked_key(ctx: &Ctx) -> Result<SecretKey, ApiError> {
    let scope = SecretScope {
        project: ctx.name("project")?,
        environment: ctx.name("env")?,
    };
    let name = ctx.param("secret")?.to_owned();
    Ok(SecretKey { scope, name })
}

pub(super) fn check_name(key: SecretKey) -> Result<SecretKey, ApiError> {
    match optimus_common::spec::secret_name_error(&key.name) {
        None => Ok(key),
        Some(reason) => Err(ApiError::bad_request(reason)),
    }
}

fn to_api(state: &State, key: &SecretKey) -> Result<v1::Secret, ApiError> {
    let row = state
        .secrets
        .get(key)
        .ok_or_else(|| ApiError::from(CommandError::NoSuchSecret(key.clone())))?;
    Ok(view::secret(state, key, row))
}

/// List secrets by project, environment and name, with their versions and the workloads that use them. Values are never
/// returned.
#[utoipa::path(get, path = "/v1/secrets", tag = "secrets", operation_id = "list_secrets", params(ScopedQuery),
    responses((status = 200, body = Page<v1::Secret>)))]
pub(crate) async fn list_secrets(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "secrets")?;
    let invalid_token = || ApiError::bad_request("query: invalid page_token");
    let parse = |text: &str| {
        let mut parts = text.splitn(3, '/');
        let mut name = || {
            parts
                .next()
                .and_then(|part| Name::new(part).ok())
                .ok_or_else(invalid_token)
        };
        let scope = SecretScope {
            project: name()?,
            environment: name()?,
        };
        Ok::<_, ApiError>(SecretKey {
            scope,
            name: parts.next().ok_or_else(invalid_token)?.to_owned(),
        })
    };
    let after = request.after.as_deref().map(parse).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
    let is_selected = |SecretKey {
                           scope:
                               SecretScope {
                                   project,
                                   environment,
                               },
                           ..
                       }: &SecretKey| {
        query.matches_environment(project, environment)
            && ctx.principal().can_see(project, environment)
    };
    let rows = state
        .secrets
        .range((from, std::ops::Bound::Unbounded))
        .filter(|(key, _)| is_selected(key));
    let page = request.list(
        state.index,
        rows,
        |(key, _)| format!("{}/{}", key.scope, key.name),
        |(key, row)| Some(view::secret(&state, key, row)),
    )?;
    ctx.page(&page)
}

/// Get a secret, without its value.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/secrets/{secret}", tag = "secrets", operation_id = "get_secret",
    params(ReadQuery), responses((status = 200, body = v1::Secret)))]
pub(crate) async fn get_secret(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = listed_secret_key(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&state, &key)?)
}

/// Parses the body. Error messages never quote its contents.
fn parse_request(bytes: &[u8]) -> Result<SecretRequest, ApiError> {
    serde_json::from_slice(bytes).map_err(|_| {
        let value = serde_json::from_slice::<serde_json::Value>(bytes)
            .ok()
            .and_then(|body| body.get("value")?.as_str().map(str::to_owned));
        match value.map(SecretValue::new) {
            Some(Err(error)) => ApiError::bad_request(error.to_string()),
            _ => ApiError::bad_request(
                "the request body must be {\"value\": TEXT}, optionally with \"restart\": true",
            ),
        }
    })
}

/// Set a secret. Setting the same value again creates no new version. A running workload keeps its version until it is
/// deployed or restarted.
#[utoipa::path(put, path = "/v1/projects/{project}/envs/{env}/secrets/{secret}", tag = "secrets", operation_id = "set_secret",
    params(ChangeQuery), request_body = SecretRequest, responses((status = 200, body = SecretResponse)))]
pub(crate) async fn set_secret(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = secret_key(&ctx)?;
    let body = ctx.take_body();
    let bytes = Zeroizing::new(json::body_bytes(&ctx.parts.headers, body, false).await?);
    let SecretRequest { value, restart } = parse_request(&bytes)?;
    if restart {
        ctx.require(
            Permission::Restart,
            &Scope::Environment(key.scope.project.clone(), key.scope.environment.clone()),
        )?;
    }
    let query: ChangeQuery = ctx.query()?;
    let secrets = ctx.shared.deps.secrets.clone();
    // The stored request fingerprint must reveal nothing about the value.
    let fingerprint = RequestFingerprint::from_request(&ctx, &secrets.keyed_digest(&bytes))?;
    let mut rollout = Rollout::default();
    let mut is_new_value = None;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let newest = state.secrets.get(&key).and_then(|row| row.versions.last());
        // A value that was rolled back gets a new version, which is how a user asks for it again.
        let is_stored = !is_rolled_back(state, &key)
            && newest.is_some_and(|version| {
                secrets
                    .open(state, &key, version)
                    .is_ok_and(|stored| stored == value)
            });
        is_new_value = Some(!is_stored);
        let mut commands = Vec::new();
        if !is_stored {
            let (sealed, data_key) = (secrets.seal(state, &key, &value))
                .map_err(|e| ApiError::conflict(e.to_string()))?;
            commands.push(Command::SetSecret {
                key: key.clone(),
                sealed,
                data_key,
            });
        }
        if restart {
            let planned = Rollout::plan(&ctx, state, &key, &mut commands);
            if !query.dry_run {
                rollout = planned;
            }
        }
        let mut commands = commands.into_iter();
        Ok(commands.next().map(|first| {
            let mut request = admission::Request::from(first);
            request.change.then.extend(commands);
            request
        }))
    })
    .await?;
    let mut secret = to_api(&committed.state, &key)?;
    let Rollout {
        restarted,
        refreshed,
        started,
    } = rollout;
    // The restarts are separate log entries while a server of the previous release runs.
    let latest = match started.is_empty() {
        true => committed.state.clone(),
        false => ctx.store().read().await?,
    };
    let mut deployments = Vec::new();
    if restart && !query.dry_run {
        let visible = rollouts(&latest, &key, &started).filter(|row| ctx.can_see(&row.key));
        deployments.extend(visible.map(|row| view::deployment(&latest, row)));
    }
    // The state may include later writes, whose versions the caller must not take for its own.
    if let Some(row) = committed.state.secrets.get(&key)
        && let Some(own) = row.versions.iter().rfind(|version| {
            secrets
                .open(&committed.state, &key, version)
                .is_ok_and(|stored| stored == value)
        })
    {
        secret.etag = secret.etag.take().filter(|_| own.number == row.newest);
        secret.version = own.number;
        secret.versions.retain(|kept| kept.version <= own.number);
    }
    if query.dry_run {
        secret.etag = None;
    }
    let index = committed.index();
    let changed = is_new_value.unwrap_or_else(|| committed.has_changed());
    committed.respond(
        &ctx,
        &SecretResponse {
            index,
            changed,
            secret,
            restarted,
            refreshed,
            deployments,
            hazards: committed.hazards.clone(),
        },
    )
}

/// The workloads that get a secret's newest version at once.
#[derive(Default)]
struct Rollout {
    restarted: Vec<Name>,
    refreshed: Vec<Name>,
    started: Vec<DeploymentId>,
}

impl Rollout {
    /// Adds to `commands` those that update the readers which are outdated after them. A reader that the caller may not
    /// update, or that cannot be updated now, is left out.
    fn plan(ctx: &Ctx, state: &State, key: &SecretKey, commands: &mut Vec<Command>) -> Rollout {
        let env = &ctx.store().env;
        let mut after = state.clone();
        for command in commands.iter() {
            after.simulate(command.clone(), env.clock.now());
        }
        let mut rollout = Rollout::default();
        let Ok(secret) = to_api(&after, key) else {
            return rollout;
        };
        for reader in (secret.readers.iter())
            .filter(|reader| reader.version.is_some_and(|own| own < secret.version))
        {
            let (project, environment) = (key.scope.project.clone(), key.scope.environment.clone());
            let workload = WorkloadKey {
                project,
                environment,
                workload: reader.workload.clone(),
            };
            let deployment = DeploymentId(env.new_id());
            let command = after.secret_rollout(workload, &key.name, deployment);
            let updated = match command {
                Command::Restart { .. } => &mut rollout.restarted,
                _ => &mut rollout.refreshed,
            };
            let Ok(command) =
                host_access::authorize(ctx, state, command).map(|command| as_caller(ctx, command))
            else {
                continue;
            };
            if !matches!(
                after.simulate(command.clone(), env.clock.now()),
                ApplyResult::Refused(_)
            ) {
                updated.push(reader.workload.clone());
                rollout.started.push(deployment);
                commands.push(command);
            }
        }
        rollout
    }
}

/// Returns the deployments that were `started`, and those of an earlier request that still roll out the newest version.
fn rollouts<'s>(
    state: &'s State,
    key: &'s SecretKey,
    started: &'s [DeploymentId],
) -> impl Iterator<Item = &'s Deployment> {
    let newest = state.secrets.get(key).map(|row| row.newest);
    let readers = state.workloads_in(&key.scope.project, &key.scope.environment);
    let deployments = readers.flat_map(|row| state.deployments_of(&row.key));
    deployments.map(|row| &**row).filter(move |row| {
        let release = state.release(&row.key, row.release);
        let version = release.and_then(|release| release.secrets.get(&key.name).copied());
        let is_rolling_out = row.phase.is_forward() && version.is_some() && version == newest;
        is_rolling_out || started.contains(&row.id)
    })
}

/// Returns whether a workload keeps an older version of a secret, because the newest was rolled back.
fn is_rolled_back(state: &State, key: &SecretKey) -> bool {
    let workloads = state.workloads_in(&key.scope.project, &key.scope.environment);
    let mut releases = workloads.filter_map(|row| state.release(&row.key, row.release));
    releases.any(|release| {
        state
            .withheld_secrets(release)
            .any(|name| *name == key.name)
    })
}

#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveSecretQuery {
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// Remove the secret even if earlier releases or backups need it. A rollback or a restore then fails.
    #[serde(default)]
    force: bool,
}

/// Remove a secret that no kept release needs, and all its versions.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}/secrets/{secret}", tag = "secrets", operation_id = "remove_secret",
    params(RemoveSecretQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_secret(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = listed_secret_key(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let RemoveSecretQuery { dry_run, force } = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let mut in_use_hint = None;
    let committed = commit(&ctx, fingerprint, &ChangeQuery { dry_run }, |state| {
        // The command itself rejects a secret that is missing or in use, with or without `force`.
        if !force && state.secrets.contains_key(&key) && state.secret_user(&key).is_none() {
            check_backups(state, &key)?;
            check_kept_releases(state, &key)?;
        }
        in_use_hint = hint_for_secret_in_use(state, &key);
        Ok(Command::RemoveSecret { key })
    })
    .await;
    let committed = committed.map_err(|error| match in_use_hint {
        Some(hint) if error.status == StatusCode::CONFLICT => error.hint(hint),
        _ => error,
    })?;
    committed.respond_removed(&ctx)
}

/// Returns the commands that remove a secret which a workload uses.
fn hint_for_secret_in_use(state: &State, key: &SecretKey) -> Option<String> {
    let workload = &state.secret_user(key)?.key;
    let spec = &state.edit_base(workload)?.spec;
    let name = &key.name;
    let mut references = spec.runtime.env_references.iter();
    let variable = references.find(|(_, secrets)| secrets.contains(name));
    let step = match variable {
        _ if password_owner(name).as_ref() == Some(&workload.workload) => {
            format!("delete the database with `optimus db rm {workload}`")
        }
        _ if spec.secrets.contains(name) => {
            format!("run `optimus unset {workload} --secret {name}`")
        }
        Some((variable, _)) => format!("run `optimus unset {workload} {variable}`"),
        None if spec.all_secrets().contains(name) => format!("deploy {workload} without it"),
        None => format!("wait until a deployment of {workload} succeeds"),
    };
    // The earlier releases still need the secret.
    Some(format!(
        "{step}, then `optimus secret rm {}/{name} --force`",
        key.scope
    ))
}

/// Rejects the removal of a credential without which backups can be neither taken nor restored.
fn check_backups(state: &State, key: &SecretKey) -> Result<(), ApiError> {
    let workloads = state.backups_needing_secret(key);
    let Some((first, others)) = workloads.split_first() else {
        return Ok(());
    };
    let others = match others.len() {
        0 => String::new(),
        count => format!(" and {}", counted(count, "other workload")),
    };
    Err(ApiError::conflict(format!(
        "secret {key} opens the bucket with the backups of {first}{others}, which would become unreachable"
    ))
    .hint("to replace the credential, use `optimus secret set`; to remove it regardless, pass --force"))
}

/// Rejects the removal of a secret that a rollback could need.
fn check_kept_releases(state: &State, key: &SecretKey) -> Result<(), ApiError> {
    let releases = state.secret_releases(key);
    if releases.is_empty() {
        return Ok(());
    }
    let describe = |(workload, numbers): (&Name, &Vec<u64>)| {
        let noun = if numbers.len() == 1 {
            "release"
        } else {
            "releases"
        };
        format!(
            "{workload} {noun} {}",
            numbers
                .iter()
                .map(u64::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        )
    };
    let mut named: Vec<String> = releases
        .iter()
        .take(WORKLOADS_NAMED_MAX)
        .map(describe)
        .collect();
    if releases.len() > WORKLOADS_NAMED_MAX {
        named.push(format!(
            "and {}",
            counted(releases.len() - WORKLOADS_NAMED_MAX, "more workload")
        ));
    }
    Err(ApiError::conflict(format!(
        "secret {key} is needed to roll back to {}",
        named.join("; ")
    ))
    .hint(format!(
        "to remove it and give up those rollbacks: `optimus secret rm {}/{} --force`",
        key.scope, key.name
    )))
}

/// Copy a secret's newest value from another environment of the project, for example to `preview`.
///
/// Code in the target can read the copy, so the caller needs `secrets` and `deploy` in the source, and
/// `environments:admin` if the source is protected.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/secrets/{secret}:copy", tag = "secrets", operation_id = "copy_secret",
    params(ChangeQuery), request_body = CopySecretRequest, responses((status = 200, body = v1::Secret)))]
pub(crate) async fn copy_secret(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = secret_key(&ctx)?;
    let (bytes, CopySecretRequest { from }) = super::settings::read_body(&mut ctx).await?;
    let scope = Scope::Environment(key.scope.project.clone(), from.clone());
    ctx.require(Permission::Secrets, &scope)?;
    ctx.require(Permission::Deploy, &scope)?;
    if password_owner(&key.name).is_some() {
        return Err(ApiError::bad_request(
            "the password of a managed database cannot be copied",
        ));
    }
    let mut original = key.clone();
    original.scope.environment = from;
    let secrets = &ctx.shared.deps.secrets;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        if (state.environments.get(&original.scope)).is_some_and(|row| row.rules.protected) {
            ctx.require(Permission::Environments, &scope)?;
        }
        let newest = state
            .secrets
            .get(&original)
            .and_then(|row| row.versions.last());
        let newest = newest.ok_or_else(|| CommandError::NoSuchSecret(original.clone()))?;
        let value = secrets
            .open(state, &original, newest)
            .map_err(ApiError::internal)?;
        let (sealed, data_key) = secrets
            .seal(state, &key, &value)
            .map_err(|error| ApiError::conflict(error.to_string()))?;
        Ok(Command::SetSecret {
            key: key.clone(),
            sealed,
            data_key,
        })
    })
    .await?;
    committed.respond(&ctx, &to_api(&committed.state, &key)?)
}
