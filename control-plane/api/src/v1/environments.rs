//! Handlers for environments: their rules, diffs between two of them, and promotion of releases.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::environments::{
    Environment, EnvironmentDiff, EnvironmentRequest, PromoteRequest, PromoteResponse, ReleaseSide,
    SecretDiff, WorkloadDiff,
};
use optimus_api_types::v1::{Page, QuotaLimits, ReleaseOrigin, RemoveResponse, SpecChange};
use optimus_common::environment::EnvironmentRules;
use optimus_common::reason::code;
use optimus_common::spec::{self, FieldError, ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::admission;
use optimus_core::admission::dropped::{self, Declaration};
use optimus_core::deployments::migrations;
use optimus_core::followers;
use optimus_core::state::command::Provenance;
use optimus_core::state::{
    ApplyResult, Command, CommandError, DeployItem, EnvironmentKey, Quota, QuotaKey, Release,
    ReleaseOriginRecord, State, Workload,
};
use optimus_insight::view;

use super::plan::{self, differences};
use super::{ReadQuery, ScopedQuery, actions, deploy, reads};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

pub(super) fn environment_key(ctx: &Ctx) -> Result<EnvironmentKey, ApiError> {
    Ok(EnvironmentKey {
        project: ctx.name("project")?,
        environment: ctx.name("env")?,
    })
}

pub(super) fn environment_scope(key: &EnvironmentKey) -> Scope {
    Scope::Environment(key.project.clone(), key.environment.clone())
}

pub(super) fn not_found_error(key: &EnvironmentKey) -> ApiError {
    ApiError::from(CommandError::NoSuchEnvironment(key.clone()))
        .hint("`optimus env ls` lists the environments; an environment is created by its first deployment")
}

fn to_api(ctx: &Ctx, state: &State, key: &EnvironmentKey) -> Result<Environment, ApiError> {
    let row = state
        .environments
        .get(key)
        .ok_or_else(|| not_found_error(key))?;
    Ok(view::environment(
        state,
        key,
        row,
        ctx.store().env.clock.now(),
    ))
}

/// List environments and their workloads, by project and name.
#[utoipa::path(get, path = "/v1/envs", tag = "environments", operation_id = "list_environments", params(ScopedQuery),
    responses((status = 200, body = Page<Environment>)))]
pub(crate) async fn list_environments(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "environments")?;
    let parse = |text: &str| {
        let name = |text: &str| Name::new(text).ok();
        let key = text.split_once('/').and_then(|(p, e)| {
            Some(EnvironmentKey {
                project: name(p)?,
                environment: name(e)?,
            })
        });
        key.ok_or_else(|| ApiError::bad_request("query: invalid page_token"))
    };
    let after = request.after.as_deref().map(parse).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let is_selected = |key: &EnvironmentKey| {
        query.matches_environment(&key.project, &key.environment)
            && ctx.principal().can_see(&key.project, &key.environment)
    };
    let rows = state
        .environments
        .range((from, Bound::Unbounded))
        .filter(|(key, _)| is_selected(key));
    let now = ctx.store().env.clock.now();
    let page = request.list(
        state.index,
        rows,
        |(key, _)| key.to_string(),
        |(key, row)| Some(view::environment(&state, key, row, now)),
    )?;
    ctx.page(&page)
}

/// Get an environment's rules and workloads.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}", tag = "environments", operation_id = "get_environment", params(ReadQuery),
    responses((status = 200, body = Environment)))]
pub(crate) async fn get_environment(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = environment_key(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&ctx, &state, &key)?)
}

/// Replace all rules of an environment, creating the environment if needed. Deployments in progress keep the old rules.
#[utoipa::path(put, path = "/v1/projects/{project}/envs/{env}", tag = "environments", operation_id = "set_environment",
    params(ChangeQuery), request_body = EnvironmentRequest, responses((status = 200, body = Environment)))]
pub(crate) async fn set_environment(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = environment_key(&ctx)?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let EnvironmentRequest { rules, if_revision } = json::parse(&bytes)?;
    check_rules(&rules)?;
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let command = Command::SetEnvironment {
        key: key.clone(),
        rules,
        if_revision,
    };
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(command)).await?;
    committed.respond_with_object(&ctx, &to_api(&ctx, &committed.state, &key)?)
}

pub(super) fn check_rules(rules: &EnvironmentRules) -> Result<(), ApiError> {
    let errors: Vec<FieldError> = rules
        .validation_errors()
        .into_iter()
        .map(|(field, message)| FieldError {
            pointer: format!("/{field}"),
            message,
        })
        .collect();
    if let Some(first) = errors.first() {
        let detail = format!("`{}`: {}", first.pointer, first.message);
        return Err(ApiError::invalid(code::INVALID_SPEC, detail, errors));
    }
    Ok(())
}

/// Remove an environment and its rules. It must have no workloads or secrets.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}", tag = "environments", operation_id = "remove_environment",
    params(ChangeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_environment(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = environment_key(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    commit(&ctx, fingerprint, &query, |_| {
        Ok(Command::RemoveEnvironment { key })
    })
    .await?
    .respond_removed(&ctx)
}

// ---- diff ----

reads! {
    DiffQuery {
        /// The environment of the same project to compare with.
        pub to: Name,
    }
}

/// Compare two environments of a project: releases, specs, secret versions and rules.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/diff", tag = "environments", operation_id = "diff_environments",
    params(DiffQuery), responses((status = 200, body = EnvironmentDiff)))]
pub(crate) async fn diff_environments(ctx: Ctx) -> Result<Response, ApiError> {
    let query: DiffQuery = ctx.query()?;
    let from = environment_key(&ctx)?;
    let to = EnvironmentKey {
        project: from.project.clone(),
        environment: query.to.clone(),
    };
    // The route's permission check covers only the environment in the path.
    ctx.require(Permission::View, &environment_scope(&to))?;
    let state = ctx.read(query.fresh()).await?;
    for key in [&from, &to] {
        state
            .environments
            .get(key)
            .ok_or_else(|| not_found_error(key))?;
    }
    let names = |key: &EnvironmentKey| -> Vec<Name> {
        state
            .workloads_in(&key.project, &key.environment)
            .map(|row| row.key.workload.clone())
            .collect()
    };
    let all: BTreeSet<Name> = names(&from).into_iter().chain(names(&to)).collect();
    let versions = |key: &EnvironmentKey| -> BTreeMap<String, u64> {
        state
            .secrets_in(key)
            .map(|(name, row)| (name.clone(), row.newest))
            .collect()
    };
    let old = versions(&from);
    let new = versions(&to);
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let secrets = names.into_iter().map(|name| SecretDiff {
        name: name.clone(),
        from: old.get(name).copied(),
        to: new.get(name).copied(),
    });
    let diff = EnvironmentDiff {
        from: from.environment.clone(),
        to: to.environment.clone(),
        workloads: all
            .iter()
            .map(|name| workload_diff(&state, &from, &to, name))
            .collect(),
        secrets: secrets.filter(|diff| diff.from != diff.to).collect(),
        rules: rules_diff(&state, &from, &to),
        index: state.index,
    };
    ctx.json(state.index, &diff)
}

fn current_release<'s>(
    state: &'s State,
    environment_key: &EnvironmentKey,
    name: &Name,
) -> Option<(&'s Arc<Workload>, &'s Arc<Release>)> {
    let key = WorkloadKey {
        project: environment_key.project.clone(),
        environment: environment_key.environment.clone(),
        workload: name.clone(),
    };
    let row = state.workload(&key)?;
    Some((row, state.release(&key, row.release)?))
}

fn workload_diff(
    state: &State,
    from: &EnvironmentKey,
    to: &EnvironmentKey,
    name: &Name,
) -> WorkloadDiff {
    let to_side = |(_, release): (&Arc<Workload>, &Arc<Release>)| ReleaseSide {
        release: release.number,
        created_at: release.created_at,
        promoted_from: release.origin.as_ref().map(view::origin),
        secrets: release.secrets.clone(),
    };
    // The replica count may have been scaled since the release.
    let spec = |(row, release): (&Arc<Workload>, &Arc<Release>)| WorkloadSpec {
        replicas: row.autoscaling.is_none().then_some(row.replicas),
        ..(*release.spec).clone()
    };
    let from = current_release(state, from, name);
    let to = current_release(state, to, name);
    let (changes, same_source) = match (from, to) {
        (Some(a), Some(b)) => (
            differences(&spec(a), &spec(b)),
            a.1.source.is_some() && a.1.source == b.1.source,
        ),
        _ => (vec![], false),
    };
    WorkloadDiff {
        name: name.clone(),
        from: from.map(to_side),
        to: to.map(to_side),
        same_source,
        changes,
    }
}

fn rules_diff(state: &State, from: &EnvironmentKey, to: &EnvironmentKey) -> Vec<SpecChange> {
    let rules = |key: &EnvironmentKey| state.environments.get(key).map(|row| row.rules.clone());
    let quota = |key: &EnvironmentKey| {
        let key = QuotaKey {
            project: key.project.clone(),
            environment: Some(key.environment.clone()),
        };
        let Quota {
            cpu,
            memory,
            disk,
            replicas: copies,
            devices,
        } = state.quotas.get(&key).map(|row| **row).unwrap_or_default();
        QuotaLimits {
            cpu,
            memory,
            disk,
            copies,
            devices,
        }
    };
    let quotas = differences(&quota(from), &quota(to))
        .into_iter()
        .map(|c| SpecChange {
            field: format!("quota.{}", c.field),
            ..c
        });
    differences(&rules(from), &rules(to))
        .into_iter()
        .chain(quotas)
        .collect()
}

// ---- promotion ----

/// The specs to deploy in a promotion, and the origin of each release.
struct Promotion {
    spec: ProjectSpec,
    sources: BTreeMap<Name, Option<Arc<str>>>,
    origins: BTreeMap<Name, ReleaseOriginRecord>,
    warnings: Vec<String>,
}

/// Promote releases from another environment of the project to this one. The same releases are deployed, with this
/// environment's overlay and secrets. The change is atomic.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}:promote", tag = "environments", operation_id = "promote_releases",
    params(ChangeQuery), request_body = PromoteRequest, responses((status = 200, body = PromoteResponse)))]
pub(crate) async fn promote_releases(mut ctx: Ctx) -> Result<Response, ApiError> {
    let to = environment_key(&ctx)?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let request: PromoteRequest = json::parse(&bytes)?;
    // Promotion reveals what runs in the source environment.
    ctx.require(
        Permission::View,
        &environment_scope(&EnvironmentKey {
            environment: request.from.clone(),
            ..to.clone()
        }),
    )?;
    let query: ChangeQuery = ctx.query()?;
    deploy::check_history(&request.history)?;
    let now = ctx.store().env.clock.now();
    if query.dry_run {
        let state = ctx.read(Freshness::default()).await?;
        let promotion = prepare_promotion(&state, &to, &request)?;
        let draft = admission::Request {
            is_draft: true,
            ..promotion_request(&ctx, &state, &promotion, &request)
        };
        let verdict = crate::request::admission::decide(&ctx, &state, draft).await?;
        let mut plan = plan::build_plan(&state, &promotion.spec, None, now)?;
        plan.hazards = verdict.hazards;
        plan.dropped = verdict.change.dropped;
        let response = PromoteResponse {
            releases: origins_to_api(&promotion.origins),
            deployments: vec![],
            unchanged: plan
                .workloads
                .iter()
                .filter(|planned| planned.action == "unchanged")
                .map(|planned| planned.key.clone())
                .collect(),
            warnings: promotion.warnings,
            index: state.index,
            reports: plan.reports.clone(),
            plan: Some(plan),
        };
        return ctx.json(state.index, &response);
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let mut promoted = BTreeMap::new();
    let mut warnings = vec![];
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let promotion = prepare_promotion(state, &to, &request)?;
        if let Some(digest) = &request.if_plan {
            plan::check_planned(
                &plan::build_plan(state, &promotion.spec, None, now)?,
                digest,
            )?;
        }
        let change = promotion_request(&ctx, state, &promotion, &request);
        promoted = origins_to_api(&promotion.origins);
        warnings = promotion.warnings;
        let stopping = change.change.dropped.iter().map(|key| &key.workload);
        warnings.extend(stopping.map(|name| {
            format!("{name} has left the project file, and stops once the promotion has succeeded")
        }));
        Ok(change)
    })
    .await?;
    let ApplyResult::Deployed {
        index,
        deployments,
        unchanged,
    } = committed.applied.clone()
    else {
        return Err(ApiError::internal(
            "unexpected result for a promote command",
        ));
    };
    let state = &committed.state;
    let deployments = deployments
        .iter()
        .filter_map(|id| state.deployments.get(id))
        .map(|row| view::deployment(state, row))
        .collect();
    committed.respond(
        &ctx,
        &PromoteResponse {
            releases: promoted,
            deployments,
            unchanged,
            warnings,
            plan: None,
            reports: deploy::reports(state, &committed.applied),
            index,
        },
    )
}

fn promotion_request(
    ctx: &Ctx,
    state: &State,
    promotion: &Promotion,
    request: &PromoteRequest,
) -> admission::Request {
    let Promotion {
        spec,
        sources,
        origins,
        warnings: _,
    } = promotion;
    let new_id = || DeploymentId(ctx.store().env.new_id());
    let key_in = |environment: &Name, workload: &Name| WorkloadKey {
        project: spec.project.clone(),
        environment: environment.clone(),
        workload: workload.clone(),
    };
    let items = spec.workloads.iter().map(|(workload, promoted)| {
        let origin = origins.get(workload).and_then(|origin| {
            state.release(&key_in(&origin.environment, workload), origin.release)
        });
        DeployItem {
            provenance: origin.map_or_default(|release| Provenance::of(release)),
            file: None,
            source: sources.get(workload).cloned().flatten(),
            key: key_in(&spec.environment, workload),
            spec: Arc::new(promoted.clone()),
            deployment: new_id(),
        }
    });
    let mut items: Vec<DeployItem> = items.collect();
    items.extend(followers::of_deploy(state, &items, new_id));
    let is_whole = request.workloads.is_empty() && request.releases.is_empty();
    let declaration = deploy::declaration(
        ctx,
        is_whole.then_some(Declaration::Environment(&request.from)),
    );
    let stopping = declaration
        .map_or_default(|declaration| dropped::find(state, declaration, &items).stopping);
    let to = EnvironmentKey {
        project: spec.project.clone(),
        environment: spec.environment.clone(),
    };
    // The state read here must be unchanged when the command is applied.
    let mut admitted = admission::Request::from(Command::Promote {
        items,
        origins: origins.clone(),
        revision: state.index,
    });
    admitted.change.then.extend(deploy::mount_record(
        &to,
        promoted_volume_sources(state, &request.from, spec),
    ));
    admitted.change.dropped = stopping;
    admitted.history.clone_from(&request.history);
    admitted
}

fn origins_to_api(origins: &BTreeMap<Name, ReleaseOriginRecord>) -> BTreeMap<Name, ReleaseOrigin> {
    origins
        .iter()
        .map(|(name, row)| (name.clone(), view::origin(row)))
        .collect()
}

/// Describes the evidence against a release. After a restart, the evidence is in the release that runs now.
fn source_failure(state: &State, row: &Workload, release: &Release) -> Option<String> {
    let running = state
        .release(&row.key, row.release)
        .filter(|running| running.is_equivalent_to(release));
    let judged = running.map_or(release, |running| &**running);
    let job_failure = || {
        let failure = optimus_core::pipelines::outcome::promoted_job_failure(state, judged)?;
        Some(format!("is failing: {failure}"))
    };
    optimus_insight::problems::release_failure(state, judged).or_else(job_failure)
}

/// Collects the requested releases from the source environment and adapts them to the target.
fn prepare_promotion(
    state: &State,
    to: &EnvironmentKey,
    request: &PromoteRequest,
) -> Result<Promotion, ApiError> {
    let PromoteRequest {
        from,
        workloads,
        release: requested_release,
        releases,
        if_plan: _,
        force,
        history: _,
    } = request;
    if !releases.is_empty() && (!workloads.is_empty() || requested_release.is_some()) {
        return Err(ApiError::bad_request(
            "`releases` cannot be combined with `workloads` or `release`",
        ));
    }
    // A preview's releases lack settings such as backups, and their builds used caches that unreviewed commits filled.
    if state
        .previews(&to.project)
        .any(|preview| preview.environment == *from)
    {
        return Err(ApiError::conflict(format!(
            "environment {from} is a preview, so its releases cannot be promoted"
        ))
        .hint("merge the pull request, and deploy its branch"));
    }
    if from.as_str() == optimus_api_types::pipelines::ISOLATED_ENVIRONMENT {
        return Err(ApiError::conflict(format!(
            "environment {from} holds the jobs of refs that may not deploy, so its releases cannot be promoted"
        )));
    }
    if *from == to.environment {
        return Err(ApiError::bad_request(format!(
            "cannot promote from {from} to the same environment"
        )));
    }
    let names: BTreeSet<Name> = match workloads.as_slice() {
        [] if !releases.is_empty() => releases.keys().cloned().collect(),
        [] => state
            .workloads_in(&to.project, from)
            .filter(|row| !row.stopped && !row.removing)
            .map(|row| row.key.workload.clone())
            .collect(),
        named => named.iter().cloned().collect(),
    };
    if names.is_empty() {
        return Err(ApiError::not_found(format!(
            "no workloads are running in {}/{from}",
            to.project
        )));
    }
    if names.len() > deploy::WORKLOADS_PER_DEPLOY_MAX {
        let detail = format!(
            "{} workloads; at most {} can be promoted at once",
            names.len(),
            deploy::WORKLOADS_PER_DEPLOY_MAX
        );
        return Err(ApiError::bad_request(detail));
    }
    if requested_release.is_some() && names.len() != 1 {
        return Err(ApiError::bad_request(
            "`release` requires exactly one workload; specify the workload",
        ));
    }
    let spec = ProjectSpec {
        project: to.project.clone(),
        environment: to.environment.clone(),
        workloads: BTreeMap::new(),
    };
    let mut promotion = Promotion {
        spec,
        sources: BTreeMap::new(),
        origins: BTreeMap::new(),
        warnings: vec![],
    };
    let sources: Vec<&Workload> = state
        .workloads_in(&to.project, from)
        .filter(|row| row.stable.is_some() && names.contains(&row.key.workload))
        .map(|row| &**row)
        .collect();
    if releases.is_empty()
        && let Some((behind, ahead)) =
            optimus_core::deployments::rollback::partly_deployed(state, &sources)
    {
        let detail = format!(
            "{} has not finished the deploy that {} runs, so the promotion mixes two versions",
            behind.key, ahead.key.workload
        );
        if !force {
            return Err(ApiError::conflict(detail).hint(format!(
                "finish or abort the deployment (see `optimus deployments {}`), deploy again if it has ended, or promote anyway with `--force`",
                behind.key
            )));
        }
        promotion.warnings.push(detail);
    }
    for name in names.iter().cloned() {
        let key = WorkloadKey {
            project: to.project.clone(),
            environment: from.clone(),
            workload: name.clone(),
        };
        let row = state
            .workload(&key)
            .ok_or_else(|| ApiError::from(CommandError::NoSuchWorkload(key.clone())))?;
        // Default to the stable release, so that an unproven one is never promoted by accident.
        let Some(number) = releases
            .get(&name)
            .copied()
            .or(*requested_release)
            .or(row.stable)
        else {
            let detail = format!("{key} has no successfully deployed release yet");
            return Err(ApiError::conflict(detail).hint(
                "wait for its deployment to finish, or specify a release with `--release N`",
            ));
        };
        let release = state.release(&key, number).ok_or_else(|| {
            ApiError::from(CommandError::NoSuchRelease {
                key: key.clone(),
                release: number,
            })
        })?;
        if let Some(failure) = source_failure(state, row, release) {
            let detail = format!("release {number} of {key} {failure}");
            if !force {
                return Err(ApiError::conflict(detail).hint(format!(
                    "run `optimus diagnose {key}`, or promote it anyway with `--force`"
                )));
            }
            promotion.warnings.push(detail);
        }
        let missing = migrations::missing_in(state, release, &to.environment);
        for other in missing.into_iter().filter(|other| !names.contains(*other)) {
            let detail = format!(
                "{name} waits for {other}, whose migration for this release has not run in {}",
                to.environment
            );
            if !force {
                return Err(ApiError::conflict(detail).hint(format!(
                    "promote both with `optimus promote {name} {other} --from {from} --to {}`, or skip the migration with `--force`",
                    to.environment
                )));
            }
            promotion.warnings.push(detail);
        }
        let mut promoted = spec::promote_spec(
            &release.spec_without_overrides(),
            &key,
            release.source.as_deref(),
            &to.environment,
        )
        .map_err(|errors| {
            ApiError::conflict(format!(
                "failed to evaluate the project file of {key} for environment {}: {errors}",
                to.environment
            ))
            .hint("deploy the workload from its project directory")
        })?;
        let target = WorkloadKey {
            environment: to.environment.clone(),
            ..key.clone()
        };
        if let Some(current) = state
            .workload(&target)
            .and_then(|row| state.release(&target, row.release))
        {
            promoted.keep_network_of(&current.spec_without_overrides());
        }
        // Other overrides are meant to differ between environments, but this one selects the code that was tested.
        if release.override_entries().contains_key("image") {
            promoted.warnings.push(format!(
                "the override of `image` in {from} was not promoted; run `optimus set {target} image=IMAGE`"
            ));
        }
        let mut spec = promoted.spec;
        optimus_core::admission::automatic_volumes::keep_current(state, &target, &mut spec);
        deploy::apply_defaults_to_workload(state, &target, &mut spec, promoted.inherited);
        let merged = Arc::new(state.merged_spec(&target, &spec));
        if state.is_compose_release(row, release) {
            promoted.warnings.extend(super::promoted_compose::check(
                state, release, &target, &merged, *force,
            )?);
        }
        let planned = optimus_core::build_variables::planned(state, &target, merged);
        promoted
            .warnings
            .extend(optimus_core::settings::promotion_warnings(
                &release.spec,
                &planned,
                &to.environment,
            ));
        promotion.warnings.extend(
            promoted
                .warnings
                .into_iter()
                .map(|warning| format!("{name}: {warning}")),
        );
        promotion
            .sources
            .insert(name.clone(), release.source.clone());
        promotion.origins.insert(
            name.clone(),
            ReleaseOriginRecord {
                environment: from.clone(),
                release: number,
            },
        );
        promotion.spec.workloads.insert(name, spec);
    }
    rebase_followers(state, &mut promotion.spec)?;
    deploy::check_spec(&promotion.spec)?;
    let mounted = promoted_volume_sources(state, &request.from, &promotion.spec);
    deploy::check_mounts(state, &promotion.spec, Some(&mounted), None)?;
    Ok(promotion)
}

/// Gives promoted followers the variables that their base has in the target, in place of those of the source.
fn rebase_followers(state: &State, project: &mut ProjectSpec) -> Result<(), ApiError> {
    let promoted = project.workloads.clone();
    for (name, spec) in &mut project.workloads {
        let Some(workload) = spec.extends() else {
            continue;
        };
        let key = WorkloadKey {
            project: project.project.clone(),
            environment: project.environment.clone(),
            workload,
        };
        let current = || Some(WorkloadSpec::clone(&state.configured_release(&key)?.spec));
        let base = (promoted.get(&key.workload))
            .map(|file| state.merged_spec(&key, file))
            .or_else(current)
            .ok_or_else(|| {
                ApiError::conflict(format!("{name} follows {key}, which does not exist"))
                    .hint("promote both")
            })?;
        followers::inherit_variables(spec, &base);
    }
    Ok(())
}

/// Returns the source environment's records of the volumes that a promotion mounts. The target may have given the same
/// sources other volumes.
fn promoted_volume_sources(
    state: &State,
    from: &Name,
    spec: &ProjectSpec,
) -> Vec<optimus_common::spec::VolumeSource> {
    let mut records = state.volume_sources_of(&EnvironmentKey {
        project: spec.project.clone(),
        environment: from.clone(),
    });
    records.retain(|record| {
        spec.workloads
            .values()
            .any(|workload| workload.placement.volumes.contains(&record.volume))
    });
    records
}
