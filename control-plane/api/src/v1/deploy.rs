//! Handlers for deploying a project file and patching a workload's spec.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::v1::{ChangeReport, DeployRequest, DeployResponse, RehearsalMode, Workload};
use optimus_common::reason::{Code, code};
use optimus_common::spec::{self, FieldError, InheritedFields, ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::shared_writers::SKIP_MARKER;
use optimus_core::state::command::DeployItem;
use optimus_core::state::command::Provenance;
use optimus_core::state::{
    ApplyResult, Command, Deployment, EnvironmentKey, Feature, SecretKey, SecretScope, StackChange,
    State, VolumeKey,
};
use optimus_core::{settings, stack_updates, volume_continuity};
use optimus_insight::view::{self, OperationRow};
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use super::image_declarations::Pulls;
use super::patch;
use super::plan::{build_plan, check_planned, differences};
use super::workloads::find_workload;
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Maximum size of the project file text stored with a release.
pub const SOURCE_MAX: usize = 256 * 1024;
/// Maximum length of the identifier of a project file.
const FILE_ID_MAX: usize = 1024;
/// Maximum size of a deploy, which is the limit of a Raft entry.
const DEPLOY_MAX: usize = 1 << 20;
/// The approximate size of a workload's key and deployment id in a Raft entry.
const ITEM_OVERHEAD: usize = 128;
/// Maximum number of workloads in one deploy.
pub const WORKLOADS_PER_DEPLOY_MAX: usize = 500;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DeployQuery {
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// In a dry run, also pull the images that a deploy pulls before it is accepted.
    #[serde(default)]
    pull: bool,
    /// Pull the tag of every image, so that a moved tag becomes a new release.
    #[serde(default)]
    newest: bool,
    /// What follows the rehearsal of a release command. With `only`, the workloads that are not rehearsed are ignored.
    #[serde(default)]
    #[param(inline)]
    rehearsal: RehearsalMode,
}

/// Deploy the workloads of a project file. A deployment starts for each workload that changed.
///
/// The change is atomic. A retry with the same Idempotency-Key and body takes effect once and returns the same
/// deployments.
#[utoipa::path(post, path = "/v1/deploy", tag = "workloads", operation_id = "deploy", params(DeployQuery),
    request_body = DeployRequest, responses((status = 200, body = DeployResponse)))]
pub(crate) async fn deploy(mut ctx: Ctx) -> Result<Response, ApiError> {
    let DeployQuery {
        dry_run,
        pull,
        newest,
        rehearsal,
    } = ctx.query()?;
    let pulls = match (pull || !dry_run, newest) {
        (false, _) => Pulls::None,
        (true, false) => Pulls::Needed,
        (true, true) => Pulls::Newest,
    };
    let query = ChangeQuery { dry_run };
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let request: DeployRequest = json::parse(&bytes)?;
    validate_request(&request)?;
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(
            request.spec.project.clone(),
            request.spec.environment.clone(),
        ),
    )?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let DeployRequest {
        mut spec,
        source,
        if_revision,
        if_plan,
        unsaid: inherited,
        file,
        volume_sources,
        compose,
    } = request;
    super::first_node::wait(&ctx, &spec).await;
    super::image_declarations::record(&ctx, &mut spec, pulls).await?;
    let declared = DeclaredWorkloads::new(&spec, file.as_deref());
    let source: Option<Arc<str>> = source.map(Into::into);
    let env = ctx.store().env.clone();
    let now = env.clock.now();
    let committed = commit(&ctx, fingerprint, &query, |state| {
        check_mounts(state, &spec, volume_sources.as_deref(), file.as_deref())?;
        let spec = apply_environment_defaults(state, spec, &inherited)?;
        check_dependencies(state, &with_overrides(state, &spec)?)?;
        check_site_passwords(&ctx, state, &spec)?;
        // With `if_plan`, the plan must still be the same, and nothing may change between this check and the commit.
        let mut revision = if_revision;
        if let Some(digest) = &if_plan {
            check_planned(&build_plan(state, &spec, source.as_deref(), now)?, digest)?;
            revision = Some(revision.map_or(state.index, |requested| requested.min(state.index)));
        }
        let is_converted = volume_sources.is_some();
        let provenance = |key: &WorkloadKey| {
            // Text that was edited without its file still describes the same service.
            let edited =
                (state.configured_release(key)).filter(|_| source.is_some() && file.is_none());
            let is_from_compose =
                is_converted || edited.is_some_and(|release| release.is_from_compose);
            Provenance {
                is_from_compose: is_from_compose && state.supports(Feature::ComposeOrigins),
            }
        };
        let ProjectSpec {
            project,
            environment,
            workloads,
        } = spec;
        let items = workloads.into_iter().map(|(workload, spec)| {
            let key = WorkloadKey {
                project: project.clone(),
                environment: environment.clone(),
                workload,
            };
            DeployItem {
                provenance: provenance(&key),
                key,
                spec: Arc::new(spec),
                source: source.clone(),
                file: declared.file.clone(),
                deployment: DeploymentId(env.new_id()),
            }
        });
        let mut items: Vec<DeployItem> = items.collect();
        items.extend(optimus_core::followers::of_deploy(state, &items, || {
            DeploymentId(env.new_id())
        }));
        if rehearsal == RehearsalMode::Only {
            items = super::rehearsals::select(state, items)?;
        }
        Ok(
            match revision.or((!rehearsal.is_default()).then_some(u64::MAX)) {
                Some(revision) => Command::DeployIf {
                    items,
                    revision,
                    rehearsal,
                },
                None => Command::Deploy { items },
            },
        )
    })
    .await?;
    if rehearsal == RehearsalMode::Only {
        return respond(&ctx, &committed, vec![], newest).await;
    }
    let state = &committed.state;
    if let Some(sources) = volume_sources.filter(|_| !query.dry_run) {
        record_mounts(&ctx, state, declared.environment.clone(), sources).await?;
    }
    let origin =
        stack_updates::origin_after(state, &declared.environment, file.as_deref(), compose);
    if let Some(origin) = origin.filter(|_| !query.dry_run && !committed.replayed) {
        let command = Command::RecordStack {
            environment: declared.environment.clone(),
            change: StackChange::Deployed(origin),
        };
        ctx.store().propose(command).await?;
    }
    respond(&ctx, &committed, declared.dropped(state), newest).await
}

/// Describes a committed deploy. With `newest`, a changed tag counts as an updated image.
pub(super) async fn respond(
    ctx: &Ctx,
    committed: &Committed,
    dropped: Vec<WorkloadKey>,
    newest: bool,
) -> Result<Response, ApiError> {
    let state = &committed.state;
    let (index, deployments, unchanged) = match committed.applied.clone() {
        ApplyResult::Deployed {
            index,
            deployments,
            unchanged,
        } => (index, deployments, unchanged),
        ApplyResult::Unchanged { index } => (index, vec![], vec![]),
        _ => return Err(ApiError::internal("unexpected result for a deploy command")),
    };
    // For a retry, the deployments may have progressed or been removed. Return each in its current state.
    let rows: Vec<&Arc<Deployment>> = deployments
        .iter()
        .filter_map(|id| state.deployments.get(id))
        .collect();
    let mut reports = reports(state, &committed.applied);
    let deployed = rows.iter().map(|row| &row.key).collect();
    for (workload, warning) in super::backup_inspection::deploy_warnings(ctx, state, deployed).await
    {
        reports
            .entry(workload)
            .or_default()
            .backup_warnings
            .push(warning);
    }
    let pairs = || {
        rows.iter().filter_map(|row| {
            let spec = |release| {
                state
                    .release(&row.key, release)
                    .map(|release| &*release.spec)
            };
            Some((
                row.key.workload.clone(),
                spec(row.replaces.or(row.release.checked_sub(1))?)?,
                spec(row.release)?,
            ))
        })
    };
    let changes = pairs().map(|(name, old, new)| (name, differences(old, new)));
    let updated = pairs().filter(|(_, old, new)| match old.image_tag() == new.image_tag() {
        true => old.has_other_image_than(new),
        false => newest,
    });
    let deployments = rows
        .iter()
        .map(|row| view::deployment(state, row))
        .collect();
    let response = committed.respond(
        ctx,
        &DeployResponse {
            updated_images: updated.map(|(name, ..)| name).collect(),
            deployments,
            unchanged,
            changes: changes.collect(),
            dropped,
            reports,
            index,
        },
    )?;
    // With several deployments there is no single operation to link to.
    let operation = match rows.as_slice() {
        [row] => Some(OperationRow::Deployment(row)),
        _ => None,
    };
    Ok(committed.with_operation_location(ctx, response, operation))
}

/// Records the volumes of a Compose file's mount sources, after its deploy or promotion has been committed.
pub(super) async fn record_mounts(
    ctx: &Ctx,
    state: &State,
    environment: EnvironmentKey,
    sources: Vec<spec::VolumeSource>,
) -> Result<(), ApiError> {
    if state.with_volume_sources(&environment, &sources).is_none() {
        return Ok(());
    }
    let command = Command::RecordVolumeSources {
        environment,
        sources,
    };
    match ctx.store().propose(command).await? {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Refuses a conversion of a Compose file that would change the data behind a mount.
pub(super) fn check_mounts(
    state: &State,
    spec: &ProjectSpec,
    sources: Option<&[spec::VolumeSource]>,
    file: Option<&str>,
) -> Result<(), ApiError> {
    let listed = sources.unwrap_or_default();
    if listed.len() > spec::VOLUME_SOURCES_MAX
        || listed
            .iter()
            .any(|entry| entry.source.len() > spec::VOLUME_SOURCE_LENGTH_MAX)
    {
        return Err(ApiError::bad_request(format!(
            "`volume_sources` can have at most {} entries of {} bytes each",
            spec::VOLUME_SOURCES_MAX,
            spec::VOLUME_SOURCE_LENGTH_MAX
        )));
    }
    volume_continuity::check_mounts(state, spec, sources, file)
        .map_err(|conflict| ApiError::conflict(conflict.to_string()).hint(conflict.hint()))
}

/// Returns the specs that a deploy of `project` would run, with the overrides that it keeps.
pub(super) fn with_overrides(
    state: &State,
    project: &ProjectSpec,
) -> Result<ProjectSpec, ApiError> {
    let mut merged = project.clone();
    for (name, spec) in &mut merged.workloads {
        let key = WorkloadKey {
            project: project.project.clone(),
            environment: project.environment.clone(),
            workload: name.clone(),
        };
        state.check_merged(&key, spec).map_err(|detail| {
            ApiError::conflict(detail).hint(format!(
                "change the file, or run `optimus overrides reset {key} FIELD`"
            ))
        })?;
        let complete = state.with_declarations(&key, Arc::new(state.merged_spec(&key, spec)));
        *spec = Arc::unwrap_or_clone(complete);
    }
    Ok(merged)
}

/// Describes the effect of a committed deploy on each workload.
pub(super) fn reports(state: &State, applied: &ApplyResult) -> BTreeMap<Name, ChangeReport> {
    let ApplyResult::Deployed {
        deployments,
        unchanged,
        index,
    } = applied
    else {
        return BTreeMap::new();
    };
    let rows = deployments
        .iter()
        .filter_map(|id| state.deployments.get(id));
    let report_of = |row: &Deployment| {
        let first = || {
            settings::first_report(state, row).filter(|report| *report != ChangeReport::default())
        };
        settings::deployment_report(state, row).or_else(first)
    };
    rows.map(|row| (&row.key, report_of(row)))
        .chain(
            unchanged
                .iter()
                .map(|key| (key, settings::unchanged_report(state, key))),
        )
        .filter_map(|(key, report)| {
            let mut report = report?;
            if let Some(row) = state.local_data.get(key) {
                report.ties = settings::new_ties(state, row, *index);
            }
            if let Some(spec) = state.target_spec_of(key) {
                let shared = settings::shared_host_paths(state, key, spec);
                report.removals.extend(shared);
            }
            Some((key.workload.clone(), report))
        })
        .filter(|(_, report)| *report != ChangeReport::default())
        .collect()
}

/// The workloads that a project file declares for one environment.
pub(super) struct DeclaredWorkloads {
    file: Option<Arc<str>>,
    environment: EnvironmentKey,
    names: BTreeSet<Name>,
}

impl DeclaredWorkloads {
    pub fn new(spec: &ProjectSpec, file: Option<&str>) -> Self {
        let environment = EnvironmentKey {
            project: spec.project.clone(),
            environment: spec.environment.clone(),
        };
        DeclaredWorkloads {
            file: file.map(Into::into),
            environment,
            names: spec.workloads.keys().cloned().collect(),
        }
    }

    /// Returns the workloads that came from the same file but are no longer in it.
    pub fn dropped(&self, state: &State) -> Vec<WorkloadKey> {
        let rows = state.workloads_in(&self.environment.project, &self.environment.environment);
        let Some(file) = self.file.as_deref() else {
            return Vec::new();
        };
        let (path, skipped) = file.split_once(SKIP_MARKER).unwrap_or((file, ""));
        let is_same = |other: &str| other == file || without_selection(other) == path;
        rows.filter(|row| row.file.as_deref().is_some_and(is_same) && !row.removing)
            .filter(|row| {
                skipped
                    .split(',')
                    .all(|name| name != row.key.workload.as_str())
            })
            .filter(|row| !self.names.contains(&row.key.workload))
            .map(|row| row.key.clone())
            .collect()
    }
}

/// Removes the skipped workloads from the identifier of a file. Identifiers stored by early releases have a hash of their names.
fn without_selection(file: &str) -> &str {
    let hashed = file
        .rsplit_once('#')
        .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()));
    file.split_once(SKIP_MARKER)
        .or(hashed)
        .map_or(file, |(path, _)| path)
}

/// The settable fields of a workload.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WorkloadSettings {
    pub spec: WorkloadSpec,
}

/// Update part of a workload's `spec`. This starts a deployment, as the same change in a project file would.
///
/// The resulting release has no project file. The next deploy of a project file undoes the change.
#[utoipa::path(patch, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}", tag = "workloads", operation_id = "patch_workload",
    params(ChangeQuery), responses((status = 200, body = Workload)))]
pub(crate) async fn patch_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    patch::expand_merge_patch(&mut ctx).await?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let WorkloadSettings { mut spec } = json::parse(&bytes)?;
    spec.set_recorded_image(None);
    let project = key.project.clone();
    let environment = key.environment.clone();
    let changed = ProjectSpec {
        project,
        environment,
        workloads: [(key.workload.clone(), spec.clone())].into(),
    };
    check_spec(&changed)?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let deployment = DeploymentId(ctx.store().env.new_id());
    let item = DeployItem {
        key: key.clone(),
        spec: Arc::new(spec),
        source: None,
        file: None,
        deployment,
        provenance: Default::default(),
    };
    let committed = commit(&ctx, fingerprint, &query, |state| {
        check_dependencies(state, &changed)?;
        Ok(Command::Patch { item })
    })
    .await?;
    let state = &committed.state;
    committed.respond_with_object(
        &ctx,
        &view::workload(
            state,
            find_workload(state, &key)?,
            ctx.store().env.clock.now(),
        ),
    )
}

/// Validates a deploy request before anything is proposed.
pub(crate) fn validate_request(request: &DeployRequest) -> Result<(), ApiError> {
    if request
        .source
        .as_ref()
        .is_some_and(|source| source.len() > SOURCE_MAX)
    {
        let error = FieldError {
            pointer: "/source".into(),
            message: format!("longer than {SOURCE_MAX} bytes"),
        };
        return Err(ApiError::invalid(
            code::INVALID_SPEC,
            "the project file is too long",
            vec![error],
        ));
    }
    if request
        .file
        .as_ref()
        .is_some_and(|file| file.len() > FILE_ID_MAX)
    {
        let error = FieldError {
            pointer: "/file".into(),
            message: format!("longer than {FILE_ID_MAX} bytes"),
        };
        return Err(ApiError::invalid(
            code::INVALID_SPEC,
            "the identifier of the project file is too long",
            vec![error],
        ));
    }
    if request
        .compose
        .as_ref()
        .is_some_and(|source| !source.is_valid())
    {
        return Err(ApiError::bad_request(format!(
            "`compose` must have a directory and 1 to {} files, each of at most {} bytes",
            spec::ComposeSource::FILES_MAX,
            spec::ComposeSource::PATH_MAX
        )));
    }
    let workloads = request.spec.workloads.len();
    if workloads == 0 || workloads > WORKLOADS_PER_DEPLOY_MAX {
        let message = format!(
            "{workloads} workloads; at least 1 and at most {WORKLOADS_PER_DEPLOY_MAX} can be deployed at once"
        );
        let error = FieldError {
            pointer: "/workloads".into(),
            message,
        };
        return Err(ApiError::invalid(
            code::INVALID_SPEC,
            "the number of workloads is out of range",
            vec![error],
        ));
    }
    check_size(request)?;
    check_spec(&request.spec)
}

/// Refuses a deploy that would not fit into one Raft entry, so that a plan or dry run refuses it too.
fn check_size(request: &DeployRequest) -> Result<(), ApiError> {
    let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let per_workload = ITEM_OVERHEAD + length(&request.file);
    let size = optimus_common::codec::to_msgpack(&request.spec).len()
        + length(&request.source)
        + per_workload * request.spec.workloads.len();
    if size <= DEPLOY_MAX {
        return Ok(());
    }
    let detail = format!(
        "the deploy needs {} KiB, which exceeds the limit of {} KiB",
        size.div_ceil(1024),
        DEPLOY_MAX / 1024
    );
    Err(
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, code::TOO_LARGE, detail)
            .hint("split the workloads between two project files"),
    )
}

/// Validates a spec, regardless of where it came from.
pub(crate) fn check_spec(spec: &ProjectSpec) -> Result<(), ApiError> {
    reject_field_errors(code::INVALID_SPEC, "validation failed", spec::check(spec))
}

/// Rejects a deploy that refers to a missing secret or volume. Otherwise the failure would only show after a build and
/// a missed deadline. A plan reports this next to its other results instead.
pub(crate) fn check_dependencies(state: &State, spec: &ProjectSpec) -> Result<(), ApiError> {
    super::built_images::check(state, spec)?;
    let ProjectSpec {
        project,
        environment,
        workloads,
    } = spec;
    let vault = SecretScope {
        project: project.clone(),
        environment: environment.clone(),
    };
    let is_secret = |name: &str| {
        state.secrets.contains_key(&SecretKey {
            scope: vault.clone(),
            name: name.to_owned(),
        })
    };
    // The command itself refuses a reference to a missing database.
    let is_generated = |name: &str| {
        spec::database::password_owner(name).is_some()
            || workloads
                .values()
                .any(|workload| workload.generated_secrets.contains_key(name))
    };
    let secrets = workloads
        .values()
        .flat_map(WorkloadSpec::all_secrets)
        .map(String::as_str)
        .filter(|name| !is_secret(name) && !is_generated(name));
    reject_missing("secret", &secrets.collect(), &vault, |name| {
        format!("set it first: `optimus secret set {name} --project {project} --env {environment}`")
    })?;
    let volume = |name: &Name| VolumeKey {
        project: project.clone(),
        environment: environment.clone(),
        name: name.clone(),
    };
    let volumes = workloads
        .values()
        .flat_map(|workload| &workload.placement.volumes)
        .filter(|name| !state.volumes.contains_key(&volume(name)));
    let volumes = volumes.filter(|_| !state.creates_volumes_on_use());
    reject_missing(
        "volume",
        &volumes.map(Name::as_str).collect(),
        &vault,
        |name| {
            format!(
                "create the volume first: `optimus volume create {project}/{environment}/{name} --node NODE`"
            )
        },
    )
}

/// Rejects a new `ingress.basic_auth` whose secret admits nobody, as when it has the hashes of an htpasswd file.
fn check_site_passwords(ctx: &Ctx, state: &State, project: &ProjectSpec) -> Result<(), ApiError> {
    let unusable = project.workloads.iter().find_map(|(workload, spec)| {
        let name = spec.network.ingress.basic_auth.as_ref()?;
        let key = WorkloadKey {
            project: project.project.clone(),
            environment: project.environment.clone(),
            workload: workload.clone(),
        };
        let current = state
            .configured_release(&key)
            .and_then(|release| release.spec.network.ingress.basic_auth.as_ref());
        let secret = SecretKey::for_workload(&key, name);
        let version = state
            .secrets
            .get(&secret)?
            .versions
            .last()
            .filter(|_| current != Some(name))?;
        let value = ctx.shared.deps.secrets.open(state, &secret, version).ok()?;
        optimus_common::gate::password_digests(&key, value.reveal())
            .is_empty()
            .then_some(name)
    });
    unusable.map_or(Ok(()), |name| {
        let detail = format!("secret {name} has no plain USER:PASSWORD line, so `ingress.basic_auth` would admit nobody; htpasswd hashes are not supported");
        let hint = format!("store the password itself: `optimus secret set {name} --project {} --env {}`", project.project, project.environment);
        Err(ApiError::conflict(detail).hint(hint))
    })
}

fn reject_missing(
    kind: &str,
    missing: &BTreeSet<&str>,
    scope: &SecretScope,
    hint: impl Fn(&str) -> String,
) -> Result<(), ApiError> {
    let Some(first) = missing.first() else {
        return Ok(());
    };
    let names: Vec<&str> = missing.iter().copied().collect();
    let detail = match names.as_slice() {
        [one] => format!("{kind} {one} not found in {scope}"),
        several => format!("{kind}s {} not found in {scope}", several.join(", ")),
    };
    Err(ApiError::new(StatusCode::CONFLICT, code::MISSING_DEPENDENCY, detail).hint(hint(first)))
}

/// Fills in the fields that each workload inherits from its environment.
pub(crate) fn apply_environment_defaults(
    state: &State,
    mut spec: ProjectSpec,
    inherited: &BTreeMap<Name, InheritedFields>,
) -> Result<ProjectSpec, ApiError> {
    for (name, workload) in &mut spec.workloads {
        let key = WorkloadKey {
            project: spec.project.clone(),
            environment: spec.environment.clone(),
            workload: name.clone(),
        };
        apply_defaults_to_workload(
            state,
            &key,
            workload,
            inherited.get(name).copied().unwrap_or_default(),
        );
    }
    volume_continuity::keep_storage(state, &mut spec)
        .map_err(|conflict| ApiError::conflict(conflict.to_string()).hint(conflict.hint()))?;
    // Inherited secrets may exceed the limit per workload.
    if inherited.values().any(|fields| fields.secrets) {
        check_spec(&spec)?;
    }
    Ok(spec)
}

pub(crate) fn apply_defaults_to_workload(
    state: &State,
    key: &WorkloadKey,
    spec: &mut WorkloadSpec,
    inherited: InheritedFields,
) {
    if let Some(row) = state.environments.get(&EnvironmentKey::for_workload(key)) {
        row.rules.apply_defaults(spec, inherited);
    }
    optimus_core::databases::adapt_to_cluster(state, key, spec);
    // `apply` sets the label too. Without it here, every plan would show its removal.
    if let Some(labelled) = state.with_policy_label(&key.project, spec) {
        *spec = labelled;
    }
    if inherited.secrets {
        let vault = SecretScope {
            project: key.project.clone(),
            environment: key.environment.clone(),
        };
        // An overridden variable hides a secret of its name, as a variable of the file does.
        let variables = state.merged_spec(key, spec).env;
        let mut secrets = state.all_secrets_for(&vault, spec);
        secrets.retain(|name| spec.secrets.contains(name) || !variables.contains_key(name));
        spec.secrets = secrets;
    }
}

fn reject_field_errors(code: Code, summary: &str, errors: Vec<FieldError>) -> Result<(), ApiError> {
    let detail = match errors.as_slice() {
        [] => return Ok(()),
        [one] => format!("`{}`: {}", one.pointer, one.message),
        several => format!("{} fields: {summary}", several.len()),
    };
    Err(ApiError::invalid(code, detail, errors))
}
