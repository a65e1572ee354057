//! Handlers for attaching the backups that another cluster left in a destination.

use axum::response::Response;
use optimus_api_types::v1::{
    AttachBackupsRequest, AttachBackupsResponse, AttachedWorkload, BucketCredentials,
    DestinationAccess, ScanDestinationRequest, ScanDestinationResponse,
};
use optimus_common::backup::{
    BackupRequest, DerivedRecoveryKey, Inspection, InspectionResult, RECOVERY_KEYS_MAX,
    RepositoryAccess, WorkloadCatalog,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Name, NodeId, RunId, WorkloadKey};
use optimus_control_plane::leader::backups::{BackupKeys, RepositoryLocation};
use optimus_core::backups;
use optimus_core::state::{ApplyResult, BackupStep, Command, SecretKey, SecretScope, State};
use zeroize::Zeroizing;

use super::backup_inspection::{
    INSPECTION_TIMEOUT, InspectionError, build_request, inspect, up_nodes,
};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::find_node;

/// List the repositories in a backup destination. Nothing is changed.
#[utoipa::path(post, path = "/v1/backups/destinations:scan", tag = "backups", operation_id = "scan_backup_destination",
    request_body = ScanDestinationRequest, responses((status = 200, body = ScanDestinationResponse)))]
pub(crate) async fn scan_backup_destination(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = read_body(&mut ctx).await?;
    let ScanDestinationRequest {
        destination,
        project,
        resume,
    } = json::parse(&bytes)?;
    let state = ctx.read(Freshness::default()).await?;
    let node = select_node(&state, &destination)?;
    // A workload that uses the destination may have its credentials.
    let uses_destination = |key: &&WorkloadKey| {
        project.as_ref().is_none_or(|name| *name == key.project)
            && backups::policy(&state, key).is_some_and(|(_, policy)| {
                let mut all = policy.destinations();
                all.any(|to| BackupDestination::is_same_repository(to, &destination.to))
            })
    };
    let user = state.backups.keys().find(uses_destination);
    let mut environment = user.map_or_else(SecretScope::cluster, SecretScope::for_workload);
    environment.project = project.clone().unwrap_or(environment.project);
    let inspection = Inspection::Repositories;
    let mut request = request_for(&ctx, &state, &environment, node, &destination, inspection)?;
    request.access = given_access(&destination).or(request.access);
    let mut response = ScanDestinationResponse::default();
    match send(&ctx, node, request, resume).await? {
        Reply::Pending(id) => response.pending = Some(id),
        Reply::Done(InspectionResult::Repositories(mut found)) => {
            found.retain(|found| project.as_ref().is_none_or(|name| *name == found.project));
            response.repositories = found;
        }
        Reply::Done(_) => return Err(ApiError::internal("unexpected response from the agent")),
    }
    ctx.json(state.index, &response)
}

/// Attach an environment's repository that another cluster created, so that its backups can be restored. A workload
/// writes nothing to it until it has been restored.
///
/// The bucket's credentials become secrets of the environment, unless it has them. The recovery key becomes the
/// cluster's, unless it has one.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}:attach-backups", tag = "backups", operation_id = "attach_backups",
    params(ChangeQuery), request_body = AttachBackupsRequest, responses((status = 200, body = AttachBackupsResponse)))]
pub(crate) async fn attach_backups(mut ctx: Ctx) -> Result<Response, ApiError> {
    // The request can read any directory of a node, and set the cluster's recovery key.
    ctx.require(Permission::Admin, &Scope::Everything)?;
    let environment = SecretScope {
        project: ctx.name("project")?,
        environment: ctx.name("env")?,
    };
    let query: ChangeQuery = ctx.query()?;
    let bytes = read_body(&mut ctx).await?;
    let AttachBackupsRequest {
        destination,
        keys,
        read_only,
        resume,
    } = json::parse(&bytes)?;
    let secrets = ctx.shared.deps.secrets.clone();
    let fingerprint = RequestFingerprint::from_request(&ctx, &secrets.keyed_digest(&bytes))?;
    let state = ctx.read(Freshness::default()).await?;
    let node = select_node(&state, &destination)?;
    if read_only && BackupDestination::is_local(Some(&destination.to)) {
        return Err(ApiError::bad_request(
            "a directory cannot stay read-only, because a restored database archives its WAL there",
        )
        .hint("attach a copy of the directory"));
    }
    // Without a key, the agent would use the environment's password.
    if keys.is_empty() {
        return Err(ApiError::conflict(format!(
            "the recovery key does not open {}",
            BackupDestination::short(&destination.to)
        )));
    }
    let keys: Vec<_> = keys
        .into_iter()
        .take(RECOVERY_KEYS_MAX)
        .map(|key| DerivedRecoveryKey {
            salt: key.salt,
            derived: key.derived,
        })
        .collect();
    let mut request = request_for(
        &ctx,
        &state,
        &environment,
        node,
        &destination,
        Inspection::Catalog,
    )?;
    // Restores will use the environment's own credentials, so those must work if it has any.
    let stores_credentials = request.access.is_none();
    request.access = request.access.or(given_access(&destination));
    request.attached.keys = keys.clone();
    let mut response = AttachBackupsResponse::default();
    let catalog = match send(&ctx, node, request, resume).await? {
        Reply::Done(InspectionResult::Catalog(catalog)) => catalog,
        Reply::Done(_) => return Err(ApiError::internal("unexpected response from the agent")),
        Reply::Pending(id) => {
            response.pending = Some(id);
            return ctx.json(state.index, &response);
        }
    };
    let key = keys.iter().find(|key| key.salt == catalog.salt);
    let key = key.ok_or_else(|| ApiError::bad_request("`resume` belongs to another request"))?;
    let describe = |state: &State| {
        AttachBackupsResponse {
        workloads: catalog
            .workloads
            .iter()
            .filter_map(|(name, found)| summarize(state, workload_key(&environment, name), found))
            .collect(),
        omitted: catalog.omitted,
        warnings: Vec::from_iter(catalog.is_wal_unreadable.then(|| {
            format!(
                "the WAL key of {}/{} is corrupt, so this destination can restore its backups, but not the changes after them; attach a secondary destination if there is one, and set `backup.to` to a new one",
                environment.project, environment.environment
            )
        })),
        pending: None,
    }
    };
    if query.dry_run {
        return ctx.json(state.index, &describe(&state));
    }

    // The backups come before the key, so that every workload is paused before it could write.
    let backup_keys = BackupKeys(secrets);
    for (name, found) in &catalog.workloads {
        for import in backups::catalog_imports(Some(&destination.to), node, found) {
            let key = workload_key(&environment, name);
            let step = BackupStep::Import(import);
            propose(&ctx, Command::Backup { key, step }).await?;
        }
    }
    if !state.backup_keys.contains_key(&environment) {
        let entropy = &*ctx.store().env.entropy;
        let command = backup_keys.create_password(&state, environment.clone(), entropy);
        propose(&ctx, command.map_err(ApiError::conflict)?).await?;
    }
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let attach = backup_keys.attach(state, &environment, &destination.to, key, read_only);
        let mut commands = vec![attach.map_err(ApiError::conflict)?];
        if stores_credentials {
            commands.extend(store_credentials(&ctx, state, &environment, &destination)?);
        }
        if state.recovery_key.is_none() {
            let command = backup_keys.set_recovery(state, key);
            commands.push(command.map_err(ApiError::conflict)?);
        }
        Ok(Command::Batch(commands))
    })
    .await?;
    committed.respond(&ctx, &describe(&committed.state))
}

async fn read_body(ctx: &mut Ctx) -> Result<Zeroizing<Vec<u8>>, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    Ok(Zeroizing::new(bytes.to_vec()))
}

/// Validates the destination, and selects the node that reads it.
fn select_node(state: &State, destination: &DestinationAccess) -> Result<NodeId, ApiError> {
    let parsed = BackupDestination::parse(&destination.to).map_err(ApiError::bad_request)?;
    let mut nodes = up_nodes(state);
    match (parsed, &destination.node, nodes.next(), nodes.next()) {
        (BackupDestination::Node(name), ..) => {
            backups::node_named(state, &name).map_err(ApiError::conflict)
        }
        (_, Some(name), ..) => Ok(find_node(state, name)?.id),
        (BackupDestination::Directory(_), None, _, Some(_)) => Err(ApiError::bad_request(
            "the cluster has several nodes; name the one that has the directory with `--node`",
        )),
        (_, None, first, _) => first.ok_or_else(|| {
            ApiError::conflict("no node is up to read the destination").hint("optimus nodes")
        }),
    }
}

fn workload_key(environment: &SecretScope, workload: &Name) -> WorkloadKey {
    WorkloadKey {
        project: environment.project.clone(),
        environment: environment.environment.clone(),
        workload: workload.clone(),
    }
}

fn request_for(
    ctx: &Ctx,
    state: &State,
    environment: &SecretScope,
    node: NodeId,
    destination: &DestinationAccess,
    inspection: Inspection,
) -> Result<BackupRequest, ApiError> {
    // These queries concern a whole environment, so any name serves as the workload's.
    let key = workload_key(environment, &environment.project);
    let to = Some(&destination.to);
    build_request(
        ctx,
        state,
        &key,
        RepositoryLocation { node, to },
        inspection,
    )
    .map_err(|error| ApiError::conflict(error.to_string()))
}

/// Returns the access with the credentials in the request, if the destination is a bucket.
fn given_access(destination: &DestinationAccess) -> Option<RepositoryAccess> {
    let is_bucket = matches!(
        BackupDestination::parse(&destination.to),
        Ok(BackupDestination::S3(_))
    );
    let credentials = destination.credentials.clone().filter(|_| is_bucket)?;
    Some(RepositoryAccess::Key {
        id: credentials.access_key_id,
        secret: credentials.secret_access_key,
        token: credentials.session_token,
    })
}

enum Reply {
    Done(InspectionResult),
    /// The agent is still working on the request with this ID.
    Pending(RunId),
}

async fn send(
    ctx: &Ctx,
    node: NodeId,
    request: BackupRequest,
    resume: Option<RunId>,
) -> Result<Reply, ApiError> {
    let id = resume.unwrap_or(request.id);
    match inspect(
        ctx,
        node,
        BackupRequest { id, ..request },
        INSPECTION_TIMEOUT,
    )
    .await
    {
        Ok(result) => Ok(Reply::Done(result)),
        Err(InspectionError::TimedOut) => Ok(Reply::Pending(id)),
        Err(InspectionError::Agent(error)) => Err(error.into()),
        Err(error) => Err(ApiError::conflict(error.to_string())),
    }
}

async fn propose(ctx: &Ctx, command: Command) -> Result<(), ApiError> {
    match ctx.store().propose(command).await? {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Builds the commands that store a bucket's credentials as secrets of the environment.
fn store_credentials(
    ctx: &Ctx,
    state: &State,
    environment: &SecretScope,
    destination: &DestinationAccess,
) -> Result<Vec<Command>, ApiError> {
    let (Ok(BackupDestination::S3(bucket)), Some(credentials)) = (
        BackupDestination::parse(&destination.to),
        &destination.credentials,
    ) else {
        return Ok(vec![]);
    };
    let BucketCredentials {
        access_key_id,
        secret_access_key,
        session_token,
    } = credentials;
    let values = [access_key_id, secret_access_key]
        .into_iter()
        .chain(session_token);
    let mut commands = Vec::new();
    for (name, value) in bucket.secret_names().into_iter().zip(values) {
        let scope = environment.clone();
        let key = SecretKey { scope, name };
        let sealed = ctx.shared.deps.secrets.seal(state, &key, value);
        let (sealed, data_key) = sealed.map_err(|error| ApiError::conflict(error.to_string()))?;
        commands.push(Command::SetSecret {
            key,
            sealed,
            data_key,
        });
    }
    Ok(commands)
}

fn summarize(state: &State, key: WorkloadKey, found: &WorkloadCatalog) -> Option<AttachedWorkload> {
    let (newest, oldest) = found.snapshots.first().zip(found.snapshots.last())?;
    let row = state.backups.get(&key);
    Some(AttachedWorkload {
        backups: found.snapshots.len() as u64,
        oldest: oldest.at,
        newest: newest.at,
        bytes: newest.bytes,
        wal_until: found.wal_until,
        awaits_restore: row.is_none_or(|row| row.awaits_restore()),
        key,
    })
}
