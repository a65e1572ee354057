//! Plans the database that a restore with `as` creates.

use std::sync::Arc;

use optimus_api_types::v1::RestoreRequest;
use optimus_common::spec::database::DatabaseDriver;
use optimus_common::spec::{
    self, BackupPolicy, Driver, InheritedFields, ParseContext, WorkloadSpec,
};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::backups::{drift, new_database, versions};
use optimus_core::databases::{self, upgrade};
use optimus_core::state::{BackupOrigin, BackupTask, CommandError, NewDatabase, State};

use super::deploy::{apply_defaults_to_workload, check_spec};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// The database that a restore creates.
pub(super) struct Target {
    key: WorkloadKey,
    is_rehearsal: bool,
    may_replace: bool,
}

/// Returns the database that the request creates, if any, and checks the caller's rights in its environment. The route's
/// own permission allows reading the source's backups.
pub(super) fn authorize(
    ctx: &Ctx,
    source: &WorkloadKey,
    request: &RestoreRequest,
) -> Result<Option<Target>, ApiError> {
    let Some(name) = &request.new_database else {
        return match request.replace {
            true => Err(ApiError::bad_request("`replace` requires `as`")),
            false => Ok(None),
        };
    };
    if !request.paths.is_empty() {
        return Err(ApiError::bad_request(
            "a new database needs the whole backup; specify either `as` or `paths`",
        ));
    }
    let key = WorkloadKey {
        project: source.project.clone(),
        environment: request.into.as_ref().unwrap_or(&source.environment).clone(),
        workload: name.clone(),
    };
    let scope = Scope::Environment(key.project.clone(), key.environment.clone());
    ctx.require(Permission::Backup, &scope)?;
    ctx.require(Permission::Deploy, &scope)?;
    if request.replace {
        if key == *source {
            let detail = format!("cannot replace {source} by its own copy");
            let hint = "to restore it in place, omit `--as` and `--replace`";
            return Err(ApiError::bad_request(detail).hint(hint));
        }
        ctx.require(Permission::Remove, &scope)?;
        ctx.require(Permission::Volumes, &scope)?;
    }
    Ok(Some(Target {
        key,
        is_rehearsal: request.rehearsal,
        may_replace: request.replace,
    }))
}

/// Returns the database to deploy after `task`, or the reason why it could not run.
pub(super) fn plan(
    ctx: &Ctx,
    state: &State,
    source: &WorkloadKey,
    Target {
        key,
        is_rehearsal,
        may_replace,
    }: &Target,
    task: &BackupTask,
) -> Result<NewDatabase, ApiError> {
    let env = &ctx.store().env;
    let replaces = *may_replace && new_database::check_name(state, key).is_err();
    if replaces {
        new_database::check_replaceable(state, key)
            .map_err(|error| ApiError::conflict(error.to_string()))?;
    }
    let emptied = replaces.then(|| state.without_database(key, env.clock.now()));
    let state = emptied.as_ref().unwrap_or(state);
    let row = state
        .backups
        .get(source)
        .ok_or_else(|| CommandError::NoBackups(source.clone()))?;
    let point = optimus_core::backups::point_of(row, task);
    let origin = point.and_then(|point| drift::other_origin(state, source, point));
    let recovery = point.and_then(|point| new_database::recovery_commands(state, source, point));
    let mut spec = spec_like(state, source, key, origin)
        .map_err(|error| recovery.into_iter().fold(error, ApiError::hint))?;
    new_database::check_name(state, key).map_err(|taken| {
        let error = ApiError::from(CommandError::from(taken));
        match key != source && new_database::check_replaceable(state, key).is_ok() {
            true => error.hint(format!("to replace {key} with the copy, pass `--replace`")),
            false => error,
        }
    })?;
    let former = point.and_then(|point| versions::former_server(state, source, point));
    if let Some(server) = origin
        .map(|origin| &origin.server)
        .or(former.map(|former| &former.server))
    {
        upgrade::set_server(&mut spec, server);
    }
    if *is_rehearsal {
        spec.backup = None;
        let label = upgrade::REHEARSAL_LABEL.to_owned();
        spec.labels.insert(label, source.workload.to_string());
    }
    new_database::check_task(state, source, row, task, &spec, env.clock.now())
        .map_err(|error| ApiError::conflict(error.to_string()))?;
    Ok(NewDatabase {
        key: key.clone(),
        spec: Arc::new(spec),
        deployment: DeploymentId(env.new_id()),
        requested_by: None,
        replaces,
    })
}

/// Returns a default database with those settings of the source that its data depends on. Nothing that the two could
/// compete for or share is copied, such as a published port, a host path, a standby or the access of other environments.
/// `origin` is the server that wrote the backup, if the source now runs another one.
fn spec_like(
    state: &State,
    source: &WorkloadKey,
    key: &WorkloadKey,
    origin: Option<&BackupOrigin>,
) -> Result<WorkloadSpec, ApiError> {
    let found = databases::release(state, source)
        .and_then(|release| Some((&*release.spec, release.spec.database.as_deref()?)));
    let (original, settings) = found.ok_or_else(|| {
        if state.workload(source).is_none_or(|row| row.removing) {
            let detail =
                format!("{source} is not deployed, and `--as` copies its engine and settings");
            let hint = "deploy it again with the same engine and version, then repeat the restore";
            return ApiError::conflict(detail).hint(hint);
        }
        ApiError::conflict(format!(
            "{source} is not a managed database, so its backups cannot become one"
        ))
        .hint("restore with `--to-new-volume`")
    })?;
    let name = &key.workload;
    let engine = origin.map_or(settings.engine, |origin| origin.engine);
    let is_same_engine = engine == settings.engine;
    let text = format!(
        "[database.{name}]\nengine = \"{}\"\nversion = \"{}\"\ndriver = \"{}\"\n",
        engine,
        origin.map_or(&settings.version, |origin| &origin.server.version),
        DatabaseDriver::of(original).as_str()
    );
    let context = ParseContext {
        default_project: Some(key.project.clone()),
        base_dir: "/".into(),
        environment: Some(key.environment.clone()),
    };
    let parsed = spec::parse_toml("", &text, &context).map_err(|errors| {
        let messages: Vec<String> = errors
            .field_errors()
            .into_iter()
            .map(|error| error.message)
            .collect();
        ApiError::bad_request(format!("`as`: {}", messages.join("; ")))
    })?;
    let mut project = parsed.spec;
    let spec = project
        .workloads
        .get_mut(name)
        .ok_or_else(|| ApiError::internal("the new database is missing from its project file"))?;
    if let Some(database) = spec.database.as_mut().filter(|_| is_same_engine) {
        database.settings.clone_from(&settings.settings);
        database.extensions.clone_from(&settings.extensions);
    }
    if let (Driver::Container(container), Some(image)) = (&mut spec.driver, original.container()) {
        if origin.is_none() {
            container.image.clone_from(&image.image);
            container.resolved.clone_from(&image.resolved);
        }
        container.pull = image.pull;
        container.auth.clone_from(&image.auth);
        container.auth_secret.clone_from(&image.auth_secret);
    }
    // The reservation stays small, so that the database fits beside its source.
    let limit = original.resources.memory_limit;
    spec.resources.memory_limit = limit;
    spec.resources.memory_request = spec.resources.memory_request.min(limit);
    spec.placement.pool.clone_from(&original.placement.pool);
    if let Some((policy, original)) = spec.backup.as_mut().zip(original.backup.as_ref()) {
        if is_same_engine {
            // The copied settings may rule out WAL archiving.
            policy.continuous = original.continuous;
            policy.wal_retention = original.wal_retention;
        }
        follow_policy(policy, original, source.environment == key.environment);
    }
    apply_defaults_to_workload(state, key, spec, InheritedFields::default());
    let spec = spec.clone();
    check_spec(&project)?;
    optimus_core::admission::check_later_workload(state, key, &spec)?;
    Ok(spec)
}

/// Adapts the default policy to the source's. Another environment lacks the credentials of the source's destinations.
fn follow_policy(policy: &mut BackupPolicy, source: &BackupPolicy, is_same_environment: bool) {
    if is_same_environment {
        policy.to.clone_from(&source.to);
        policy
            .secondary_destinations
            .clone_from(&source.secondary_destinations);
    }
}
