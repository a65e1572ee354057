//! Handlers for listing and inspecting workloads.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{Explanation, Page, Workload, WorkloadPhase};
use optimus_common::{Name, Span, Timestamp, WorkloadId, WorkloadKey};
use optimus_core::state::{self, EnvironmentKey, ObjectRef, State};
use optimus_insight::view::{self, WorkloadSummary};
use serde::{Serialize, Serializer};

use super::problems::with_health;
use super::{ReadQuery, WatchQuery, deployments, reads};
use crate::listing::paging::CountedRows;
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::watch;

reads! {
    WorkloadsQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
        /// If true, list only the workloads that have a problem in `GET /v1/problems`.
        pub only_problems: Option<bool>,
        /// Respond once something has changed after this state index.
        pub index: Option<u64>,
        /// Maximum time to wait for a change: 30 s by default, at most 60 s.
        pub wait: Option<Span>,
    }
}

/// List workloads by project, environment and name.
#[utoipa::path(get, path = "/v1/workloads", tag = "workloads", operation_id = "list_workloads", params(WorkloadsQuery),
    responses((status = 200, body = Page<Workload>)))]
pub(crate) async fn list_workloads(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WorkloadsQuery = ctx.query()?;
    let name_or_wildcard = |name: &Option<Name>| name.as_ref().map_or("*", Name::as_str).to_owned();
    let scope = format!(
        "workloads {} {}",
        name_or_wildcard(&query.project),
        name_or_wildcard(&query.environment)
    );
    let request = query.page_of(&ctx, scope)?;
    let after = request.after.as_deref().map(parse_key).transpose()?;
    let now = ctx.store().env.clock.now();
    let usage_by_workload = request
        .requests_field("usage")
        .then(|| ctx.shared.deps.agents.workload_usage());
    let to_view = |state: &State, row: &state::Workload| {
        let usage = usage_by_workload
            .as_ref()
            .and_then(|usage_by_workload| usage_by_workload.get(&row.key));
        Workload {
            usage,
            ..view::workload(state, row, now)
        }
    };
    let page = |state: &State| {
        let is_unrestricted = query.only_problems != Some(true);
        if is_unrestricted && request.is_filtered_or_sorted_by(&WorkloadOutline::FIELDS) {
            let summaries = ctx.shared.streams.hub.workload_summaries(state);
            let rows = summaries
                .after(state, after.as_ref())
                .filter(|(row, _)| query.matches(&row.key) && ctx.can_see(&row.key));
            // Same text as the key's `Display`, but built with one allocation, because this runs for every workload.
            let key = |(row, _): &(&Arc<state::Workload>, WorkloadSummary)| {
                let WorkloadKey {
                    project,
                    environment,
                    workload,
                } = &row.key;
                [project.as_str(), environment.as_str(), workload.as_str()].join("/")
            };
            return request.list_by_summary(
                state.index,
                rows,
                key,
                |&(row, summary)| WorkloadOutline::new(state, row, summary),
                |(row, _)| to_view(state, row),
            );
        }
        if is_unrestricted && let Some(prefilter) = request.prefilter(&WorkloadOutline::FIELDS) {
            let summaries = ctx.shared.streams.hub.workload_summaries(state);
            let rows = summaries
                .after(state, after.as_ref())
                .filter(|(row, _)| query.matches(&row.key) && ctx.can_see(&row.key));
            let rows = rows
                .filter(|&(row, summary)| {
                    prefilter.may_match(&WorkloadOutline::new(state, row, summary))
                })
                .map(|(row, _)| row);
            return request.list(
                state.index,
                rows,
                |row| row.key.to_string(),
                |row| Some(to_view(state, row)),
            );
        }
        request.list(
            state.index,
            query.rows(&ctx, state, after.clone()),
            |row: &&Arc<state::Workload>| row.key.to_string(),
            |row| Some(to_view(state, row)),
        )
    };
    let mut state = ctx.read(query.fresh()).await?;
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        // The page includes the index, which always grows, so compare only its contents.
        let render = |state: &State| page(state)?.content_bytes();
        state = watch::wait_for_change(
            &ctx,
            state,
            wait,
            |subject| query.matches_subject(&ctx, subject),
            render,
        )
        .await?;
    }
    ctx.page(&page(&state)?)
}

/// The fields of a [`Workload`] that are cheap to compute. Most lists filter and sort only by these.
#[derive(Serialize)]
struct WorkloadOutline<'a> {
    project: &'a Name,
    environment: &'a Name,
    workload: &'a Name,
    release: u64,
    phase: WorkloadPhase,
    replicas_desired: u32,
    replicas_ready: u32,
    restarts: u32,
    created_at: Timestamp,
    updated_at: Timestamp,
    revision: u64,
    deployment: LatestDeployment<'a>,
}

/// A workload's latest deployment, looked up only if it is serialized.
struct LatestDeployment<'a>(&'a State, &'a state::Workload);

impl Serialize for LatestDeployment<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let LatestDeployment(state, row) = self;
        state
            .newest_deployment(row)
            .map(|row| deployments::DeploymentOutline::from_row(row))
            .serialize(serializer)
    }
}

impl<'a> WorkloadOutline<'a> {
    const FIELDS: [&'static str; 13] = [
        "project",
        "environment",
        "workload",
        "release",
        "phase",
        "replicas_desired",
        "replicas_ready",
        "restarts",
        "created_at",
        "updated_at",
        "revision",
        "deployment.phase",
        "deployment.ended_at",
    ];

    fn new(state: &'a State, row: &'a state::Workload, summary: WorkloadSummary) -> Self {
        let WorkloadSummary {
            phase,
            copies_wanted,
            copies_ready,
            restarts,
            ..
        } = summary;
        let WorkloadKey {
            project,
            environment,
            workload,
        } = &row.key;
        let release = row.release;
        let created_at = row.created_at;
        let updated_at = row.updated_at;
        let revision = row.revision;
        let deployment = LatestDeployment(state, row);
        WorkloadOutline {
            project,
            environment,
            workload,
            release,
            phase,
            replicas_desired: copies_wanted,
            replicas_ready: copies_ready,
            restarts,
            created_at,
            updated_at,
            revision,
            deployment,
        }
    }
}

impl WorkloadsQuery {
    pub(crate) fn matches(&self, key: &WorkloadKey) -> bool {
        self.matches_environment(&key.project, &key.environment)
    }

    fn matches_environment(&self, project: &Name, environment: &Name) -> bool {
        self.project.as_ref().is_none_or(|name| name == project)
            && self
                .environment
                .as_ref()
                .is_none_or(|name| name == environment)
    }

    /// Returns the visible workloads that match the query, starting after a key. Visibility is per environment, so
    /// hidden environments are skipped without scanning them. The count is only valid for a first page.
    pub(crate) fn rows<'s>(
        &self,
        ctx: &Ctx,
        state: &'s State,
        after: Option<WorkloadKey>,
    ) -> CountedRows<impl Iterator<Item = &'s Arc<state::Workload>> + use<'s>> {
        let from = after.as_ref().map(EnvironmentKey::for_workload);
        let is_visible = |env_key: &EnvironmentKey| {
            self.matches_environment(&env_key.project, &env_key.environment)
                && ctx
                    .principal()
                    .can_see(&env_key.project, &env_key.environment)
        };
        let environments = state.workloads_by_environment().filter(|&(env_key, _)| {
            from.as_ref().is_none_or(|from| env_key >= from) && is_visible(env_key)
        });
        let environments: Vec<_> = environments.collect();
        let total: usize = environments.iter().map(|(_, count)| *count as usize).sum();
        let selected =
            (self.only_problems == Some(true)).then(|| self.keys_with_problems(ctx, state));
        CountedRows {
            remaining: selected.as_ref().map_or(total, BTreeSet::len),
            rows: environments
                .into_iter()
                .flat_map(move |(env_key, _)| {
                    state.workloads_after(&env_key.project, &env_key.environment, after.as_ref())
                })
                .filter(move |row| selected.as_ref().is_none_or(|keys| keys.contains(&row.key))),
        }
    }

    fn keys_with_problems(&self, ctx: &Ctx, state: &State) -> BTreeSet<WorkloadKey> {
        let summaries = ctx.shared.streams.hub.workload_summaries(state);
        let list = with_health(ctx, state, |health| {
            view::problems(health, &summaries, usize::MAX, |scope| {
                scope.workload.is_some()
            })
        });
        list.problems
            .into_iter()
            .filter_map(|problem| {
                Some(WorkloadKey {
                    project: problem.project?,
                    environment: problem.environment?,
                    workload: problem.workload?,
                })
            })
            .filter(|key| self.matches(key) && ctx.can_see(key))
            .collect()
    }

    /// Returns whether an event subject such as `shop/prod/web-0` matches the query's filters.
    fn matches_subject(&self, ctx: &Ctx, subject: &str) -> bool {
        let mut parts = subject.split('/');
        let (Some(project), Some(environment), Some(_)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return false;
        };
        let (Ok(project), Ok(environment)) = (Name::new(project), Name::new(environment)) else {
            return false;
        };
        self.matches_environment(&project, &environment)
            && ctx.principal().can_see(&project, &environment)
    }
}

pub(crate) fn parse_key(text: &str) -> Result<WorkloadKey, ApiError> {
    let mut names = text.split('/').map(|name| Name::new(name).ok());
    match (
        names.next().flatten(),
        names.next().flatten(),
        names.next().flatten(),
        names.next(),
    ) {
        (Some(project), Some(environment), Some(workload), None) => Ok(WorkloadKey {
            project,
            environment,
            workload,
        }),
        _ => Err(ApiError::bad_request("query: invalid page_token")),
    }
}

/// Returns a workload's row, or 404.
pub(crate) fn find_workload<'a>(
    state: &'a State,
    key: &WorkloadKey,
) -> Result<&'a Arc<state::Workload>, ApiError> {
    state.workloads.get(key).ok_or_else(|| {
        ApiError::not_found(format!("workload {key} not found"))
            .hint("`optimus ps` lists the workloads; names are project/environment/workload")
    })
}

/// Resolves the workload in the path, given by name or id.
fn resolve_key(ctx: &Ctx, state: &State) -> Result<WorkloadKey, ApiError> {
    let key = ctx.workload_key();
    if key.as_ref().is_ok_and(|key| state.workload(key).is_some()) {
        return key;
    }
    let Ok(id) = ctx.param("workload")?.parse::<WorkloadId>() else {
        return key;
    };
    let project = ctx.name("project")?;
    let environment = ctx.name("env")?;
    let found = state
        .workloads_in(&project, &environment)
        .find(|row| row.id() == id);
    found.map(|row| row.key.clone()).ok_or_else(|| {
        ApiError::not_found(format!(
            "workload {id} not found in {project}/{environment}"
        ))
    })
}

/// Get a workload by name or id. To wait for a change in it or its replicas, pass `wait` with `index` or
/// `If-None-Match`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}", tag = "workloads",
    operation_id = "get_workload", params(WatchQuery), responses((status = 200, body = Workload)))]
pub(crate) async fn get_workload(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let now = ctx.store().env.clock.now();
    let mut state = ctx.read(query.fresh()).await?;
    let key = resolve_key(&ctx, &state)?;
    let to_view =
        |state: &State| Ok::<_, ApiError>(view::workload(state, find_workload(state, &key)?, now));
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        let render = |state: &State| ctx.render(&to_view(state)?);
        state = watch::wait_for_change(
            &ctx,
            state,
            wait,
            |subject| watch::is_about(subject, &key),
            render,
        )
        .await?;
    }
    ctx.object_for_row(
        &state,
        Some(&ObjectRef::Workload(key.clone())),
        &to_view(&state)?,
    )
}

/// Explain a workload's current state.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:explain", tag = "workloads",
    operation_id = "explain_workload", params(ReadQuery), responses((status = 200, body = Explanation)))]
pub(crate) async fn explain_workload(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    let workload = find_workload(&state, &key)?;
    let explanation = view::explain_workload(&state, workload, ctx.store().env.clock.now());
    let problems = with_health(&ctx, &state, |health| health.workload(workload));
    ctx.object(&state, &view::with_problems(explanation, &problems))
}
