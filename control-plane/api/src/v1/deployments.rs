//! Handlers for listing and inspecting deployments.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::pipelines::is_pipeline_job;
use optimus_api_types::v1::{Deployment, DeploymentPhase, Page};
use optimus_common::{DeploymentId, Name, Timestamp, WorkloadKey};
use optimus_core::state::{self, State};
use optimus_insight::view;
use serde::Serialize;

use super::{WatchQuery, reads};
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::watch;

reads! {
    DeploymentsQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
        /// Filter by workload name.
        pub workload: Option<Name>,
        /// Add `change` to each deployment: a summary, the changed fields and the verdict on its release. The jobs of
        /// pipeline stages are then left out, unless `workload` names one.
        pub changes: Option<bool>,
    }
}

/// List deployments, newest first.
#[utoipa::path(get, path = "/v1/deployments", tag = "deployments", operation_id = "list_deployments", params(DeploymentsQuery),
    responses((status = 200, body = Page<Deployment>)))]
pub(crate) async fn list_deployments(ctx: Ctx) -> Result<Response, ApiError> {
    let query: DeploymentsQuery = ctx.query()?;
    let DeploymentsQuery {
        project,
        environment,
        workload,
        ..
    } = &query;
    let scope = format!("deployments {project:?} {environment:?} {workload:?}");
    let request = query.page_of(&ctx, scope)?;
    let after: Option<DeploymentId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let until = after.map_or(Bound::Unbounded, Bound::Excluded);
    let is_timeline = query.changes == Some(true) && workload.is_none();
    let is_hidden = |row: &state::Deployment| {
        is_timeline
            && state
                .release(&row.key, row.release)
                .is_some_and(|release| is_pipeline_job(&release.spec))
    };
    let rows = state
        .deployments
        .range((Bound::Unbounded, until))
        .rev()
        .map(|(_, row)| row)
        .filter(|row| {
            project.as_ref().is_none_or(|name| *name == row.key.project)
                && environment
                    .as_ref()
                    .is_none_or(|name| *name == row.key.environment)
                && workload
                    .as_ref()
                    .is_none_or(|name| *name == row.key.workload)
                && ctx.can_see(&row.key)
                && !is_hidden(row)
        });
    let key = |row: &&Arc<state::Deployment>| row.id.to_string();
    let full = |row: &state::Deployment| Deployment {
        change: (query.changes == Some(true))
            .then(|| Box::new(view::deployment_change(&state, row))),
        ..view::deployment(&state, row)
    };
    let page = match request.is_filtered_or_sorted_by(&DeploymentOutline::FIELDS) {
        true => request.list_by_summary(
            state.index,
            rows,
            key,
            |&row| DeploymentOutline::from_row(row),
            |row| full(row),
        ),
        false => request.list(state.index, rows, key, |row| Some(full(row))),
    };
    ctx.page(&page?)
}

/// The fields of a [`Deployment`] that are cheap to compute. Most lists filter and sort only by these.
#[derive(Serialize)]
pub(super) struct DeploymentOutline<'a> {
    project: &'a Name,
    environment: &'a Name,
    workload: &'a Name,
    release: u64,
    phase: DeploymentPhase,
    created_at: Timestamp,
    ended_at: Option<Timestamp>,
    /// Serialized only when true, as in the full view.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    paused: bool,
    promoted: bool,
    triggered_by: Option<&'a str>,
}

impl<'a> DeploymentOutline<'a> {
    const FIELDS: [&'static str; 10] = [
        "project",
        "environment",
        "workload",
        "release",
        "phase",
        "created_at",
        "ended_at",
        "paused",
        "promoted",
        "triggered_by",
    ];

    pub fn from_row(row: &'a state::Deployment) -> Self {
        let WorkloadKey {
            project,
            environment,
            workload,
        } = &row.key;
        let release = row.release;
        let phase = row.phase;
        let created_at = row.created_at;
        let ended_at = row.ended_at;
        let paused = row.paused.is_some();
        let promoted = row.promoted || !row.keeps_old();
        DeploymentOutline {
            project,
            environment,
            workload,
            release,
            phase,
            created_at,
            ended_at,
            paused,
            promoted,
            triggered_by: row.triggered_by.as_deref(),
        }
    }
}

/// Get a deployment. To wait for a change in it or its replicas, pass `wait` with `index` or `If-None-Match`.
#[utoipa::path(get, path = "/v1/deployments/{id}", tag = "deployments", operation_id = "get_deployment", params(WatchQuery),
    responses((status = 200, body = Deployment)))]
pub(crate) async fn get_deployment(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let raw_id = ctx.param("id")?;
    let id: DeploymentId = raw_id.parse().map_err(|_| {
        ApiError::bad_request(
            "the deployment ID must be a UUID; GET /v1/deployments lists the deployments",
        )
    })?;
    let row = |state: &State| {
        let row = state
            .deployments
            .get(&id)
            .filter(|row| ctx.can_see(&row.key))
            .cloned();
        row.ok_or_else(|| {
            ApiError::not_found(format!(
                "deployment {id} not found; finished deployments are retained for a limited time"
            ))
        })
    };
    let mut state = ctx.read(query.fresh()).await?;
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        let key = row(&state)?.key.clone();
        // Replica status is not part of the deployment, but it is the reason users watch one.
        let render = |state: &State| {
            let replicas: Vec<_> = super::allocations::for_workload(state, &key)
                .iter()
                .map(|alloc| view::allocation(state, alloc))
                .collect();
            ctx.render(&(view::deployment(state, &*row(state)?), replicas))
        };
        state = match ctx.if_none_match() {
            // The client's ETag covers only the deployment.
            Some(_) => {
                let render = |state: &State| ctx.render(&view::deployment(state, &*row(state)?));
                watch::wait_for_change(
                    &ctx,
                    state,
                    wait,
                    |subject| watch::is_about(subject, &key),
                    render,
                )
                .await?
            }
            None => {
                watch::wait_for_change(
                    &ctx,
                    state,
                    wait,
                    |subject| watch::is_about(subject, &key),
                    render,
                )
                .await?
            }
        };
    }
    ctx.object(&state, &view::deployment(&state, &*row(&state)?))
}
