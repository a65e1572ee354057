//! Handlers for deploying a project file and patching a workload's spec.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::v1::{
    ChangeReport, DeployRequest, DeployResponse, HazardName, RehearsalMode, Workload,
};
use optimus_common::commit::{
    COMMIT_TEXT_MAX, CommitInfo, HISTORY_DIGITS, HISTORY_MAX, WorkingTree, is_commit_hash,
};
use optimus_common::reason::{Code, code};
use optimus_common::spec::{self, FieldError, InheritedFields, ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::admission::dropped::{self, Declaration, Undeclared};
use optimus_core::state::command::{DeployItem, Provenance};
use optimus_core::state::{
    ApplyResult, Command, Deployment, EnvironmentKey, Feature, StackChange, State,
};
use optimus_core::{admission, settings, stack_updates, volume_continuity};
use optimus_insight::view::{self, OperationRow};
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use super::image_declarations::Pulls;
use super::plan::{build_plan, check_planned, differences};
use super::workloads::find_workload;
use super::{deploy_secrets, patch};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Maximum size of the project file text stored with a release.
pub const SOURCE_MAX: usize = 256 * 1024;
/// Maximum length of the identifier of a project file.
const FILE_ID_MAX: usize = 1024;
/// Maximum size of a deploy, which is the limit of a Raft entry.
const DEPLOY_MAX: usize = 1 << 20;
/// The approximate size of a workload's key and deployment id in a Raft entry.
const ITEM_OVERHEAD: usize = 128;
/// The approximate size of a secret's key and audit entry in a Raft entry.
const SECRET_OVERHEAD: usize = 768;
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
/// The change is atomic, with its secrets. It is held with status 409 if it has a hazard that `accept` does not name.
/// A retry with the same Idempotency-Key and body takes effect once and returns the same deployments.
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
    let mut request: DeployRequest = json::parse(&bytes)?;
    validate_request(&request)?;
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(
            request.spec.project.clone(),
            request.spec.environment.clone(),
        ),
    )?;
    if rehearsal == RehearsalMode::AcceptBreaking {
        ctx.accepted.extend(HazardName::OF_REHEARSALS);
    }
    // The stored fingerprint must reveal nothing about a secret.
    let fingerprint = match request.secrets.is_empty() {
        true => RequestFingerprint::from_request(&ctx, &bytes)?,
        false => {
            RequestFingerprint::from_request(&ctx, &ctx.shared.deps.secrets.keyed_digest(&bytes))?
        }
    };
    inspect_images(&ctx, &mut request, pulls).await?;
    let mut effects = None;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let prepared = prepare(&ctx, state, &request, rehearsal)?;
        effects = Some(prepared.effects);
        Ok(prepared.request)
    })
    .await?;
    // A repeated request has prepared nothing.
    let effects = effects.or_else(|| {
        Some(
            prepare(&ctx, &committed.state, &request, rehearsal)
                .ok()?
                .effects,
        )
    });
    respond(&ctx, &committed, effects.unwrap_or_default(), newest).await
}

/// A deploy that is ready for admission.
pub(super) struct PreparedDeploy {
    pub request: admission::Request,
    /// The specs with their environment's defaults.
    pub spec: ProjectSpec,
    /// The state with the deploy's secrets.
    pub state: State,
    /// The fields of the response that the result of the command does not give.
    pub effects: DeployResponse,
}

/// Records in a request what the nodes know about its images, and adds the volumes that its data needs. The login to a registry may be among its own secrets.
pub(super) async fn inspect_images(
    ctx: &Ctx,
    request: &mut DeployRequest,
    pulls: Pulls,
) -> Result<(), ApiError> {
    super::first_node::wait(ctx, &request.spec).await;
    let state = ctx.read(Freshness::default()).await?;
    let state = deploy_secrets::prepare(ctx, &state, request)?.state;
    let searches = admission::automatic_volumes::searches(&state, &request.spec);
    let written = crate::request::admission::search_all(ctx, &searches, |replica| {
        replica.key.workload.clone()
    })
    .await;
    let tentative = admission::automatic_volumes::add(&state, &mut request.spec, &written);
    super::image_declarations::record(ctx, &state, &mut request.spec, pulls).await?;
    admission::automatic_volumes::release_unused(&mut request.spec, &tentative);
    Ok(())
}

pub(super) fn prepare(
    ctx: &Ctx,
    state: &State,
    request: &DeployRequest,
    rehearsal: RehearsalMode,
) -> Result<PreparedDeploy, ApiError> {
    let secrets = deploy_secrets::prepare(ctx, state, request)?;
    let state = &secrets.state;
    let file = request.file.as_deref();
    check_mounts(
        state,
        &request.spec,
        request.volume_sources.as_deref(),
        file,
    )?;
    let spec = apply_environment_defaults(state, request.spec.clone(), &request.unsaid)?;
    // With `if_plan`, the plan must still be the same, and nothing may change between this check and the commit.
    let mut revision = request.if_revision;
    if let Some(digest) = &request.if_plan {
        let now = ctx.store().env.clock.now();
        check_planned(
            &build_plan(state, &spec, request.source.as_deref(), now)?,
            digest,
        )?;
        revision = Some(revision.map_or(state.index, |requested| requested.min(state.index)));
    }
    let mut items = deploy_items(ctx, state, request, &spec);
    let mut undeclared = Undeclared::default();
    let mut records = Vec::new();
    if rehearsal == RehearsalMode::Only {
        items = super::rehearsals::select(state, items)?;
    } else {
        let declaration = declaration(ctx, file.map(Declaration::File));
        undeclared =
            declaration.map_or_default(|declaration| dropped::find(state, declaration, &items));
        let environment = EnvironmentKey {
            project: spec.project.clone(),
            environment: spec.environment.clone(),
        };
        records.extend(
            request
                .volume_sources
                .clone()
                .and_then(|sources| mount_record(&environment, sources)),
        );
        let origin =
            stack_updates::origin_after(state, &environment, file, request.compose.clone());
        records.extend(origin.map(|origin| Command::RecordStack {
            environment,
            change: StackChange::Deployed(origin),
        }));
    }
    let command = match revision.or((!rehearsal.is_default()).then_some(u64::MAX)) {
        Some(revision) => Command::DeployIf {
            items,
            revision,
            rehearsal,
        },
        None => Command::Deploy { items },
    };
    let effects = DeployResponse {
        dropped: undeclared.all,
        kept_running: undeclared.kept,
        stored_secrets: secrets.added,
        replaced_secrets: secrets
            .replaced
            .iter()
            .map(|key| key.name.clone())
            .collect(),
        ..DeployResponse::default()
    };
    let mut admitted = admission::Request::from(command);
    admitted.change.secrets = secrets.commands;
    admitted.change.then = records;
    admitted.change.dropped = undeclared.stopping;
    admitted.replaced_secrets = secrets.replaced;
    admitted.history.clone_from(&request.history);
    Ok(PreparedDeploy {
        request: admitted,
        spec,
        state: secrets.state,
        effects,
    })
}

/// Returns what declares the workloads of a change. A pipeline's always come from its repository.
pub(super) fn declaration<'a>(
    ctx: &Ctx,
    named: Option<Declaration<'a>>,
) -> Option<Declaration<'a>> {
    ctx.principal()
        .is_pipeline()
        .then_some(Declaration::Repository)
        .or(named)
}

/// Returns the workloads of a request, and their followers.
fn deploy_items(
    ctx: &Ctx,
    state: &State,
    request: &DeployRequest,
    project: &ProjectSpec,
) -> Vec<DeployItem> {
    let new_id = || DeploymentId(ctx.store().env.new_id());
    let source: Option<Arc<str>> = request.source.as_deref().map(Into::into);
    let file: Option<Arc<str>> = request.file.as_deref().map(Into::into);
    let items = project.workloads.iter().map(|(workload, spec)| {
        let key = WorkloadKey {
            project: project.project.clone(),
            environment: project.environment.clone(),
            workload: workload.clone(),
        };
        // Text that was edited without its file still describes the same service.
        let edited =
            (state.configured_release(&key)).filter(|_| source.is_some() && file.is_none());
        let is_from_compose = request.volume_sources.is_some()
            || edited.is_some_and(|release| release.is_from_compose);
        DeployItem {
            provenance: Provenance {
                is_from_compose: is_from_compose && state.supports(Feature::ComposeOrigins),
                commit: None,
            },
            key,
            spec: Arc::new(spec.clone()),
            source: source.clone(),
            file: file.clone(),
            deployment: new_id(),
        }
    });
    let mut items: Vec<DeployItem> = items.collect();
    items.extend(optimus_core::followers::of_deploy(state, &items, new_id));
    let commit = (request
        .commit
        .clone()
        .filter(|_| state.supports(Feature::Admission)))
    .map(|commit| {
        // Only a pipeline's commit has no working tree.
        let working_tree = commit.working_tree.or(Some(WorkingTree::Clean));
        Arc::new(CommitInfo {
            working_tree,
            ..commit
        })
    });
    for item in &mut items {
        item.provenance.commit.clone_from(&commit);
    }
    items
}

/// Describes a committed deploy. With `newest`, a changed tag counts as an updated image.
pub(super) async fn respond(
    ctx: &Ctx,
    committed: &Committed,
    effects: DeployResponse,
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
            reports,
            hazards: committed.hazards.clone(),
            index,
            ..effects
        },
    )?;
    // With several deployments there is no single operation to link to.
    let operation = match rows.as_slice() {
        [row] => Some(OperationRow::Deployment(row)),
        _ => None,
    };
    Ok(committed.with_operation_location(ctx, response, operation))
}

/// Returns the command that records the volumes of a Compose file's mount sources.
pub(super) fn mount_record(
    environment: &EnvironmentKey,
    sources: Vec<spec::VolumeSource>,
) -> Option<Command> {
    let environment = environment.clone();
    (!sources.is_empty()).then_some(Command::RecordVolumeSources {
        environment,
        sources,
    })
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
        *spec = Arc::unwrap_or_clone(admission::merged_spec(state, &key, spec)?);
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
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(Command::Patch { item })).await?;
    // The response is the workload, which has no place for the hazards of a dry run.
    if !committed.hazards.is_empty() {
        return Err(crate::request::admission::held(committed.hazards));
    }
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
    check_commit(request.commit.as_ref())?;
    check_history(&request.history)?;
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

fn check_commit(commit: Option<&CommitInfo>) -> Result<(), ApiError> {
    let is_line = |text: &str| text.len() <= COMMIT_TEXT_MAX && !text.contains(char::is_control);
    if commit.is_none_or(|commit| {
        is_commit_hash(&commit.sha) && is_line(&commit.author) && is_line(&commit.message)
    }) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "`commit` needs a full hash, and an author and a message of one line with at most {COMMIT_TEXT_MAX} bytes"
    )))
}

pub(super) fn check_history(history: &[String]) -> Result<(), ApiError> {
    let is_hash = |text: &String| {
        (HISTORY_DIGITS..=64).contains(&text.len())
            && text
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    if history.len() <= HISTORY_MAX && history.iter().all(is_hash) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "`history` can have at most {HISTORY_MAX} hashes, each with at least {HISTORY_DIGITS} lowercase digits"
    )))
}

/// Refuses a deploy that would not fit into one Raft entry, so that a plan or dry run refuses it too.
fn check_size(request: &DeployRequest) -> Result<(), ApiError> {
    let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let commit = request
        .commit
        .as_ref()
        .map_or(0, |commit| optimus_common::codec::to_msgpack(commit).len());
    let per_workload = ITEM_OVERHEAD + length(&request.file) + commit;
    let secrets: usize = (request.secrets.values())
        .map(|value| SECRET_OVERHEAD + value.reveal().len())
        .sum();
    let size = optimus_common::codec::to_msgpack(&request.spec).len()
        + length(&request.source)
        + secrets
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
        for name in state.unlisted_secrets(key, spec, &state.merged_spec(key, spec)) {
            spec.add_secret(&name);
        }
        spec.runtime.all_secrets = true;
    }
    if !state.supports(Feature::EnvironmentValues) {
        spec.runtime.all_secrets = false;
        spec.runtime.env_defaults.clear();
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
